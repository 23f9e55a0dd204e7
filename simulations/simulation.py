"""Assemble the nodes, network and faults of a scenario, run it in virtual time, and measure it.

The decisions are made elsewhere: exchanges by the cores, packet loss by the rules, and faults by
the nemesis.
"""

import gc
import math
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.simulations.baselines.runner import run_baseline, score_alone
from p2pnode.simulations.environment.blobs import BlobCache
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.rules import PacketRules
from p2pnode.simulations.environment.signatures import Signatures
from p2pnode.simulations.environment.topology import components, neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.faults.nemesis import Nemesis
from p2pnode.simulations.faults.plan import FaultPlan
from p2pnode.simulations.faults.schedule import FaultKind, ScheduledFault, schedule
from p2pnode.simulations.result import (
    FinalLedgers,
    NodePoint,
    Point,
    Result,
    find_failures,
    pack_weights,
)
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.node import Environment
from p2pnode.simulations.swarm.plateaus import CHECK_S, Plateaus
from p2pnode.simulations.swarm.swarm import SimulatedSwarm, start_times
from p2pnode.simulations.training.distributed import ProcessPool, can_distribute
from p2pnode.simulations.training.learners import SWARM, Learners
from p2pnode.simulations.training.trainers import Trainers
from p2pnode.user_code.loading import load_function

OVERLAY_SAMPLE_S = 1.0  # Interval at which a healing overlay's components are counted.
FRAMING_BYTES = 30  # Per frame on a real link: 18 for Noise (length and tag), 12 for Yamux.
PLAN_CHECK_S = 0.5  # About the delay of a progress record.
SLICES = 200  # Progress is reported this many times in a run.
# Allocations between garbage collections. In practice, this disables them.
GC_THRESHOLD = 1_000_000

Progress = Callable[[float], None]
Watcher = Callable[["Simulation"], None]  # Called after each slice. It must not change anything.


