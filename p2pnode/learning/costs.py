"""Estimate what a model costs a node, and refuse a model that cannot fit into memory.

The estimates count whole copies of the model, which is nearly all that matters for a large one.
`python -m benchmarks size` measures a training loop in `sparse` mode.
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
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.storage.checkpoints import KEPT

VALUE_BYTES = 4  # Copies are float32, and the sum is int32.
# By mode. `sparse` keeps the initial weights and the sum; a fragment, queued updates and the best
# recent model take most of a third copy. `scalars` keeps sum and forecast, and on a GPU the initial
# weights, which a CPU maps from a file. A merge of `models` holds the local model,
# a peer's, the result, the change and a backup.
MEMORY_COPIES = {"sparse": 3, "scalars": 2, "models": 5}
# The initial weights, and two sums. Or, in `models` mode, the models that are served and fetched.
DISK_COPIES = {"sparse": 3, "scalars": 4, "models": 8}
ADAM_COPIES = 2  # A daemon's checkpoint includes the optimizer's state.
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
        mode: The mode for which the figures hold.
        compression_ratio: An update holds one value in this many. None unless the mode
            is `sparse`.
        memory_bytes: The copies of the model in the training process.
        disk_bytes: The files in the data directory, while a checkpoint is being written.
        round_bytes: What the node publishes in a round. None in `scalars` mode, where that is a
            byte per gradient, whatever the model.
    """

    mode: str
    compression_ratio: int | None
    memory_bytes: int
    disk_bytes: int
    round_bytes: int | None


def estimate_costs(
    parameters: Iterable[Tensor],
    mode: str,
    *,
    is_loop: bool,
    compression_ratio: int | None = None,
    encoded_bytes: int | None = None,
) -> Costs:
    """Estimate the memory, the disk space and the bytes per round that a model costs.

    Args:
        parameters: The shared parameters. Only their shapes, dtypes and devices are read.
        mode: "sparse", "models" or "scalars".
        is_loop: True for a custom training loop, and False for a daemon.
        compression_ratio: In `sparse` mode, one of `COMPRESSION_RATIOS`. Defaults to that of a fast
            link.
        encoded_bytes: In `models` mode, the size of an encoded model. Defaults to float32.
    """
    parameters = list(parameters)
    sizes = [(value.numel(), value.dtype) for value in parameters]
    count = sum(numel for numel, _ in sizes)
    model_bytes = VALUE_BYTES * count
    memory_bytes = MEMORY_COPIES[mode] * model_bytes
    round_bytes = (encoded_bytes or model_bytes) if mode == "models" else None
    if mode == "sparse":
        code = SparseCode(max(1, count))
        compression_ratio = compression_ratio or code.default_compression_ratio
        round_bytes = code.update_bytes(compression_ratio)
        # The rounding error of half precision is kept in float32, and rounding needs almost another
        # copy.
        half_values = sum(numel for numel, dtype in sizes if dtype in HALF_DTYPES)
        memory_bytes += 2 * VALUE_BYTES * half_values
        if not is_loop:  # It sets the local model aside while it evaluates the shared model.
            memory_bytes += model_bytes
    if mode == "scalars":
        memory_bytes += sum(
            value.nbytes for value in parameters if not (value.is_cpu or value.is_meta)
        )
    checkpoint_copies = 1 if is_loop or mode == "scalars" else 1 + ADAM_COPIES
    return Costs(
        mode=mode,
        compression_ratio=compression_ratio if mode == "sparse" else None,
        memory_bytes=memory_bytes,
        disk_bytes=(DISK_COPIES[mode] + (KEPT + 1) * checkpoint_copies) * model_bytes,
        round_bytes=round_bytes,
    )


def check_memory(costs: Costs, device: torch.device) -> None:
    """Raise ConfigError unless `device` has room for the copies of the model."""
    available = available_memory(device)
    if available is not None and costs.memory_bytes > available:
        raise ConfigError(
            f"in {costs.mode} mode this model needs {format_size(costs.memory_bytes)} of "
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
