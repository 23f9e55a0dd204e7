"""Choose the torch device of a task, and treat all kinds of accelerator alike."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from p2pnode.errors import ConfigError, ErrorCode

CPU = torch.device("cpu")


def resolve_device(name: str) -> torch.device:
    """Return the device for the setting `device`.

    Args:
        name: A torch device, such as `cpu`, `cuda:1`, `mps` or `xpu`. `auto` is this machine's
            accelerator if torch finds one, and otherwise the CPU.

    Raises:
        ConfigError: The name is not a torch device, or this machine lacks the device.
    """
    if name == "auto":
        return _accelerator() or CPU
    try:
        device = torch.device(name)
    except RuntimeError:
        device = None
    # An index above 127 wraps around in torch, and would choose another device.
    if device is None or str(device) != name:
        raise ConfigError(
            f"device is '{name}'",
            "use 'auto' or a torch device, such as 'cpu', 'cuda:1' or 'mps'",
            code=ErrorCode.UNKNOWN_NAME,
            subject="device",
        )
    if device.type == "cpu":
        return CPU
    present = _accelerator_devices()
    if torch.device(device.type, device.index or 0) not in present:
        raise ConfigError(
            f"device is '{name}', but torch {torch.__version__} finds only "
            f"{', '.join(map(str, [CPU, *present]))}",
            "use one of these or 'auto'",
            "install the driver and a build of torch for that device",
            code=ErrorCode.DEVICE_UNAVAILABLE,
            subject="device",
        )
    return device


def select_device(name: str) -> torch.device:
    """Like `resolve_device`, and make it this process's current device.

    Otherwise a node on `cuda:1` would also take memory on `cuda:0`.
    """
    device = resolve_device(name)
    if device.index:
        torch.accelerator.set_device_index(device.index)
    return device


@contextmanager
def suggesting_cpu(device: torch.device) -> Iterator[None]:
    """Suggest the CPU in the error of a task that fails its trial on an accelerator."""
    try:
        yield
    except ConfigError as error:
        if device.type == "cpu" or error.code is not ErrorCode.TRIAL_FAILED:
            raise
        raise ConfigError(
            f"{str(error).rstrip('.')}, or set device=cpu if the task can't run on {device}.",
            code=error.code,
            subject=error.subject,
        ) from error.__cause__


def _accelerator() -> torch.device | None:
    return torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None


def _accelerator_devices() -> list[torch.device]:
    if (accelerator := _accelerator()) is None:
        return []
    count = torch.accelerator.device_count()
    return [torch.device(accelerator.type, index) for index in range(count)]
