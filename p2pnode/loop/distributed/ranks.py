"""Collective operations for a training job of several processes (DDP or FSDP).

Such a job is a single node. Rank 0 talks to the swarm and broadcasts every change to the others.
"""

import os
from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.distributed.rendezvous import Rendezvous
from p2pnode.protocols.encoding.tensors import is_sharded

# The latest broadcasts are kept alive, so that Gloo's thread does not free their tensors. It would
# need the GIL for that, and a process group that is destroyed at the same moment waits for the
# thread while it holds the GIL: a deadlock (torch 2.13, pytorch/pytorch#56297).
_recent_broadcasts: deque[dist.Work] = deque(maxlen=4)


class Ranks:
    """The processes of a distributed job. All ranks must call its methods in the same order.

    Attributes:
        is_leader: True on rank 0.
        is_sharded: True if each rank holds only a part of the model (FSDP's DTensors).
        rendezvous: Checks that all ranks make a call, before they rely on that.
    """

    def __init__(self, model: nn.Module) -> None:
        parameters = list(model.parameters())
        self.is_leader = dist.get_rank() == 0
        shard = next(filter(is_sharded, parameters), None)
        self.is_sharded = shard is not None
        self._device = parameters[0].device
        self.rendezvous = Rendezvous(self.broadcast_int, getattr(shard, "device_mesh", None))

    @classmethod
    def detect(cls, model: nn.Module) -> Ranks | None:
        """Return the ranks of this job, or None if this process trains by itself.

        Raises:
            ConfigError: `torchrun` started this process, but there is no process group yet. Or
                not all ranks make this call.
        """
        if dist.is_available() and dist.is_initialized():
            is_job = dist.get_world_size() > 1 or any(map(is_sharded, model.parameters()))
            return cls(model) if is_job else None
        if "RANK" in os.environ and os.environ.get("WORLD_SIZE", "1") != "1":
            raise ConfigError(
                "this process is part of a distributed job",
                "call torch.distributed.init_process_group before p2pnode.join",
                code=ErrorCode.MISPLACED_CALL,
            )
        return None

    def broadcast_int(self, value: int) -> int:
        """Return the `value` that rank 0 passed."""
        buffer = torch.tensor([value], dtype=torch.int64, device=self._device)
        _recent_broadcasts.clear()
        _broadcast(buffer)
        return int(buffer)

    def broadcast_bytes(self, data: bytes) -> bytes:
        """Return the `data` that rank 0 passed, which must not be empty."""
        size = self.broadcast_int(len(data))
        buffer = torch.frombuffer(bytearray(data.ljust(size)), dtype=torch.uint8).to(self._device)
        _broadcast(buffer)
        return buffer.cpu().numpy().tobytes()

    def weighted_mean(self, values: Sequence[float], weight: float) -> tuple[list[float], float]:
        """Return the weighted mean of all ranks' values, and their total weight."""
        terms = [weight * value if weight else 0.0 for value in values]
        buffer = torch.tensor([*terms, weight], dtype=torch.float64, device=self._device)
        dist.all_reduce(buffer)
        *sums, total = buffer.tolist()
        return [each / total for each in sums] if total else list(values), total

    def broadcast_names(self, names: Collection[str], *, among: Sequence[str]) -> list[str]:
        """Return the `names` that rank 0 passed. `among` must be the same on all ranks."""
        if not among:
            return []
        flags = [name in names for name in among]
        buffer = torch.tensor(flags, dtype=torch.uint8, device=self._device)
        _broadcast(buffer)
        return [name for name, flag in zip(among, buffer.tolist(), strict=True) if flag]

    def broadcast_state(
        self, state: Mapping[str, Tensor] | None, like: Mapping[str, Tensor]
    ) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors of rank 0's `state` by name, one at a time.

        Args:
            state: The tensors to send. None on every rank but 0.
            like: The model's tensors, which provide the names, shapes, dtypes and devices.
        """
        for name, value in like.items():
            buffer = torch.empty(value.shape, dtype=value.dtype, device=value.device)
            if state is not None:
                buffer.copy_(state[name])
            _broadcast(buffer)
            yield name, buffer


def _broadcast(buffer: Tensor) -> None:
    work = dist.broadcast(buffer, src=0, async_op=True)
    if work is not None:
        work.wait()
        _recent_broadcasts.append(work)


def placed_like(value: Tensor, target: Tensor) -> Tensor:
    """Move `value` to the device of `target`. If `target` is sharded, return this rank's shard."""
    if not is_sharded(target):
        return value.to(target.device)
    from torch.distributed.tensor import DTensor, distribute_tensor

    assert isinstance(target, DTensor)
    return distribute_tensor(
        value.to(target.device), target.device_mesh, target.placements, src_data_rank=None
    )
