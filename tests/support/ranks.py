"""A member that consists of two processes, as under `torchrun`."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from p2pnode.loop.distributed import rendezvous
from tests.support.scripts import end_well, forked
from tests.support.sites import at_once


def run_job(
    work: Callable[..., None], *arguments: object, beside: Callable[[], object] = lambda: None
) -> None:
    """Run `work` on two ranks, which must succeed, and `beside` in this process."""
    with forked(work, *arguments, output=Path(os.devnull), count=2) as job:
        at_once(beside, partial(end_well, job))


def start_rank() -> int:
    rendezvous.PUBLISH_INTERVAL_S = 0.05
    rendezvous.EVIDENCE_AFTER_S = 0.0  # Honest ranks must be safe however soon they are checked.
    rendezvous.CHUNK_BYTES = 100
    dist.init_process_group("gloo")
    return dist.get_rank()


def finish_rank() -> None:
    dist.barrier()
    os._exit(0)  # Without destroying a process group that the model still uses.


def gathered(value: torch.Tensor) -> list[torch.Tensor]:
    values = [torch.empty_like(value) for _ in range(dist.get_world_size())]
    dist.all_gather(values, value)
    return values


def distribute(model: nn.Module, kind: str, **ddp_options: Any) -> nn.Module:
    """Prepare a model for "ddp" or "fsdp"."""
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(model, **ddp_options)
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return model
