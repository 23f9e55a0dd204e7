"""Refuse a model whose copies in `sparse` mode cannot fit into memory.

The kernel would otherwise kill the process without a message. The estimate counts whole copies of
the model, which is nearly all that matters for a large one.
`python -m benchmarks size` measures a training loop.
"""

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor

from p2pnode.config.units import format_size
from p2pnode.cpus import cgroup_directories
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import HALF_DTYPES

VALUE_BYTES = 4  # Copies are float32, and the sum is int32.
# The initial weights and the sum. A third copy holds the outer momentum of a large model, and
# changes that wait for the next step.
MEMORY_COPIES = 3
CHECKED_BYTES_MIN = 1 << 24  # A simulation makes thousands of smaller copies.
SMALLER_MODEL_HINT = "train fewer parameters, for example with LoRA"

MEMINFO = Path("/proc/meminfo")
# The files with a cgroup's limit and usage, and the prefix in `memory.stat`, for versions 2 and 1.
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)


def estimate_memory(parameters: Iterable[Tensor], *, is_loop: bool) -> int:
    """Return the bytes that a model needs in addition to what training alone needs.

    Args:
        parameters: The shared parameters. Only their shapes and dtypes are read.
        is_loop: True for a custom training loop, and False for a daemon.
    """
    sizes = [(value.numel(), value.dtype) for value in parameters]
    model_bytes = VALUE_BYTES * sum(numel for numel, _ in sizes)
    # The rounding error of half precision is kept in float32, and rounding needs almost another
    # copy.
    half_values = sum(numel for numel, dtype in sizes if dtype in HALF_DTYPES)
    memory_bytes = MEMORY_COPIES * model_bytes + 2 * VALUE_BYTES * half_values
    if not is_loop:  # It sets the local model aside while it evaluates the shared model.
        memory_bytes += model_bytes
    return memory_bytes


def check_memory(needed_bytes: int, device: torch.device) -> None:
    """Raise ConfigError unless `device` has room for the copies of the model."""
    available = available_memory(device)
    if available is not None and needed_bytes > available:
        raise ConfigError(
            f"in sparse mode this model needs {format_size(needed_bytes)} of additional memory on "
            f"{device}, and {format_size(available)} is available",
            "free memory",
            "raise the memory limit of the container or job",
            SMALLER_MODEL_HINT,
            code=ErrorCode.NOT_ENOUGH_MEMORY,
            subject="model",
        )


def check_further_copies(base: Tensor, dtypes: Iterable[torch.dtype]) -> None:
    """Check for copies of the flat model that are made once the optimizer has its state."""
    needed_bytes = base.numel() * sum(dtype.itemsize for dtype in dtypes)
    if needed_bytes >= CHECKED_BYTES_MIN:
        check_memory(needed_bytes, base.device)


def available_memory(device: torch.device) -> int | None:
    """Return how many more bytes this process can allocate on `device`, or None if it is unknown.

    The page cache and free swap space count as available. So does what torch has cached on a GPU.
    """
    if device.type == "cuda":
        with suppress(RuntimeError, AssertionError):  # The driver does not answer.
            free, _ = torch.cuda.mem_get_info(device)
            return free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    if device.type != "cpu" or sys.platform != "linux":  # macOS adds swap space on demand.
        return None
    with suppress(OSError, KeyError, ValueError):
        host = _read_table(MEMINFO)  # In KiB.
        return min([host["MemAvailable:"] << 10, *_cgroup_headrooms()]) + (host["SwapFree:"] << 10)
    return None


def _cgroup_headrooms() -> Iterator[int]:
    for directory in cgroup_directories("memory"):
        for limit_file, usage_file, prefix in _CGROUP_FILES:
            with suppress(OSError, KeyError, ValueError):  # Without a limit, the file has "max".
                limit = int((directory / limit_file).read_text("ascii"))
                usage = int((directory / usage_file).read_text("ascii"))
                stat = _read_table(directory / "memory.stat")
                cache = stat[f"{prefix}active_file"] + stat[f"{prefix}inactive_file"]
                yield max(0, limit - usage + cache)


def _read_table(path: Path) -> dict[str, int]:
    rows = map(str.split, path.read_text("ascii").splitlines())
    return {name: int(value) for name, value, *_ in rows}
