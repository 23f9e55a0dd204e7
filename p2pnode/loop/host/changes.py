"""Add a learner's changes to a loop's parameters, which may be sharded or have master copies."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from p2pnode.learning.changes import Change, Changes
from p2pnode.loop.distributed.ranks import Ranks, placed_like
from p2pnode.protocols.encoding.tensors import State, is_sharded, whole


def add_in_place(parameter: Tensor, change: Change, *, master: Tensor | None) -> None:
    """Change a parameter and its master copy. If it is sharded, all ranks must call this."""
    with _flattened(parameter) as flat:
        if master is None:
            change.add_to(flat)
            return
        with _flattened(master) as precise:
            _add_with_master(flat, precise, change)


def broadcast_changes(ranks: Ranks, changes: Changes | None, *, like: State) -> Changes:
    """Return the changes of rank 0 on every rank.

    Args:
        ranks: The processes of the job.
        changes: None on every rank but 0.
        like: The model's shared parameters.
    """
    received = Changes()
    for name in ranks.broadcast_names(changes or (), among=list(like)):
        change = None if changes is None else changes[name]
        first = ranks.broadcast_int(0 if change is None else change.first)
        last = ranks.broadcast_int(0 if change is None else change.where.stop)
        buffer = {name: torch.empty(last - first, dtype=torch.float32, device=like[name].device)}
        sent = None if change is None else {name: change.values}
        [(_, values)] = ranks.broadcast_state(sent, buffer)
        received[name] = Change(first, values)
    return received


def _add_with_master(flat: Tensor, master: Tensor, change: Change) -> None:
    """Change the master in its own precision, because its last bits hold the smallest updates."""
    where = change.where
    before = flat[where]
    after = (before + change.values.to(flat.device)).to(flat.dtype)
    master[where] = master[where] + after.to(master) - before.to(master)
    flat[where] = master[where].to(flat)


@contextmanager
def _flattened(tensor: Tensor) -> Iterator[Tensor]:
    """Yield all values of a tensor in one dimension, and write them back if they are a copy."""
    if not is_sharded(tensor) and tensor.is_contiguous():
        yield tensor.view(-1)
        return
    flat = whole(tensor).flatten().contiguous()
    try:
        yield flat
    finally:
        tensor.copy_(placed_like(flat.view(tensor.shape), tensor))
