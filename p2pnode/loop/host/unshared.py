"""The tensors of a loop's model that change, but that peers never receive.

These are its buffers, the trained layers that `share` keeps local, and the frozen parameters that
the script changes itself, such as a target network. They are saved with each checkpoint. A frozen
base that does not change is never copied.
"""

import json
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

import torch
from torch import nn

from p2pnode.errors import with_hints
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.initial_buffers import SwarmBuffers
from p2pnode.loop.distributed.ranks import Ranks, placed_like
from p2pnode.loop.host.master_weights import MasterWeights
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.frozen import (
    FrozenSummary,
    FrozenWatch,
    digest_of_summaries,
    summarize_frozen,
)
from p2pnode.protocols.encoding.tensors import State
from p2pnode.storage.directory import FROZEN_FILE
from p2pnode.storage.durable import write_atomically

SMALL_NUMEL_MAX = 1 << 14


class UnsharedTensors:
    """Copies and loads the tensors that peers never receive. Only the loop's thread may use it.

    Args:
        model: The loop's model.
        shared: Names of the parameters that peers receive.
        ranks: The processes of a distributed job, or None for a single process.

    Attributes:
        local_names: The trained parameters that stay local.
    """

    def __init__(self, model: nn.Module, shared: Collection[str], ranks: Ranks | None) -> None:
        self.local_names = frozenset(
            name
            for name, value in tensors.parameters_of(model).items()
            if value.requires_grad and name not in shared
        )
        self._model = model
        self._ranks = ranks
        self._is_sharded = ranks is not None and ranks.is_sharded
        self._watch = FrozenWatch(model)
        self._latest = State()
        self.gather()

    def copy(self) -> State:
        """Copy the tensors to the CPU. For a sharded model, return those of the last `gather`."""
        if not self._is_sharded:
            self._copy(self._watch.changed())
        return self._latest

    def changed_frozen(self) -> frozenset[str]:
        """Return the names of the frozen parameters that the script has changed on this rank."""
        return self._watch.changed()

    def gather(self) -> None:
        """Prepare `copy` if the model is sharded. This is a collective call."""
        if self._ranks is not None and self._is_sharded:
            self._copy(self._ranks.broadcast_names(self._watch.changed(), among=self._watch.names))

    def choose_start(
        self,
        checkpoint: CheckpointFile | None,
        swarm_buffers: SwarmBuffers,
        copies: State,
    ) -> tuple[State, tuple[str, ...]]:
        """Return the tensors to `load` at a start, and the notices for the user.

        The background thread may call this while the loop waits in `join`.

        Args:
            checkpoint: The last checkpoint of this run, if any.
            swarm_buffers: The buffers of the swarm's initial weights.
            copies: The initial values of the frozen parameters that are copies of trained ones.
        """
        saved, resized = self._read(checkpoint)
        self._watch.add(saved)
        state = copies | swarm_buffers.replacements | saved
        notices = swarm_buffers.notices() if checkpoint is None else []
        if resized:
            notices.append(
                with_hints(
                    f"could not restore {tensors.list_names(resized)}, whose shape has changed",
                    "to keep what it has learned, load your own checkpoint before join()",
                )
            )
        return state, tuple(notices)

    def load(self, state: State) -> None:
        """Load the tensors of rank 0 that have the right shape. This is a collective call."""
        live = dict(tensors.named_tensors(self._model))
        changes = {
            name: value
            for name, value in state.items()
            if name in live and value.shape == live[name].shape and _differs(value, live[name])
        }
        names: Collection[str] = changes
        if self._ranks is not None:
            names = self._ranks.broadcast_names(changes, among=list(live))
        live = {name: value for name, value in live.items() if name in names}
        values = iter(changes.items())
        if self._ranks is not None:
            values = self._ranks.broadcast_state(changes if self._ranks.is_leader else None, live)

        trained = {name: value for name, value in live.items() if name in self.local_names}
        masters = MasterWeights(self._model, is_sharded=self._is_sharded)
        found_masters = masters.find(trained) if trained else []
        for name, value in values:
            live[name].data.copy_(placed_like(value, live[name]))
        for name, master in found_masters:
            master.copy_(live[name])

    def restore(self, checkpoint: CheckpointFile | None) -> None:
        """Load the tensors in the checkpoint of rank 0. This is a collective call."""
        saved, _ = self._read(checkpoint)
        self.load(saved)

    def repair(self) -> None:
        """Return to the last finite parameters if the loop has diverged. This is collective."""
        is_leader = self._ranks is None or self._ranks.is_leader
        parameters = tensors.parameters_of(self._model)
        latest = self.copy() if is_leader else {}
        self.load({name: value for name, value in latest.items() if name in parameters})

    def _read(self, checkpoint: CheckpointFile | None) -> tuple[State, list[str]]:
        """Return the saved tensors that fit the model, and the local layers that don't."""
        if checkpoint is None:
            return {}, []
        parameters = tensors.parameters_of(self._model)
        live = self.copy() | {name: parameters[name] for name in self._watch.names}
        saved = {
            name: checkpoint.tensor(f"model.{name}")
            for name in live
            if f"model.{name}" in checkpoint.names
        }
        fitting = {name: value for name, value in saved.items() if value.shape == live[name].shape}
        return fitting, [name for name in saved if name not in fitting and name in self.local_names]

    def _copy(self, changed: Collection[str]) -> None:
        parameters = tensors.parameters_of(self._model)
        copies = _copy_to_host(
            (name, tensors.whole(value))
            for name, value in tensors.named_tensors(self._model)
            if name not in parameters or name in self.local_names or name in changed
        )
        for name, copy in copies.items():
            if name in parameters and not copy.isfinite().all():
                copies[name] = self._latest.get(name, copy)  # No peer could restore it.
        self._latest = copies


