"""Drive a learner, or its model alone, without a node."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.changes import Changes
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.learning.sparse.live_model import LiveModel
from p2pnode.protocols.api.jobs import Merge, Merged, MergeInput
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.runner.session import TaskSession


class FlatModel(LiveModel):
    """A model whose host is the vector `local`. Changing that stands for training."""

    def __init__(self, initial: State, log: LogId) -> None:
        self.local = flatten(initial)
        host: Any = SimpleNamespace(
            device=self.local.device,
            half_dtypes={},
            parameters=lambda: self.split(self.local),
            add=self._add,
        )
        super().__init__(host, initial, log)
        self._is_in_place = True
        self.attach()

    def _add(self, changes: Changes) -> None:
        for name, change in changes.items():
            change.add_to(self.local[slice(*self.ranges[name])])


def sparse_model_of(module: nn.Module, log: LogId) -> FlatModel:
    return FlatModel(dict(trainable(module)), log)


def flatten(weights: State) -> Tensor:
    return torch.cat([value.detach().flatten() for value in weights.values()])


def synchronize(learner: SparseLearner) -> None:
    """Pass the effects of direct method calls to the host."""
    with learner.model.between_steps():
        pass


def flat_parameters(learner: SparseLearner) -> Tensor:
    """Return a copy of the shared parameters that the host would train next."""
    synchronize(learner)
    parameters = learner.host.parameters()
    return flatten({name: parameters[name].float() for name in learner.model.shapes})


def move(learner: SparseLearner, change: float, where: int | slice = slice(None)) -> None:
    """Add `change` to some of the host's flat parameters, as a step would."""
    parameters = flat_parameters(learner)
    parameters[where] += change
    learner.host.load(learner.model.split(parameters))


def merge_blobs(
    session: TaskSession,
    own_weight: float,
    blobs: Sequence[tuple[Digest, Path, float]],
    *,
    validate: bool = True,
) -> Merged:
    """Fetch those of the weighted `blobs` that exist, and request a merge with all of them."""
    for digest, path, _ in blobs:
        fetched = session.offered.directory / digest.hex()
        if path.exists() and not fetched.exists():
            shutil.copyfile(path, fetched)
    inputs = tuple(MergeInput(digest, weight) for digest, _, weight in blobs)
    merged: Merged = session.answer(Merge(own_weight, inputs, judged=validate))
    return merged


def make_session(
    directory: Path, task: str = "digits", at: tuple[Path, int] | None = None, **settings: object
) -> TaskSession:
    directory.mkdir(exist_ok=True)
    return TaskSession(TrainerSettings(task, **{"init_seed": 7, **settings}), directory, last=at)  # type: ignore[arg-type]


def blob(node: TaskSession) -> tuple[Digest, Path]:
    return (
        node.offered.tree.digest,
        node.offered.directory / node.offered.tree.digest.hex(),
    )