class Simulation:
    """A scenario that is ready to run.

    Args:
        scenario: The scenario.
        pool: Provides other processes for the models. By default, all are in this one.

    Raises:
        ConfigError: The scenario can't be run.
    """

    _nemesis_class: type[Nemesis] = Nemesis

    def __init__(self, scenario: Scenario, pool: ProcessPool | None = None) -> None:
        self.scenario = scenario
        world = self.world = World(scenario.seed)
        faults = self._draw_faults()
        identities = scenario.nodes + sum(fault.kind is FaultKind.JOIN for fault in faults)
        self.graph = neighbors(
            scenario.topology, scenario.nodes, scenario.degree, world.seed("topology")
        )
        limits = scenario.core_limits()
        if self.graph is not None and not scenario.repair and "links_max" not in scenario.limits:
            needed = max(map(len, self.graph)) + limits.dials_max  # For the largest hub.
            limits = replace(limits, links_max=max(limits.links_max, needed))
        learners = self.learners = Learners(scenario, world, identities if pool is None else 1)
        trainers = Trainers(scenario, identities, learners, pool)
        self.rules = PacketRules()
        latency_s = (scenario.latency_ms_min / 1000, scenario.latency_ms_max / 1000)
        self.network = SimulatedNetwork(world, self.rules, latency_s, scenario.bandwidth_mbit)
        self.environment = Environment(
            scenario=scenario,
            world=world,
            network=self.network,
            learners=learners,
            trainers=trainers,
            blob_cache=BlobCache(),
            limits=limits,
            signatures=Signatures(),
            scope=swarm_digest(SWARM) + learners.digest,
        )
        swarm = self.swarm = SimulatedSwarm(self.environment, self.graph, identities)
        self.nodes = swarm.nodes
        self.nemesis = self._nemesis_class(self.environment, swarm, faults, self._start_healing)

        self._began = time.perf_counter()
        self.series: list[Point] = []
        self.accuracies: dict[int, float] = {}  # Each node's latest test metric.
        # When the last partition ended, or the disaster happened.
        self._healing_since: float | None = None
        # The last sample since then with an isolated node or a split overlay.
        self._last_split: float | None = None

        for index, at in enumerate(start_times(scenario)):
            world.at(at, partial(swarm.start, index))
        self.nemesis.plan()
        if scenario.faults:
            load_function("faults", scenario.faults)(FaultPlan(self.environment, swarm))
        world.at(swarm.quiet_at, swarm.stop_training)
        if scenario.is_planned and not scenario.with_ledger:
            self.every(PLAN_CHECK_S, swarm.follow_plans)
        if scenario.rests:
            self.every(CHECK_S, Plateaus(self.environment, swarm).check)
        self.every(scenario.evaluate_s, self._evaluate)
        self.every(OVERLAY_SAMPLE_S, self._sample_overlay)

    def _draw_faults(self) -> list[ScheduledFault]:
        return schedule(self.scenario, self.world.randomness("nemesis"))

    def run(self, progress: Progress | None = None, watch: Watcher | None = None) -> Result:
        """Run to the end. `progress` and `watch` are called after each slice of its time."""
        scenario = self.scenario
        slices = SLICES
        if scenario.is_planned and not scenario.with_ledger:  # Finished nodes go on sending.
            slices = math.ceil(scenario.seconds / (scenario.local_steps * scenario.step_s))
        thresholds = gc.get_threshold()
        # Default garbage collection takes a tenth of a run, and nodes create hardly any cycles.
        gc.set_threshold(GC_THRESHOLD)
        try:
            for step in range(1, slices + 1):
                self.world.run(scenario.seconds * step / slices)
                if step == slices or self.swarm.has_run_ended:
                    self._evaluate()  # Before `watch`, which must see the final scores.
                if progress is not None:
                    progress(self.world.now)
                if watch is not None:
                    watch(self)
                if self.swarm.has_run_ended:
                    break
            return self._result()
        finally:
            gc.set_threshold(*thresholds)

    def every(self, seconds: float, action: Callable[[], None]) -> None:
        """Call `action` at the start of the run, and then at this interval."""

        def repeat() -> None:
            action()
            self.world.after(seconds, repeat)

        self.world.at(0.0, repeat)

    # --- measurements -----------------------------------------------------------------------------

    def _start_healing(self) -> None:
        """Record that the overlay can start to recover from a disaster or a partition."""
        self._healing_since = self.world.now
        self._last_split = None

    def _sample_overlay(self) -> None:
        if self._healing_since is not None and self._components() > 1:
            self._last_split = self.world.now

    def _evaluate(self) -> None:
        """Add a point to the series, unless there is one for this moment."""
        swarm = self.swarm
        now = self.world.now
        honest = [
            node for node in swarm.alive if self.learners.malicious_update(node.index) is None
        ]
        if not honest or (self.series and self.series[-1].t == now):
            return
        if not self.scenario.with_ledger:
            scores = self.environment.trainers.evaluate(
                (node.index, node.model_bytes()) for node in honest
            )
        else:
            scores = [self.learners.evaluate(node.index, node.model()) for node in honest]
        sent = self.network.bytes_by_sender
        points = [
            NodePoint(node.index, swarm.steps(node), sent[node.index], score)
            for node, score in zip(honest, scores, strict=True)
        ]
        self.accuracies |= {point.node: point.score.metric for point in points}
        self.series.append(Point(now, self.network.bytes, points))

    def _result(self) -> Result:
        scenario = self.scenario
        swarm = self.swarm
        world = self.world
        network = self.network
        isolated = [
            node.index
            for node, status in swarm.statuses()
            if world.now - node.started_at >= scenario.grace_s and not status.active_count
        ]
        faults = Counter[str]()
        gossips = list[GossipStatus]()
        for index, node in self.nodes.items():
            status = node.core.status(world.now)
            faults.update(status.faults)
            if index not in swarm.byzantine and (gossip := status.of(GossipStatus)):
                gossips.append(gossip)
        final_models = ((node.index, self.learners.exported(node.model())) for node in swarm.alive)
        return Result(
            scenario=scenario,
            trace_hash=world.trace_hash,
            wall_seconds=round(time.perf_counter() - self._began, 3),
            nodes=len(swarm.alive),
            events=world.events,
            messages=network.messages,
            bytes=network.bytes,
            lost=network.lost,
            dropped=network.dropped,
            merges=sum(gossip.merges for gossip in gossips),
            merges_refused=sum(gossip.merges_refused for gossip in gossips),
            joined=len(self.nodes) - scenario.nodes,
            left=len(swarm.leaving),
            isolated=isolated,
            components=self._components(),
            rejoined_s=self._rejoin_time(),
            injected_faults=dict(sorted(self.nemesis.injected_faults.items())),
            faults=dict(sorted(faults.items())),
            failures=find_failures(scenario, self.series, has_run_ended=swarm.has_run_ended),
            series=self.series,
            weights=pack_weights(final_models) if scenario.keep_weights else {},
            **self.learners.result_fields,
            ledger=self._ledger_summary() if scenario.with_ledger else None,
        )

    def _ledger_summary(self) -> FinalLedgers:
        ledgers = [
            ledger for _, status in self.swarm.statuses() if (ledger := status.of(LedgerStatus))
        ]
        sums = {
            node.ledger_jobs.model.learner.model.digest
            for node in self.swarm.alive
            if node.ledger_jobs is not None
        }
        result = FinalLedgers(
            entries=max((ledger.entries for ledger in ledgers), default=0),
            states=len(sums),
            adoptions=sum(ledger.adoptions for ledger in ledgers),
            aggregated=max(
                (ledger.aggregation.members for ledger in ledgers if ledger.aggregation), default=0
            ),
        )

        transmissions = 0  # Entries times the nodes that have received them.
        for node in self.nodes.values():
            if ledger := node.core.status(self.world.now).of(LedgerStatus):
                transmissions += ledger.received_entries
        if not transmissions:
            return result
        wire_bytes = self.network.bytes + self.network.messages * FRAMING_BYTES
        return replace(
            result,
            bytes_per_gradient=round(self.network.bytes / transmissions, 3),
            bytes_per_gradient_wire=round(wire_bytes / transmissions, 3),
        )

    def _rejoin_time(self) -> float | None:
        """Return the time from the end of the fault until the overlay was connected for good."""
        since = self._healing_since
        split = self._last_split
        if since is None or (split is not None and split > self.world.now - OVERLAY_SAMPLE_S):
            return None
        return 0.0 if split is None else split + OVERLAY_SAMPLE_S - since

    def _components(self) -> int:
        """Count the overlay's components, except those whose nodes are all younger than
        `grace_s`.
        """
        living = self.swarm.alive
        index_by_peer = {node.peer: node.index for node in living}
        links = [
            (node.index, index_by_peer[status.peer])
            for node, node_status in self.swarm.statuses()
            for status in node_status.peers
            if status.active and status.peer in index_by_peer
        ]
        established = [
            node.index
            for node in living
            if self.world.now - node.started_at >= self.scenario.grace_s
        ]
        return components(links, established)


def run(
    scenario: Scenario,
    progress: Progress | None = None,
    watch: Watcher | None = None,
    pool: ProcessPool | None = None,
) -> Result:
    """Simulate a scenario.

    Args:
        scenario: The scenario.
        progress: Called from time to time with the virtual time.
        watch: Called from time to time with the running simulation.
        pool: See `Simulation`.

    Raises:
        ConfigError: The scenario can't be run.
    """
    assert pool is None or can_distribute(scenario), "the caller checks this"
    if watch is not None and scenario.baseline:
        raise ConfigError(
            "the dashboard needs a simulated network",
            "remove the baseline",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="baseline",
        )
    if scenario.baseline:
        return run_baseline(scenario)
    result = Simulation(scenario, pool).run(progress, watch)
    if not result.series or not LEARNING_MODES[scenario.base_mode].uses_optimizer:
        return result
    initial, alone = score_alone(scenario, result.series[-1].steps)
    # That node has had all classes, which would be no fair rival for an island.
    return replace(result, initial=initial, alone=None if scenario.disjoint_classes else alone)
