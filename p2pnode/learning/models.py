"""The learner that exchanges whole models, for the modes `models` and `modest`.

It never publishes a model that is not finite, and never replaces its own by one. Received models
are untrusted: their shapes, types and values are checked before anything is changed. If the disk
is full, training continues, and the model is published with all its steps once there is room.

The optimizer keeps its momentum after a merge. The merged model is close to the old one, and
momentum is what makes infrequent exchanges pay off (measured on digits with 4 nodes and Dirichlet
alpha 0.3; see `tasks/digits.py`).
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, Protocol

from torch import Tensor

from p2pnode.ipc.messages import TrainerSettings, UseStatistics
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.learning.learner import Learner
from p2pnode.learning.refit.merged import MergedRefitter
from p2pnode.learning.refit.observing import RefitSource
from p2pnode.learning.running_statistics import RunningStatistics, saved_statistics
from p2pnode.protocols.api.jobs import Merge, Merged, ModelTrained, RefitJob, Request, TrainModel
from p2pnode.protocols.encoding import with_encoding
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.adaptive import Adaptive
from p2pnode.protocols.merging.merger import (
    Merger,
    ModelHost,
    adapt_rule,
    is_sound,
    without_alignment,
)
from p2pnode.user_code.merge_rules import load_rule, try_rule

MERGER_STATE_KEY = "merger"


class MergeHost(ModelHost, Protocol):
    """A host that trains a whole model, and validates merges on local data.

    Attributes:
        offered: The model that peers can fetch.
        published_steps: The number of local steps that this model has seen.
        is_private: Whether training has a privacy budget.
        statistics: The running statistics that members pool.
        refit_source: Observes the samples for a refit, or is None with a privacy budget.
    """

    offered: OfferedModel
    published_steps: int
    is_private: bool
    statistics: RunningStatistics
    refit_source: RefitSource | None

    def learn(self, steps: int, age: int) -> tuple[State | None, float]:
        """Take a round's steps. Return the weights, or None if they failed, and the mean loss."""

    def publish(self) -> None:
        """Offer the result of `learn` to peers. Raises OSError."""

    def give_up_round(self) -> None:
        """Called instead of `publish` if training has diverged."""

    def unshared_state(self) -> State:
        """Return copies of the trained parameters and buffers that peers do not receive."""

    def measured_statistics(self) -> bytes:
        """Return the running statistics of a merged model on local data, if there are any."""

    def untrained_loss(self) -> float:
        """Return the loss of the initial weights, or NaN if it is unknown."""

    def is_invariant(self) -> bool:
        """Return True if permuting hidden units preserves the model's outputs for local data."""


