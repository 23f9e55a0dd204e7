"""Drive a learner, or its model alone, without a node."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from pathlib import Path

from torch import Tensor, nn

from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import Apply, Merge, Merged, MergeInput
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.runner.session import TrainingSession


def sparse_model_of(module: nn.Module, log: LogId) -> WindowedModel:
    """Return a model without a host. Changing its `local_parameters()` stands for training."""
    return WindowedModel.starting_from(trainable(module), next(module.parameters()).device, log)


def synchronize(learner: SparseLearner) -> None:
    """Pass the effects of direct method calls to the host, as the end of each request does."""
    learner.answer(Apply(()))


def flat_parameters(learner: SparseLearner) -> Tensor:
    """Return a copy of the shared parameters that the host would train next."""
    synchronize(learner)
    return learner.model.flatten(learner.host.parameters())


def move(learner: SparseLearner, change: float, where: int | slice = slice(None)) -> None:
    """Add `change` to some of the host's flat parameters, as a step would."""
    parameters = flat_parameters(learner)
    parameters[where] += change
    learner.host.load(learner.model.split(parameters))


def merge_blobs(
    session: TrainingSession,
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
