"""Train the nodes of one simulation in several processes.

Both engines use a `ProcessPool`. The rest of this module is for the faithful engine, in which
the process that runs the cores sees models only as bytes. Every node learns exactly as it would in
one process, except that random layers such as dropout draw other numbers. Each process holds only
its own nodes' models; Ray holds those in transit, and spills them to disk if necessary.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from typing import Any, Protocol

from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.fleet import chunked
from p2pnode.simulations.training.learners import Learners, MergeOutcome
from p2pnode.simulations.training.score import Score
from p2pnode.simulations.training.trainers import LocalTrainers, ModelSource, ReceivedSource

SENT_BYTES = 16 << 20  # Models in one remote call or its result.

PendingResult = Callable[[], Any]  # Waits for the result of a remote call.


class ShardProcess(Protocol):
    """A process that hosts a *shard*: an object that holds some of the nodes."""

    def start(self, method: str, *arguments: Any) -> PendingResult:
        """Start a call of the shard's method. Calls run in order."""


# Returns at most a given number of processes, each with a new instance of a class of shards.
ProcessPool = Callable[[type, int], Sequence[ShardProcess]]


class LocalProcess:
    """A `ShardProcess` whose calls run at once, in this process."""

    def __init__(self, shard_class: type) -> None:
        self._shard = shard_class()

    def start(self, method: str, *arguments: Any) -> PendingResult:
        result = getattr(self._shard, method)(*arguments)
        return lambda: result


def in_this_process(shard_class: type, count_max: int) -> list[ShardProcess]:
    """The `ProcessPool` of a run that is not distributed."""
    return [LocalProcess(shard_class)]


