"""Simulate `sparse` mode with the product's learners, but without cores or a network.

Every update reaches all nodes after one fixed delay, and is decoded only once; see
`training.summing`. Nothing is lost or congested.

Nodes cannot affect each other within that delay. So processes that hold different nodes advance
independently by one delay, and then exchange their new updates (conservative synchronization,
Chandy and Misra 1979). The result does not depend on the number of processes.
"""

from __future__ import annotations

import heapq
import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import chain
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np
import torch

from p2pnode.learning.random_state import seed_python_and_numpy
from p2pnode.protocols.api.jobs import TakeSteps
from p2pnode.protocols.rounds.delivery import wire_bytes
from p2pnode.protocols.rounds.participants import MIN_CONTRIBUTION
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.sync_interval import open_round_steps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import NodePoint, Point, Result, find_failures, pack_weights
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.swarm import make_pace, start_times
from p2pnode.simulations.training.distributed import ProcessPool, begin_shards
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.ledger_jobs import APPLY_S
from p2pnode.simulations.training.summing import SharedLedger, SummingLearner


class Update(NamedTuple):
    """A published update, which has `size` bytes on a link."""

    arrives_at: float
    node: int
    entries: EntryRange
    size: int


def broadcast_s(scenario: Scenario) -> float:
    """Return the typical time for an update to cross the overlay, and to be applied."""
    hops = max(1.0, math.log(scenario.nodes, LAPTOP.active_view_max - 1))
    latency_ms = (scenario.latency_ms_min + scenario.latency_ms_max) / 2
    return hops * latency_ms / 1000 + APPLY_S


class _Node:
    """Gives one learner its jobs, as a core would.

    Attributes:
        due: When the current job ends, or when the next may start. Infinite once it has stopped.
    """

    def __init__(
        self,
        scenario: Scenario,
        learners: Learners,
        ledger: SharedLedger,
        *,
        index: int,
        row: int,
        start_at: float,
    ) -> None:
        world = World(scenario.seed)
        self.index = index
        self._scenario = scenario
        self._ledger = ledger
        self._peer = PeerId(world.secret("identity", index))
        self.model = learners.ledger_model(row, self._peer, incarnation=1, receives_sums=True)
        assert isinstance(self.model.learner, SummingLearner), "as requested"
        self._learner = self.model.learner
        self._steps_max = learners.steps_max(row)
        self._random = world.randomness("pace", index)
        factor = 1 + scenario.speed_spread * self._random.uniform(-1, 1)
        self._pace = make_pace(scenario.step_s * factor, self._random)
        self._received = ledger.total
        self._in_flight: deque[EntryRange] = deque()  # Its own updates that `_received` lacks.
        self._sizes: list[int] = []  # Of its own updates.
        self._peers: tuple[PeerId, ...] = ()
        self._job: TakeSteps | None = None
        self._fragments = b""  # They travel together, with the last of their update.
        self._is_in_round = False
        self._next_round_at = 0.0
        self.due = start_at

    def finish_job(self) -> Update | None:
        """Take the steps of the job that is due, and return its update if it has one."""
        job = self._job
        if job is None:
            return None
        self._job = None
        # Dropout and transforms must not depend on which other nodes this process holds.
        seed = self._random.getrandbits(62)
        torch.default_generator.manual_seed(seed)
        seed_python_and_numpy(seed)
        result = self.model.train(job)
        self._is_in_round = result.is_partial
        self._fragments += result.codes
        if not result.codes or result.is_partial:
            return None
        model = self._learner.model
        entries = EntryRange(model.log, model.position - model.code.slices, self._fragments)
        self._fragments = b""
        self._in_flight.append(entries)
        self._sizes.append(sum(model.code.sizes(entries.codes)))
        size = wire_bytes(model.code)
        return Update(self.due + broadcast_s(self._scenario), self.index, entries, size)

    def receive(self) -> bool:
        """Apply the peers' new updates, and return True if there were any."""
        ledger = self._ledger
        known = self._received
        arrivals = ledger.arrivals[known.count :]
        of_peers = [arrival for arrival in arrivals if arrival.author != self._peer]
        for _ in range(len(arrivals) - len(of_peers)):
            known = ledger.plus(known, self._in_flight.popleft())
        self._received = ledger.total
        if of_peers:
            self._learner.apply_sum(ledger.total - known, of_peers)
        return bool(of_peers)

    def start_job(self) -> None:
        """Start the next part of a round, or wait for the next round, or stop."""
        scenario = self._scenario
        now = self.due + APPLY_S * self.receive()
        if now >= scenario.seconds - scenario.quiet_s or self._has_spent_budget:
            self.due = math.inf
            return
        if not self._is_in_round:
            if now < self._next_round_at:
                self.due = self._next_round_at
                return
            self._next_round_at = now + max(scenario.cycle_s, LAPTOP.round_s_min)
        model = self._learner.model
        if len(self._peers) < scenario.nodes - 1:  # Nobody leaves.
            self._peers = self._participants()
        peers = self._peers
        self._job = TakeSteps(
            first=model.counts.get(model.log, 0),
            count=model.code.slices,
            authors=1 + len(peers),
            peers=peers,
            cycle_s=scenario.cycle_s,
            round_steps=open_round_steps(rounds=len(self._sizes), authors=1 + len(peers)),
            links=min(scenario.nodes - 1, LAPTOP.active_view_max),
        )
        self.due = now + self._pace(self._learner.steps_for(self._job))

    def _participants(self) -> tuple[PeerId, ...]:
        """Return the peers whose updates are large enough to count, as `Participants` does."""
        sizes = self._ledger.sizes
        usual = fmean(self._sizes) if self._sizes else max(sizes.values(), default=0)
        size_min = MIN_CONTRIBUTION * usual
        return tuple(
            peer for peer, size in sizes.items() if size >= size_min and peer != self._peer
        )

    @property
    def _has_spent_budget(self) -> bool:
        return self.model.local.steps >= self._steps_max and not self._is_in_round