class FrozenRecord:
    """Keeps a model's schema the same while its script changes frozen parameters.

    For each of them, the run's directory holds the summary from the first start. A model that was
    loaded from the user's own checkpoint then has the schema that it began with.

    Creating this is a collective call for a sharded model.

    Attributes:
        sources: The result of `find_copies` for the model as it was passed to `join`.
        summaries: The parts of `digest` by name.
    """

    _path: Path  # See `open`.

    def __init__(self, model: nn.Module) -> None:
        self._current = self.summaries = summarize_frozen(model)
        self._recorded: dict[str, FrozenSummary] = {}
        self.sources = {name: now.source for name, now in self._current.items() if now.source}

    def open(self, directory: Path) -> None:
        """Use the record of the run in `directory` from now on."""
        self._path = directory / FROZEN_FILE
        recorded = self._read().items()
        self._recorded = {name: first for name, first in recorded if name in self._current}
        self.summaries = self._current | self._recorded

    @property
    def digest(self) -> bytes:
        """The `frozen_digest` that the model had at its first start."""
        return digest_of_summaries(self.summaries)

    @property
    def copies(self) -> frozenset[str]:
        """The frozen parameters that were copies of trained ones at the first start."""
        return frozenset(name for name, first in self.summaries.items() if first.source)

    def add(self, names: Collection[str]) -> None:
        """Record the frozen parameters among `names`, and those that began as copies."""
        recorded = {
            name: first
            for name, first in self.summaries.items()
            if name in names or first.source or name in self._recorded
        }
        if recorded == self._recorded:
            return
        text = json.dumps({name: asdict(first) for name, first in recorded.items()})
        with suppress(OSError):  # A full disk is reported for the checkpoint.
            write_atomically(self._path, text.encode())
            self._recorded = recorded

    def _read(self) -> Mapping[str, FrozenSummary]:
        try:
            fields = json.loads(self._path.read_bytes())
            return {name: FrozenSummary(**first) for name, first in fields.items()}
        except OSError, ValueError, TypeError, AttributeError:
            return {}


def _copy_to_host(values: Iterable[tuple[str, torch.Tensor]]) -> State:
    """Each transfer waits for the GPU, so small tensors such as BatchNorm's travel together."""
    copies = State()
    small = defaultdict[tuple[torch.device, torch.dtype], State](State)
    for name, value in values:
        if value.is_cpu or value.numel() > SMALL_NUMEL_MAX or value.layout != torch.strided:
            copies[name] = value.to("cpu", copy=True)
        else:
            small[value.device, value.dtype][name] = value
    for group in small.values():
        flat = torch.cat([value.reshape(-1) for value in group.values()]).cpu()
        parts = torch.split(flat, [value.numel() for value in group.values()])
        for (name, value), part in zip(group.items(), parts, strict=True):
            copies[name] = part.view(value.shape).clone()
    return copies


def _differs(value: torch.Tensor, live: torch.Tensor) -> bool:
    """A sharded tensor counts as different, because only a collective call could compare it."""
    return tensors.is_sharded(live) or not torch.equal(value.to(live), live)
