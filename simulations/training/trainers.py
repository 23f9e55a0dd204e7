"""The training processes of simulated nodes, as their drivers see them.

The drivers see models only as bytes, so the models may live in other processes. A job runs as soon
as it starts, and the driver asks for its result when it is due. Every node therefore learns the
same in any number of processes, except that random layers such as dropout draw other numbers.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any

from p2pnode.protocols.api.events import RefitEvent
from p2pnode.protocols.api.jobs import Merge, Merged, PooledStatistics, RefitJob
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.distributed import (
    LocalProcess,
    PendingResult,
    ProcessPool,
    ShardProcess,
    node_ranges,
)
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.score import Score


class TrainerShard:
    """The models of a contiguous range of nodes. Row 0 is the first of them."""

    def begin(self, scenario: Scenario, nodes: range) -> None:
        """Load the nodes. Raises ConfigError."""
        self.adopt(Learners(scenario, World(scenario.seed), len(nodes), nodes.start), len(nodes))

    def adopt(self, learners: Learners, rows: int) -> None:
        """Take over nodes that are loaded already."""
        self._learners = learners
        exchanges_models = learners.code is None
        self._models = [learners.gossip_model(row) for row in range(rows) if exchanges_models]

    def call_learners(self, row: int, method: str, *arguments: Any) -> Any:
        """Call a method of `Learners` for a row."""
        return getattr(self._learners, method)(row, *arguments)

    def call_model(self, row: int, method: str, *arguments: Any) -> Any:
        """Call a method of a row's `GossipModel`."""
        return getattr(self._models[row], method)(*arguments)

    def whole(self, row: int, blob: bytes) -> State:
        """Return an encoded model with all tensors, as the row's node would serve it."""
        return self._learners.whole(row, blob) | self._models[row].served_changes()

    def evaluate(self, row: int, blob: bytes) -> Score:
        """Score an encoded model on the test data."""
        return self._learners.evaluate(row, self.whole(row, blob))


class Trainers:
    """Forwards each call to the `Learners` or the `GossipModel` of a node, in its process.

    Args:
        scenario: The scenario.
        count: Number of nodes.
        learners: Hold all nodes if there is no `pool`.
        pool: Provides the processes, among which the nodes are divided evenly.
    """

    def __init__(
        self, scenario: Scenario, count: int, learners: Learners, pool: ProcessPool | None = None
    ) -> None:
        if pool is None:
            shard = TrainerShard()
            shard.adopt(learners, count)
            processes: Sequence[ShardProcess] = [LocalProcess(shard)]
        else:
            processes = pool(TrainerShard, count)
            loading = [
                process.start("begin", scenario, nodes)
                for process, nodes in node_ranges(count, processes)
            ]
            for wait in loading:
                wait()
        # By node: its process, and its row there.
        self._places = [
            (process, row)
            for process, nodes in node_ranges(count, processes)
            for row in range(len(nodes))
        ]

    def _start(self, method: str, node: int, *arguments: Any) -> PendingResult:
        process, row = self._places[node]
        return process.start(method, row, *arguments)

    def samples(self, node: int) -> int:
        return int(self._start("call_learners", node, "samples")())

    def steps_max(self, node: int) -> float:
        return float(self._start("call_learners", node, "steps_max")())

    def blob(self, node: int) -> bytes:
        return bytes(self._start("call_learners", node, "blob")())

    def whole(self, node: int, blob: bytes) -> State:
        return dict(self._start("whole", node, blob)())

    def plan(self, node: int) -> int:
        return int(self._start("call_learners", node, "plan")())

    def use_statistics(self, node: int, pooled: PooledStatistics) -> None:
        self._start("call_model", node, "use_statistics", pooled)()

    def refit(self, node: int, job: RefitJob) -> Callable[[], RefitEvent]:
        """Start a job of the refit, and return a function that waits for it."""
        return self._start("call_model", node, "refit", job)

    def restart(self, node: int, blob: bytes) -> None:
        self._start("call_model", node, "restart", blob)()

    def train(self, node: int, steps: int, age: int) -> Callable[[], tuple[float, bytes]]:
        """Start local steps, and return a function that waits for them."""
        return self._start("call_model", node, "train", steps, age)

    def merge(
        self, node: int, job: Merge, blobs: Mapping[Digest, bytes]
    ) -> Callable[[], tuple[Merged, bytes]]:
        """Start a merge, and return a function that waits for it."""
        return self._start("call_model", node, "merge", job, blobs)

    def rehearse(
        self, node: int, local: State, received: Sequence[State], colluders: Iterable[int]
    ) -> float:
        """Simulate a victim's merge on an attacker, and return the mean loss of its colluders."""
        merged = self._start("call_model", node, "rehearse", local, received)()
        return fmean(self._start("call_model", other, "loss_of", merged)() for other in colluders)

    def evaluate(self, blobs: Iterable[tuple[int, bytes]]) -> list[Score]:
        """Score a model for each of some nodes, in all processes concurrently."""
        pending = [self._start("evaluate", node, blob) for node, blob in blobs]
        return [wait() for wait in pending]