def node_ranges(
    count: int, processes: Sequence[ShardProcess]
) -> Iterator[tuple[ShardProcess, range]]:
    """Yield each process with an equal part of `count` nodes."""
    parts = len(processes)
    for number, process in enumerate(processes):
        yield process, range(count * number // parts, count * (number + 1) // parts)


class TrainerShard:
    """The models of a contiguous range of nodes. Row 0 is the first of them."""

    _learners: Learners
    _trainers: LocalTrainers

    def begin(self, scenario: Scenario, nodes: range) -> list[tuple[int, float]]:
        """Load the nodes, and return the `samples` and `steps_max` of each. Raises ConfigError."""
        learners = Learners(scenario, World(scenario.seed), len(nodes), nodes.start)
        self._learners = learners
        self._trainers = LocalTrainers(learners)
        return [(learners.samples(row), learners.steps_max(row)) for row in range(len(nodes))]

    def train(self, requests: Sequence[tuple[int, int, int]]) -> list[tuple[float, bytes]]:
        """Run (row, steps, age) requests.

        Return each mean loss with its model, unless it is NaN.
        """
        for row, steps, age in requests:
            self._trainers.train(row, steps, age)
        losses = {row: self._learners.fleet.trained(row) for row, _, _ in requests}
        return [
            (loss, self._learners.blob(row) if math.isfinite(loss) else b"")
            for row, loss in losses.items()
        ]

    def roll_back(self, row: int, before: bytes) -> bytes:
        """Roll a diverged row back to `before`, and return its model."""
        self._learners.roll_back(row, self._learners.decode(before))
        return self._learners.blob(row)

    def merge(
        self,
        row: int,
        local_weight: float,
        received: list[tuple[Digest, float, bytes]],
        validate: bool,
    ) -> MergeOutcome:
        """See `LocalTrainers.merged`."""
        self._trainers.merge(row, local_weight, lambda: received, validate=validate)
        return self._trainers.merged(row)

    def call(self, row: int, method: str, *arguments: Any) -> Any:
        """Call a method of `LocalTrainers` for a row."""
        return getattr(self._trainers, method)(row, *arguments)

    def evaluate(self, models: list[tuple[int, bytes]]) -> list[Score]:
        """See `LocalTrainers.evaluate`."""
        return self._trainers.evaluate([(row, partial(bytes, data)) for row, data in models])


class DistributedTrainers:
    """A replacement for `LocalTrainers` that spreads the nodes evenly over several processes.

    Args:
        scenario: The scenario.
        count: Number of nodes.
        learners: The learners of node 0, which provide the model's size.
        pool: Provides the processes.
    """

    def __init__(
        self, scenario: Scenario, count: int, learners: Learners, pool: ProcessPool
    ) -> None:
        self._batch_models = SENT_BYTES // learners.model_bytes_max
        # By node: its process, and the process's first node.
        self._places: list[tuple[ShardProcess, int]] = []
        pending: list[PendingResult] = []
        for process, nodes in node_ranges(count, pool(TrainerShard, count)):
            self._places += [(process, nodes.start)] * len(nodes)
            pending.append(process.start("begin", scenario, nodes))
        self._samples, self._steps_max = zip(
            *(row for wait in pending for row in wait()), strict=True
        )
        # Queued training jobs: steps, and the model's age.
        self._waiting: dict[int, tuple[int, int]] = {}
        # Jobs that a process is running, each with its position in the result.
        self._training: dict[int, tuple[PendingResult, int]] = {}
        self._merging: dict[int, PendingResult] = {}

    def _start(self, method: str, node: int, *arguments: Any) -> PendingResult:
        """Have a node's process call a method for it."""
        process, first = self._places[node]
        return process.start(method, node - first, *arguments)

    def _start_batched(
        self, method: str, requests: Iterable[tuple[Any, ...]]
    ) -> dict[int, tuple[PendingResult, int]]:
        """Start batched calls, and return each node's pending result with its position in it."""
        result: dict[int, tuple[PendingResult, int]] = {}
        by_shard = defaultdict[tuple[ShardProcess, int], list[tuple[Any, ...]]](list)
        for request in requests:
            by_shard[self._places[request[0]]].append(request)
        for (process, first), shard_requests in by_shard.items():
            for chunk in chunked(shard_requests, self._batch_models):
                pending_result = cache(
                    process.start(method, [(node - first, *rest) for node, *rest in chunk])
                )
                result |= {
                    request[0]: (pending_result, position) for position, request in enumerate(chunk)
                }
        return result

    def samples(self, node: int) -> int:
        return int(self._samples[node])

    def steps_max(self, node: int) -> float:
        return float(self._steps_max[node])

    def model(self, node: int) -> bytes:
        result: bytes = self._start("call", node, "model")()
        return result

    def restore(self, node: int, model: bytes) -> None:
        self._start("call", node, "restore", model)()

    def train(self, node: int, steps: int, age: int) -> None:
        self._waiting[node] = steps, age

    def trained(self, node: int, before: ModelSource) -> tuple[float, bytes]:
        """See `LocalTrainers`. When the first job is due, all queued jobs start, as in `Fleet`."""
        if node in self._waiting:
            self._training |= self._start_batched(
                "train", [(waiting, *requests) for waiting, requests in self._waiting.items()]
            )
            self._waiting.clear()
        pending_result, position = self._training.pop(node)
        loss, model = pending_result()[position]
        return loss, model if math.isfinite(loss) else self._start("roll_back", node, before())()

    def merge(
        self, node: int, local_weight: float, received: ReceivedSource, *, validate: bool = True
    ) -> None:
        """See `LocalTrainers`. The merge starts at once, because its inputs can't change."""
        self._merging[node] = self._start("merge", node, local_weight, received(), validate)

    def merged(self, node: int) -> MergeOutcome:
        result: MergeOutcome = self._merging.pop(node)()
        return result

    def cancel(self, node: int) -> None:
        for jobs in (self._merging, self._waiting, self._training):
            jobs.pop(node, None)

    def whole(self, node: int, model: bytes) -> State:
        result: State = self._start("call", node, "whole", model)()
        return result

    def evaluate(self, models: Sequence[tuple[int, ModelSource]]) -> list[Score]:
        """Evaluate the models in all processes concurrently."""
        result = self._start_batched("evaluate", [(node, data()) for node, data in models])
        return [
            pending_result()[position]
            for pending_result, position in (result[node] for node, _ in models)
        ]


Trainers = LocalTrainers | DistributedTrainers


def can_distribute(scenario: Scenario) -> bool:
    """Return True if the nodes of a run can be divided among processes."""
    if scenario.is_fast:
        return scenario.mode == "sparse" and not scenario.baseline
    return not (scenario.with_ledger or scenario.attack or scenario.baseline)
