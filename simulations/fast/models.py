"""Simulate `models` mode without cores or a network.

Rounds, weights and merges follow the protocol, but nodes never dial, encode, sign or fail. So a
fast run shows only how well a swarm learns, and a scenario with faults is rejected. It ends at the
same accuracy as a faithful run, and was 0.02 ahead halfway (tests/simulations/test_fast.py: 16
nodes, mean of three seeds).

Nodes whose rounds start or end within `BATCH_WINDOW` of each other are merged and trained as one
batch.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from hashlib import sha256
from itertools import pairwise

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.gossip.rounds import round_steps
from p2pnode.protocols.gossip.weights import ClaimedAges, merge_weights
from p2pnode.protocols.merging.momentum import LOCAL_PROGRESS_WEIGHT, effective_momentum
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.simulations.environment.topology import neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import NodePoint, Point, Result, find_failures, pack_weights
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.swarm import make_pace
from p2pnode.simulations.training.batched_merges import MergePlan, averaged_tensors, merge_together
from p2pnode.simulations.training.fleet import Fleet, by_row, select_rows
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.state import cloned

BATCH_WINDOW = 0.25  # Fraction of a round.
# Frame sizes: a signed offer, and a request for a model plus the header of its chunk.
OFFER_BYTES = 180
REQUEST_BYTES = 90


def batched_fleet(learners: Learners) -> Fleet:
    """Return the fleet, or raise `ConfigError` if its models cannot be trained as a batch."""
    if not isinstance(learners.fleet, Fleet):
        raise ConfigError(
            "fidelity=fast needs models that can be trained as a batch; set fidelity=faithful for "
            "this task.",
            code=ErrorCode.TASK_UNFIT_FOR_SCENARIO,
            subject="fidelity",
        )
    return learners.fleet


class _NodeState:
    """The state of a node, apart from its model.

    Attributes:
        ready: For each author, the latest version that is waiting to be merged.
        merged: For each author, the latest version that was merged.
        old: Authors whose waiting versions arrived before the last merge.
        due: When the node's local steps finish or, if it is idle, when its next round starts.
        asked_by: Nodes that have requested this node's next model.
        has_merged: Whether it has merged in this round, and whether it did in the previous one.
    """

    def __init__(self) -> None:
        self.age = 0
        self.steps = 0
        self.learned = 0  # Steps since the last merge.
        self.version = 0
        self.ages = ClaimedAges()
        self.ready: dict[int, int] = {}
        self.merged: dict[int, int] = {}
        self.old: set[int] = set()
        self.asked_by: list[int] = []
        self.has_merged = (False, False)
        self.pending_steps = 0  # In the current round; 0 while the node is idle.
        self.next_round = 0.0
        self.due = 0.0


class FastSimulation:
    """A run without a network.

    Raises:
        ConfigError: The models can't be batched.
    """

    def __init__(self, scenario: Scenario) -> None:
        self._began = time.perf_counter()
        self._scenario = scenario
        self._limits = scenario.core_limits()
        self._world = World(scenario.seed)
        self._random = self._world.randomness("fast")
        self._round_s = max(scenario.cycle_s, scenario.local_steps * scenario.step_s)
        self.learners = Learners(scenario, self._world, scenario.nodes)
        fleet = batched_fleet(self.learners)
        self._fleet = fleet
        graph = neighbors(
            scenario.topology, scenario.nodes, scenario.degree, self._world.seed("topology")
        )
        self._nodes = [_NodeState() for _ in range(scenario.nodes)]
        self._names = [PeerId(sha256(b"%d" % index).digest()) for index in range(scenario.nodes)]
        self._speeds = [
            1 + scenario.speed_spread * self._random.uniform(-1, 1) for _ in self._nodes
        ]
        self._offered = cloned(fleet.state)  # Each node's model after its last local steps.
        self._last_merged = cloned(fleet.state)
        self._last = {
            spec.name: fleet.state[spec.name].clone()
            for spec in averaged_tensors(self.learners)
            if scenario.merge_momentum
        }
        self._neighbors = graph or []
        self._neighbors_until = math.inf if graph else 0.0
        self._trace = sha256()
        self._series: list[Point] = []
        self._merges = 0
        self._refused = 0
        self._models = 0
        self._offers = 0
        self._rounds = 0

    def run(self, progress: Callable[[float], None] | None = None) -> Result:
        """Run to the end."""
        scenario = self._scenario
        evaluated_at = 0.0
        for node in self._nodes:
            node.due = self._random.uniform(0, scenario.start_s)
        self._reshuffle(0.0)
        self._evaluate(0.0)
        while (now := min(node.due for node in self._nodes)) < scenario.seconds:
            if now >= evaluated_at + scenario.evaluate_s:
                evaluated_at = now
                self._evaluate(now)
            self._reshuffle(now)
            until = now + BATCH_WINDOW * self._round_s
            self._begin_rounds(
                [
                    index
                    for index, node in enumerate(self._nodes)
                    if not node.pending_steps and node.due < until
                ]
            )
            done = [
                index
                for index, node in enumerate(self._nodes)
                if node.pending_steps and node.due < until
            ]
            self._train(done, min(evaluated_at + scenario.evaluate_s, scenario.seconds))
            if progress is not None:
                progress(now)
        self._evaluate(scenario.seconds)
        return self._result()

    def _begin_rounds(self, rows: Sequence[int]) -> None:
        """Start a round on these nodes by merging the models that they have received."""
        scenario = self._scenario
        cycle_s = max(self._scenario.cycle_s, self._limits.round_s_min)
        merges = [plan for plan in map(self._choose, rows) if plan is not None]
        self._merge(merges)
        merging = {plan.row for plan in merges}
        for row in rows:
            node = self._nodes[row]
            step_s = scenario.step_s * self._speeds[row]
            node.pending_steps = round_steps(
                scenario.local_steps, node.age, round(cycle_s / step_s) if node.steps else 0
            )
            node.next_round = node.due + cycle_s * (1 if node.steps else self._random.random())
            node.due += scenario.merge_s if row in merging else 0.0
            node.due += make_pace(step_s, self._random)(node.pending_steps)

    def _train(self, rows: Sequence[int], evaluate_at: float) -> None:
        """Finish the local steps of these nodes, and exchange their models with their partners.

        `evaluate_at` is the time of the next evaluation, which needs each model as last merged.
        """
        fleet = self._fleet
        shown = [
            row
            for row in rows
            if self._nodes[row].next_round + BATCH_WINDOW * self._round_s > evaluate_at
        ]
        for name, value in fleet.state.items():
            self._last_merged[name][shown] = value[shown]
        self._apply_momentum(rows)
        for row in rows:
            node = self._nodes[row]
            fleet.enqueue(row, node.pending_steps, node.age)
            node.steps += node.pending_steps
            node.learned += node.pending_steps
            node.age += node.pending_steps
        for row in rows:
            self.learners.trained(row, partial(select_rows, self._offered, row))
        for name, value in fleet.state.items():
            self._offered[name][rows] = value[rows]
        self._rounds += len(rows)
        for row in rows:
            node = self._nodes[row]
            node.version = node.version + 1
            node.pending_steps = 0
            node.due = max(node.next_round, node.due)
            known = self._neighbors[row]
            partners = self._random.sample(known, min(len(known), self._scenario.fan_out))
            for other in {*partners, *node.asked_by}:
                self._offer(row, other)
            node.asked_by.clear()
            for other in partners:
                self._nodes[other].asked_by.append(row)

    def _apply_momentum(self, rows: Sequence[int]) -> None:
        """Batched `merging.momentum`, for the nodes that merged in two consecutive rounds."""
        onward = [row for row in rows if all(self._nodes[row].has_merged)]
        momenta = [
            effective_momentum(self._scenario.merge_momentum, self._nodes[row].pending_steps)
            for row in onward
        ]
        for name, last in self._last.items():
            state = self._fleet.state[name]
            merged = state[rows]
            before = last[onward]
            direction = (
                state[onward]
                - before
                + LOCAL_PROGRESS_WEIGHT * (self._offered[name][onward] - before)
            )
            state[onward] += by_row(direction.new_tensor(momenta), direction) * direction
            last[rows] = merged
        for row in rows:
            self._nodes[row].has_merged = (False, self._nodes[row].has_merged[0])

    def _choose(self, row: int) -> MergePlan | None:
        """Choose the models that a node merges now. Return None if it has received none."""
        node = self._nodes[row]
        authors = self._random.sample(list(node.ready), len(node.ready))
        chosen = sorted(authors, key=node.old.__contains__)[: self._scenario.merge_inputs_max]
        self._models += len(chosen)
        for author in chosen:
            node.merged[author] = node.ready.pop(author)
        node.old = set(node.ready)
        if not chosen:
            return None
        ages = [self._nodes[author].age for author in chosen]
        local_weight, weights = merge_weights(
            node.age,
            ages,
            node.ages.median(node.age),
            node.steps,
            ratio_max=self._limits.newcomer_ratio_max,
            own_share_min=self._limits.own_share_min,
            self_weight=self._scenario.self_weight or None,
        )
        return MergePlan(row, local_weight, chosen, weights)

    def _merge(self, merges: Sequence[MergePlan]) -> None:
        kept = merge_together(self.learners, self._offered, merges)
        for plan, is_kept in zip(merges, kept, strict=True):
            self._trace.update(np.array([plan.row, *plan.authors, is_kept]).tobytes())
            self._merges += is_kept
            self._refused += not is_kept
            if is_kept:
                node = self._nodes[plan.row]
                ages = [self._nodes[author].age for author in plan.authors]
                node.has_merged = (True, node.has_merged[1])
                node.age = node.ages.merged_age(node.age, ages, node.learned, node.steps)
                node.learned = 0

    def _offer(self, author: int, to: int) -> None:
        """Offer the latest model of `author` to node `to`, for its next merge."""
        version = self._nodes[author].version
        receiver = self._nodes[to]
        self._offers += 1
        if not version or version <= max(
            receiver.merged.get(author, 0), receiver.ready.get(author, 0)
        ):
            return
        receiver.ages.record(self._names[author], self._nodes[author].age)
        receiver.ready[author] = version
        receiver.old.discard(author)

    # --- neighbors --------------------------------------------------------------------------------

    def _reshuffle(self, now: float) -> None:
        """Imitate a rotating overlay with random rings, unless the topology is fixed."""
        if now < self._neighbors_until:
            return
        self._neighbors_until = now + self._limits.swap_s
        count = len(self._nodes)
        known: list[set[int]] = [set() for _ in self._nodes]
        for _ in range(0, self._limits.active_view_max, 2):
            ring = self._random.sample(range(count), count)
            for node, other in pairwise([*ring, ring[0]] if count > 1 else ()):
                known[node].add(other)
                known[other].add(node)
        self._neighbors = [sorted(peers) for peers in known]

    # --- result -----------------------------------------------------------------------------------

    def _models_shown(self) -> Iterator[tuple[int, State]]:
        """Yield each node with its model as it was last merged."""
        for row, node in enumerate(self._nodes):
            models = self._fleet.state if node.pending_steps else self._last_merged
            yield row, select_rows(models, row)

    def _evaluate(self, now: float) -> None:
        sent = self._bytes // len(self._nodes)
        nodes = [
            NodePoint(row, self._nodes[row].steps, sent, score)
            for row, score in enumerate(self.learners.evaluate(self._models_shown()))
        ]
        self._series.append(Point(now, self._bytes, nodes))

    @property
    def _bytes(self) -> int:
        """Bytes that the swarm would have sent."""
        return self._offers * OFFER_BYTES + self._models * (
            self.learners.model_bytes_max + REQUEST_BYTES
        )

    def _result(self) -> Result:
        scenario = self._scenario
        return Result(
            scenario=scenario,
            trace_hash=self._trace.hexdigest(),
            wall_seconds=round(time.perf_counter() - self._began, 3),
            nodes=scenario.nodes,
            events=self._rounds + self._merges + self._refused + self._offers + self._models,
            messages=self._offers + 2 * self._models,
            bytes=self._bytes,
            merges=self._merges,
            merges_refused=self._refused,
            failures=find_failures(scenario, self._series),
            weights=pack_weights(self._models_shown()) if scenario.keep_weights else {},
            series=self._series,
            **self.learners.result_fields,
        )