class SparseShard:
    """A range of a run's nodes, with a copy of all updates. Each process holds one."""

    def begin(self, scenario: Scenario, nodes: range) -> dict[str, Any]:
        """Create the nodes, and return the fields of a `Result` that describe their task."""
        learners = Learners(scenario, World(scenario.seed), len(nodes), nodes.start)
        assert isinstance(learners.code, SparseCode), "the mode is sparse"
        self._learners = learners
        self._ledger = SharedLedger(learners.code, learners.device)
        starts = start_times(scenario)
        self._nodes = [
            _Node(scenario, learners, self._ledger, index=index, row=row, start_at=starts[index])
            for row, index in enumerate(nodes)
        ]
        self._queue = sorted((node.due, row) for row, node in enumerate(self._nodes))  # A heap.
        self._in_flight: deque[Update] = deque()
        return learners.result_fields

    def advance(self, until: float, updates: Sequence[Update]) -> list[Update]:
        """Run all jobs before `until`, given all shards' previous updates. Return the new ones."""
        self._in_flight += updates
        published = []
        while self._queue[0][0] < until:
            now, row = self._queue[0]
            node = self._nodes[row]
            self._deliver(now)
            if (update := node.finish_job()) is not None:
                published.append(update)
            node.start_job()
            heapq.heapreplace(self._queue, (node.due, row))
        self._deliver(until)
        return published

    def evaluate(self, sent: int) -> list[NodePoint]:
        """Evaluate each node's shared model. Each has sent or forwarded `sent` bytes."""
        for node in self._nodes:
            if math.isinf(node.due):
                node.receive()
        evaluate = self._learners.evaluate
        return [
            NodePoint(node.index, node.model.local.steps, sent, evaluate(row, node.model.state()))
            for row, node in enumerate(self._nodes)
        ]

    def weights(self) -> list[tuple[int, bytes]]:
        """Return the items of `Result.weights`."""
        exported = self._learners.exported
        models = ((node.index, exported(node.model.state())) for node in self._nodes)
        return list(pack_weights(models).items())

    def _deliver(self, now: float) -> None:
        while self._in_flight and self._in_flight[0].arrives_at < now:
            self._ledger.append(self._in_flight.popleft().entries)


def run_fast(scenario: Scenario, progress: Callable[[float], None], pool: ProcessPool) -> Result:
    """Run a scenario with its nodes divided among the processes of `pool`."""
    began = time.perf_counter()
    processes = pool(SparseShard, scenario.nodes)
    result_fields, *_ = begin_shards(processes, scenario, scenario.nodes)

    def gather(method: str, *arguments: object) -> list[Any]:
        pending = [process.start(method, *arguments) for process in processes]
        return list(chain.from_iterable(wait() for wait in pending))

    trace = sha256()
    series = []
    updates: list[Update] = []
    published = 0
    sent = 0
    now = 0.0
    for evaluate_at in [*np.arange(0, scenario.seconds, scenario.evaluate_s), scenario.seconds]:
        while now < evaluate_at:
            now = min(float(evaluate_at), now + broadcast_s(scenario))
            updates = sorted(gather("advance", now, updates))
            published += len(updates)
            for update in updates:
                trace.update(update.entries.log + update.entries.codes)
                sent += update.size * (scenario.nodes - 1)
            progress(now)
        series.append(Point(now, sent, gather("evaluate", sent // scenario.nodes)))
    return Result(
        scenario=scenario,
        trace_hash=trace.hexdigest(),
        wall_seconds=round(time.perf_counter() - began, 3),
        nodes=scenario.nodes,
        events=published,
        messages=published * (scenario.nodes - 1),
        bytes=sent,
        failures=find_failures(scenario, series),
        series=series,
        weights=dict(gather("weights")) if scenario.keep_weights else {},
        **result_fields,
    )
