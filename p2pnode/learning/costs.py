"""Estimate what a model costs in `sparse` mode, and refuse a model that cannot fit into memory.

The estimates count whole copies of the model, which is nearly all that matters for a large one.
`python -m benchmarks size` measures a training loop.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import torch
from torch import Tensor

from p2pnode.config.units import format_size
from p2pnode.cpus import cgroup_directories
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import HALF_DTYPES
from p2pnode.storage.checkpoints import KEPT

VALUE_BYTES = 4  # Copies are float32, and the sum is int32.
# The initial weights and the sum. Changes that wait for the next step may take a third copy.
MEMORY_COPIES = 3
DISK_COPIES = 3  # The initial weights, and two sums.
SMALLER_MODEL_HINT = "train fewer parameters, for example with LoRA"

MEMINFO = Path("/proc/meminfo")
# The files with a cgroup's limit and usage, and the prefix in `memory.stat`, for versions 2 and 1.
_CGROUP_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """What a node needs in addition to what training alone needs, in bytes.

    Attributes:
        memory_bytes: The copies of the model in the training process.
        disk_bytes: A training loop's files, while a checkpoint is being written.
    """

    memory_bytes: int
    disk_bytes: int


def estimate_costs(parameters: Iterable[Tensor], *, is_loop: bool) -> Costs:
    """Estimate the memory and the disk space that a model costs.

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
    return Costs(
        memory_bytes=memory_bytes,
        disk_bytes=(DISK_COPIES + KEPT + 1) * model_bytes,
    )


def check_memory(costs: Costs, device: torch.device) -> None:
    """Raise ConfigError unless `device` has room for the copies of the model."""
    available = available_memory(device)
    if available is not None and costs.memory_bytes > available:
        raise ConfigError(
            f"in sparse mode this model needs {format_size(costs.memory_bytes)} of "
            f"additional memory on {device}, and {format_size(available)} is available; free "
            f"memory, raise the memory limit of the container or job, or {SMALLER_MODEL_HINT}",
            code=ErrorCode.NOT_ENOUGH_MEMORY,
            subject="model",
        )


def describe_disk_shortage(costs: Costs, directory: Path) -> str:
    """Return how much room `directory` needs and has, or "" if it has enough."""
    with suppress(OSError):
        free = psutil.disk_usage(str(directory)).free
        # By inode, because hard links take no room.
        files = {stat.st_ino: stat.st_size for stat in map(Path.lstat, directory.rglob("*"))}
        available = free + sum(files.values())
        if costs.disk_bytes > available:
            return (
                f"this model needs up to {format_size(costs.disk_bytes)} in {directory}, and "
                f"{format_size(available)} is available; free disk space, or use another data "
                "directory"
            )
    return ""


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
