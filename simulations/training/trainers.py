"""The training processes of simulated nodes, as a node's driver sees them: nodes by number, models
as bytes.

Owns that boundary, so that a node's model may be in this process (`LocalTrainers`) or in others
(`DistributedTrainers`). Must never act before its time: the driver says when a training or a merge
begins, and when it is due.

Merges of many nodes are carried out as one: the batched mean does what `Learners.merge` does with
FedAvg where every merge is kept, up to rounding. With another rule, or a gate, each node merges for
itself. Must never change the models that are merged into others.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Protocol

import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import FLOATS, Role, State, TensorSpec
from p2pnode.protocols.merging.base import LOCAL_ROLES
from p2pnode.protocols.merging.comparison import SAMPLE_SIZE, PairwiseSimilarity, compare, sample
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.fleet import Fleet, chunked, finite_rows, select_rows
from p2pnode.simulations.training.learners import Learners, MergeOutcome

READ_BYTES = 1 << 20  # of received models, at a time: three times so much is in memory then
TESTED_BYTES = 2 << 20  # of models that are tested at a time: twice so much is in memory then

ModelSource = Callable[[], bytes]  # returns a model, which may lie on a disk until then
# The models that go into a merge, each with its weight.
ReceivedSource = Callable[[], list[tuple[Digest, float, bytes]]]
# By the task's metric; and with a backdoor, the share of images that it works on.
Score = tuple[float, float | None]


class LocalTrainers:
    """One training process for each node, which does one thing at a time; but all are in this
    process.

    When the first queued training or merge is due, all are carried out together.
    """

    def __init__(self, learners: Learners) -> None:
        self._learners = learners
        self._merging: dict[int, tuple[float, ReceivedSource, bool]] = {}  # by node
        self._merged: dict[int, MergeOutcome] = {}

    def samples(self, node: int) -> int:
        """Return the number of local training samples."""
        return self._learners.samples(node)

    def model(self, node: int) -> bytes:
        """Return the node's model."""
        return self._learners.blob(node)

    def restore(self, node: int, model: bytes) -> None:
        """Restart the node with this model, and with a fresh optimizer."""
        learners = self._learners
        learners.give_up(node, learners.measured(node, learners.decode(model)))
        learners.mergers[node] = learners.new_merger(node)
        learners.hosts[node].known = model

    def train(self, node: int, steps: int, age: int) -> None:
        """Begin a training of `steps` local steps. `age`: of the model, for schedules."""
        self._learners.mergers[node].begin_steps(self._learners.hosts[node], steps)
        self._learners.fleet.ask(node, steps, age)

    def trained(self, node: int, before: ModelSource) -> tuple[float, bytes]:
        """Finish the training; return its mean loss and the model.

        A divergent one goes back to `before`, with the loss NaN.
        """
        loss = self._learners.trained(node, lambda: self._learners.decode(before()))
        return loss, self._learners.blob(node)

    def merge(
        self, node: int, own_weight: float, received: ReceivedSource, *, judged: bool = True
    ) -> None:
        """Begin a merge of these models into the node's own. `judged`: as of the effect `Merge`."""
        self._merging[node] = own_weight, received, judged

    def merged(self, node: int) -> MergeOutcome:
        """Finish the merge. The outcome has the node's model if it was kept."""
        if self._learners.merges_are_means and node not in self._merged:
            self._merge_all()
        if (outcome := self._merged.pop(node, None)) is None:
            own_weight, received, judged = self._merging.pop(node)
            outcome = self._learners.merge(node, own_weight, self._decoded(received), judged=judged)
        return replace(outcome, model=self._learners.blob(node)) if outcome.kept else outcome

    def _decoded(self, received: ReceivedSource) -> list[tuple[Digest, float, State]]:
        return [
            (digest, weight, self._learners.decode(data)) for digest, weight, data in received()
        ]

    def _merge_all(self) -> None:
        """Carry out all queued merges, except those with an invalid model."""
        several = READ_BYTES // self._learners.model_bytes_max
        asked: list[MergeRequest] = []
        count = 0
        for node, (own_weight, received, _) in sorted(self._merging.items()):
            asked.append((node, own_weight, self._decoded(received)))
            count += len(asked[-1][2])
            if count > several:
                self._merged |= merge_received(self._learners, asked)
                asked = []
                count = 0
        self._merged |= merge_received(self._learners, asked)
        for node in self._merged:
            self._merging.pop(node, None)

    def cancel(self, node: int) -> None:
        """Forget the node's training and merge, since it is off."""
        self._learners.fleet.cancel(node)
        self._merging.pop(node, None)
        self._merged.pop(node, None)

    def whole(self, node: int, model: bytes) -> State:
        """Return the tensors of a model for the node, with those that don't travel."""
        return self._learners.fleet.row(node) | self._learners.decode(model)

    def test(self, models: Sequence[tuple[int, ModelSource]]) -> list[Score]:
        """Score models for these nodes on the test data."""
        found: list[Score] = []
        for some in chunked(models, TESTED_BYTES // self._learners.model_bytes_max):
            # Freed before the next are read.
            found += self._scores([self.whole(node, data()) for node, data in some])
        return found

    def _scores(self, states: Sequence[State]) -> Iterator[Score]:
        marked: Sequence[float | None] = self._learners.backdoored(states) or [None] * len(states)
        return zip(self._learners.accuracies(states), marked, strict=True)


# --- merges of many nodes as one ---


MERGED_BYTES = 4 << 20  # of models at a time, so that a CPU's cache holds them


@dataclass(frozen=True, slots=True)
class MergePlan:
    """Merge of `row`, whose model has weight `own`, with the models of `authors`, which have
    `weights`.
    """

    row: int
    own: float
    authors: list[int]
    weights: list[float]


# Row, weight of its own model, received models with their weights.
MergeRequest = tuple[int, float, list[tuple[Digest, float, State]]]


def merge_received(learners: Learners, asked: Sequence[MergeRequest]) -> dict[int, MergeOutcome]:
    """Merge the received models into each row; return the outcomes.

    Leaves out rows that received an invalid model.
    """
    models = [state for _, _, received in asked for _, _, state in received]
    if not models:
        return {}
    offered = {
        name: torch.stack([model[name] for model in models]).to(learners.device)
        for name in models[0]
    }
    finite = finite_rows(offered).tolist()
    wanted: list[MergePlan] = []
    first = 0
    for row, own_weight, received in asked:
        authors = list(range(first, first + len(received)))
        first += len(received)
        if received and all(finite[author] for author in authors):
            wanted.append(
                MergePlan(row, own_weight, authors, [weight for _, weight, _ in received])
            )
    before = {
        one.row: learners.mergers[one.row].before_merge(learners.hosts[one.row]) for one in wanted
    }
    merge_together(learners, offered, wanted)
    for row, model in before.items():
        learners.mergers[row].after_merge(model)
    used = {row: tuple(digest for digest, _, _ in received) for row, _, received in asked}
    return {
        row: MergeOutcome(True, used[row], (), 0.0, is_finite=learners.is_finite(row))
        for row in before
    }


def merge_together(learners: Learners, offered: State, merges: Sequence[MergePlan]) -> list[bool]:
    """Merge models of `offered`, (rows, *shape) by name, into those of the fleet; return which
    merges were kept.
    """
    if not learners.merges_are_means:
        return [_alone(learners, offered, one) for one in merges]
    size = sum(spec.size for spec in learners.schema.tensors)
    for some in chunked(
        merges, MERGED_BYTES // (size * (1 + max((len(one.authors) for one in merges), default=0)))
    ):
        _means(learners, offered, some)
    return [True] * len(merges)


def _alone(learners: Learners, offered: State, one: MergePlan) -> bool:
    shared = {spec.name: offered[spec.name] for spec in learners.schema.tensors}
    inputs = [
        (Digest(b""), weight, select_rows(shared, author))
        for author, weight in zip(one.authors, one.weights, strict=True)
    ]
    return learners.merge(one.row, one.own, inputs).kept


def _means(learners: Learners, offered: State, merges: Sequence[MergePlan]) -> None:
    """Replace each row by its weighted mean.

    A model that is farther from the node's own than usual counts for less.
    """
    fleet = learners.fleet
    assert isinstance(fleet, Fleet), "where `merges_are_means`"
    most = max(len(one.authors) for one in merges)
    state = fleet.state
    device = learners.device
    rows = torch.tensor([one.row for one in merges], device=device)
    # Rows with fewer authors than others repeat their first author, with weight 0
    authors = torch.tensor(
        [one.authors + one.authors[:1] * (most - len(one.authors)) for one in merges], device=device
    )
    # (merges, *shape).
    own = select_rows({spec.name: state[spec.name] for spec in averaged(learners)}, rows)
    theirs = select_rows({name: offered[name] for name in own}, authors.flatten())
    # (merges, most, *shape).
    received = {
        name: value.view(*authors.shape, *value.shape[1:]) for name, value in theirs.items()
    }
    squares = torch.zeros(authors.shape, dtype=torch.float64, device=device)
    matrices = 0
    for spec in averaged(learners):
        if spec.role is Role.WEIGHT and len(spec.shape) > 1:
            # As `comparison.sample` takes them.
            few = max(1, SAMPLE_SIZE * spec.shape[0] // spec.numel)
            some = (
                (received[spec.name][:, :, :few] - own[spec.name][:, None, :few])
                .flatten(2)[:, :, :SAMPLE_SIZE]
                .double()
            )
            squares += some.square_().sum(2) * (spec.numel / some.shape[2])
            matrices += 1
    shares: list[list[float]] = []
    for one, far in zip(merges, (squares / max(1, matrices)).sqrt().tolist(), strict=True):

        def look(one: MergePlan = one) -> PairwiseSimilarity:
            models = [fleet.row(one.row), *(select_rows(offered, author) for author in one.authors)]
            return compare(learners.schema, [sample(learners.schema, model) for model in models])

        parts = learners.mergers[one.row].distance_weighting.weight_factors(
            far[: len(one.authors)], look
        )
        weights = [weight * part for weight, part in zip(one.weights, parts, strict=True)]
        total = one.own + sum(weights)
        shares.append([weight / total for weight in weights] + [0.0] * (most - len(weights)))
    for name, value in own.items():
        shared = torch.tensor(shares, dtype=value.dtype, device=device)[:, None]
        kept = value.flatten(1)[:, None].mul_(1 - shared.sum(2, keepdim=True))
        state[name][rows] = kept.baddbmm_(shared, received[name].flatten(2)).view(value.shape)


def averaged(learners: Learners) -> Iterator[TensorSpec]:
    """Yield the tensors that a mean of models changes."""
    return (
        spec
        for spec in learners.schema.tensors
        if spec.role not in LOCAL_ROLES and spec.dtype in FLOATS and spec.numel
    )


# --- in several processes -------------------------------------------------------------------------
# Trains the nodes of one simulation in several processes, each with the models of some nodes
# (`TrainerShard`). In the process that runs the cores a model is only bytes, and lies on the disk.
# Every node learns the same as in one process, from the same samples in the same order; only layers
# that draw random numbers, such as dropout, draw others. Must never have more in memory than the
# models of its nodes; Ray keeps those on their way, and puts them on its disks when they are many.


SENT_BYTES = 16 << 20  # of models in one call, or its answer

PendingResult = Callable[[], Any]  # waits for the return value of a process


class ShardProcess(Protocol):
    """Process with a `TrainerShard`."""

    def start(self, method: str, *arguments: Any) -> PendingResult:
        """Have the process call a method of its part, after all earlier calls."""


class TrainerShard:
    """Models of some nodes. Rows count from the first of them."""

    _learners: Learners
    _trainers: LocalTrainers

    def begin(self, scenario: Scenario, first: int, count: int) -> list[int]:
        """Load `count` nodes from `first` on; return the number of samples of each.

        Raises ConfigError.
        """
        vars(self).clear()  # the models of an earlier simulation
        self._learners = Learners(scenario, World(scenario.seed), count, first)
        self._trainers = LocalTrainers(self._learners)
        return [self._learners.samples(row) for row in range(count)]

    def train(self, asked: Sequence[tuple[int, int, int]]) -> list[tuple[float, bytes]]:
        """Train rows for some steps, from an age.

        Returns mean losses and models; a model is useless where its loss is NaN.
        """
        for row, steps, age in asked:
            self._trainers.train(row, steps, age)
        losses = {row: self._learners.fleet.trained(row) for row, _, _ in asked}
        return [
            (loss, self._learners.blob(row) if math.isfinite(loss) else b"")
            for row, loss in losses.items()
        ]

    def give_up(self, row: int, before: bytes) -> bytes:
        """Go back to the model `before` a divergent training. Returns the row's model."""
        self._learners.give_up(row, self._learners.decode(before))
        return self._learners.blob(row)

    def merge(
        self, row: int, own_weight: float, received: list[tuple[Digest, float, bytes]], judged: bool
    ) -> MergeOutcome:
        """See `LocalTrainers.merged`."""
        self._trainers.merge(row, own_weight, lambda: received, judged=judged)
        return self._trainers.merged(row)

    def call(self, row: int, method: str, *arguments: Any) -> Any:
        """Call a method of `LocalTrainers` for a row."""
        return getattr(self._trainers, method)(row, *arguments)

    def test(self, models: list[tuple[int, bytes]]) -> list[Score]:
        """See `LocalTrainers.test`."""
        return self._trainers.test([(row, partial(bytes, data)) for row, data in models])


class DistributedTrainers:
    """See `LocalTrainers`. Each process has about as many nodes as any other."""

    def __init__(
        self, scenario: Scenario, count: int, learners: Learners, processes: Sequence[ShardProcess]
    ) -> None:
        """`count`: of nodes, at least one for each process.

        `learners`: those of node 0 are enough. Raises ConfigError.
        """
        self._several = SENT_BYTES // learners.model_bytes_max
        # By node: its process, and the process's first node.
        self._places: list[tuple[ShardProcess, int]] = []
        begun: list[PendingResult] = []
        for at, process in enumerate(processes, 1):
            first = len(self._places)
            end = count * at // len(processes)
            self._places += [(process, first)] * (end - first)
            begun.append(process.start("begin", scenario, first, end - first))
        self._samples: list[int] = [many for answer in begun for many in answer()]
        # Trainings that have begun: steps, and the model's age.
        self._waiting: dict[int, tuple[int, int]] = {}
        # Those that a process carries out, and the place in its answer.
        self._training: dict[int, tuple[PendingResult, int]] = {}
        self._merging: dict[int, PendingResult] = {}

    def _start(self, method: str, node: int, *arguments: Any) -> PendingResult:
        """Have a node's process call a method for it."""
        process, first = self._places[node]
        return process.start(method, node - first, *arguments)

    def _start_several(
        self, method: str, asked: Iterable[tuple[Any, ...]]
    ) -> dict[int, tuple[PendingResult, int]]:
        """Have all processes call a method for these nodes, several at a time.

        Returns each one's answer, and its place there.
        """
        found: dict[int, tuple[PendingResult, int]] = {}
        parts = defaultdict[tuple[ShardProcess, int], list[tuple[Any, ...]]](list)
        for one in asked:
            parts[self._places[one[0]]].append(one)
        for (process, first), theirs in parts.items():
            for some in chunked(theirs, self._several):
                answer = cache(
                    process.start(method, [(node - first, *rest) for node, *rest in some])
                )
                found |= {one[0]: (answer, place) for place, one in enumerate(some)}
        return found

    def samples(self, node: int) -> int:
        """See `LocalTrainers`."""
        return self._samples[node]

    def model(self, node: int) -> bytes:
        """See `LocalTrainers`."""
        found: bytes = self._start("call", node, "model")()
        return found

    def restore(self, node: int, model: bytes) -> None:
        """See `LocalTrainers`."""
        self._start("call", node, "restore", model)()

    def train(self, node: int, steps: int, age: int) -> None:
        """See `LocalTrainers`."""
        self._waiting[node] = steps, age

    def trained(self, node: int, before: ModelSource) -> tuple[float, bytes]:
        """See `LocalTrainers`.

        When the first training is due, all queued ones begin, as `Fleet` does.
        """
        if node in self._waiting:
            self._training |= self._start_several(
                "train", [(one, *asked) for one, asked in self._waiting.items()]
            )
            self._waiting.clear()
        answer, place = self._training.pop(node)
        loss, model = answer()[place]
        return loss, model if math.isfinite(loss) else self._start("give_up", node, before())()

    def merge(
        self, node: int, own_weight: float, received: ReceivedSource, *, judged: bool = True
    ) -> None:
        """See `LocalTrainers`.

        Carried out at once: the models to merge are here, and nothing changes the node's own.
        """
        self._merging[node] = self._start("merge", node, own_weight, received(), judged)

    def merged(self, node: int) -> MergeOutcome:
        """See `LocalTrainers`."""
        found: MergeOutcome = self._merging.pop(node)()
        return found

    def cancel(self, node: int) -> None:
        """See `LocalTrainers`."""
        for under_way in (self._merging, self._waiting, self._training):
            under_way.pop(node, None)

    def whole(self, node: int, model: bytes) -> State:
        """See `LocalTrainers`."""
        found: State = self._start("call", node, "whole", model)()
        return found

    def test(self, models: Sequence[tuple[int, ModelSource]]) -> list[Score]:
        """See `LocalTrainers`. All processes at once."""
        found = self._start_several("test", [(node, data()) for node, data in models])
        return [answer()[place] for answer, place in (found[node] for node, _ in models)]


Trainers = LocalTrainers | DistributedTrainers


def check_distributable(scenario: Scenario) -> None:
    """Raise ConfigError for keys that need all models in one process."""
    odd = {
        "fidelity": scenario.fidelity == "fast",
        "mode": scenario.with_ledger,
        "attack": bool(scenario.attack),
    }
    if wrong := [name for name, needs in odd.items() if needs]:
        raise ConfigError(
            f"models are all in one process with this {' and '.join(wrong)}; leave it out, or "
            "--ray."
        )