class ModelsLearner(Learner):
    """Alternates between local steps and merges with peers' models.

    Args:
        host: Trains the model, and tries merges.
        settings: Name the merge rule and its checks.
        beat: Called regularly during long work.

    Raises:
        ConfigError: The merge rule does not exist, or fails.
    """

    def __init__(
        self, host: MergeHost, settings: TrainerSettings, beat: Callable[[], None]
    ) -> None:
        schema = host.offered.schema
        self.digest = with_encoding(schema.digest, host.offered.encoding.name)
        self.channels = host.statistics.channels
        rule = load_rule(settings.merge)
        try_rule(settings.merge, schema, host.offered.reader())
        self._rule = (
            without_alignment(rule) if host.is_private else adapt_rule(rule, host.is_invariant)
        )
        self._repeated_rule = self._rule  # For a merge that follows a merge without a step.
        if host.is_private and isinstance(rule, Adaptive):
            # Once the budget is spent, the adaptive rule would keep the model's old scale forever.
            self._repeated_rule = rule_named("Mean")
        elif isinstance(self._rule, Adaptive):
            self._repeated_rule = replace(self._rule, is_settling=True)
        self.merger = Merger(
            self._rule,
            schema,
            untrained_loss=host.untrained_loss(),
            tolerance=settings.merge_tolerance,
            momentum=settings.merge_momentum,
        )
        self._host = host
        self.refitter = MergedRefitter(host.refit_source, lambda: host.shared() | self._merged())
        self._beat = beat
        self._unshared_at_merge: State = {}  # Completes the shared tensors in `merger.last`.
        self._unpublished_s = 0.0  # Time spent on steps that could not be written yet.

    def answer(self, request: Request[Any]) -> Any:
        match request:
            case TrainModel(steps, age):
                return self.train(steps, age)
            case Merge():
                return self.merge(request)
            case UseStatistics(statistics):
                return self._host.statistics.receive(statistics)
            case _ if isinstance(request, RefitJob):
                return self.refitter.answer(request)
        raise AssertionError(f"unexpected request {type(request).__name__}")

    def train(self, steps: int, age: int) -> ModelTrained:
        """Take local steps and publish the model. If training diverges, the loss is NaN."""
        started = time.perf_counter()
        host = self._host
        offered = host.offered
        previous_steps = host.published_steps
        self._unshared_at_merge = host.unshared_state() if self.merger.is_merged else {}
        self.merger.begin_steps(host, steps)
        weights, loss = host.learn(steps, age)
        learning_s = time.perf_counter() - started

        write_error = ""
        if weights is not None and is_sound(offered.schema, weights):
            try:
                host.publish()
            except OSError as error:
                write_error = f"the model can't be written to {offered.directory}: {error}"
        else:
            loss = math.nan
            host.give_up_round()

        seconds = self._unpublished_s + time.perf_counter() - started
        self._unpublished_s = seconds if write_error else 0.0
        return ModelTrained(
            digest=offered.tree.digest,
            size=offered.size,
            steps=host.published_steps - previous_steps,
            loss=loss,
            leaves=offered.tree.levels[0],
            seconds=seconds,
            learning_s=learning_s,
            write_error=write_error,
        )

    def merge(self, job: Merge) -> Merged:
        """Decode the peers' blobs, and merge the well-formed models among them."""
        offered = self._host.offered
        digests = []
        models = []
        faults = []
        for item in job.inputs:
            try:
                model = offered.read_received(item.digest)
            except FileNotFoundError:
                continue  # It was lost locally, so the peer is not at fault.
            except ValueError as error:
                faults.append((item.digest, str(error)))
            else:
                digests.append(item.digest)
                models.append((item.weight, HeartbeatModel(model, self._beat)))

        merger = self.merger
        merger.rule = self._repeated_rule if merger.is_merged else self._rule
        merger.rebase(self._host.untrained_loss())
        result = merger.merge(self._host, job.own_weight, models, validate=job.judged)
        faults += [(digests[index], reason) for index, reason in result.faults.items()]
        write_error = ""
        if result.write_error:
            write_error = (
                f"the merged model can't be written to {offered.directory}: {result.write_error}"
            )
        return Merged(
            digest=offered.tree.digest,
            size=offered.size,
            kept=result.kept,
            used=tuple(digests[index] for index in result.used),
            faults=tuple(faults),
            loss=math.nan if write_error else result.loss,
            harmful=tuple(digests[index] for index in result.harmful),
            leaves=offered.tree.levels[0],
            write_error=write_error,
            distance=result.distance,
            statistics=self._host.measured_statistics() if result.kept else b"",
        )

    def shared_weights(self) -> State | None:
        """Return the last merged model if exactly one round has followed it.

        Training and merges use this node's own running statistics, but it serves the pooled ones.
        """
        return self._merged() | self.refitter.layer or None

    def _merged(self) -> State:
        read_merged = self.merger.last
        merged = {} if read_merged is None else {**read_merged(), **self._unshared_at_merge}
        return merged | self._host.statistics.pooled_buffers()

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        return {MERGER_STATE_KEY: self.merger.state_dict(), **self._host.statistics.save(tensors)}

    def load_state(self, file: CheckpointFile) -> None:
        """Restore the merge checks and the pooled statistics."""
        if state := file.state.get(MERGER_STATE_KEY):
            self.merger.load_state_dict(state)
        self._host.statistics.receive(saved_statistics(file))


class HeartbeatModel(Mapping[str, Tensor]):
    """Sends a beat whenever a tensor is read, because aligning four models can take a minute."""

    def __init__(self, model: Model, beat: Callable[[], None]) -> None:
        self._model = model
        self._beat = beat

    def __getitem__(self, name: str) -> Tensor:
        self._beat()
        return self._model[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._model)

    def __len__(self) -> int:
        return len(self._model)
