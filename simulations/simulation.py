"""Assemble the nodes, network and faults of a scenario, run it in virtual time, and measure it.

The decisions are made elsewhere: exchanges by the cores, packet loss by the rules, faults by the
nemesis, and violations by the checks.
"""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.simulations.baselines import run_baseline
from p2pnode.simulations.environment.blobs import BlobCache
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.rules import PacketRules
from p2pnode.simulations.environment.topology import components, neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.fast.models import FastSimulation
from p2pnode.simulations.fast.sparse import run_sparse
from p2pnode.simulations.faults.nemesis import Nemesis
from p2pnode.simulations.faults.plan import FaultPlan
from p2pnode.simulations.faults.schedule import FaultKind, schedule
from p2pnode.simulations.result import NodePoint, Point, Result, pack_weights, target_violations
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.spread import align_to_first, spread
from p2pnode.simulations.swarm.checks import CHECK_S, Checks
from p2pnode.simulations.swarm.ledger_checks import FRAMING_BYTES, LedgerResult
from p2pnode.simulations.swarm.node import Environment
from p2pnode.simulations.swarm.swarm import SimulatedSwarm, start_times
from p2pnode.simulations.training.distributed import (
    DistributedTrainers,
    ProcessPool,
    can_distribute,
    in_this_process,
)
from p2pnode.simulations.training.learners import SWARM, Learners
from p2pnode.simulations.training.trainers import LocalTrainers
from p2pnode.simulations.violations import InvariantViolation, ViolationKind
from p2pnode.user_code.loading import load_function

BAN_CHECK_INTERVAL_S = 0.1
SPREAD_SHARE = 3  # The spread is averaged over the last third of the healed phase.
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

    def __init__(self, scenario: Scenario, pool: ProcessPool | None = None) -> None:
        self.scenario = scenario
        world = self.world = World(scenario.seed)
        faults = schedule(scenario, world.randomness("nemesis"))
        identities = scenario.nodes + sum(fault.kind is FaultKind.JOIN for fault in faults)
        self.graph = neighbors(
            scenario.topology, scenario.nodes, scenario.degree, world.seed("topology")
        )
        limits = scenario.core_limits()
        if self.graph is not None and not scenario.repair and "links_max" not in scenario.limits:
            needed = max(map(len, self.graph)) + limits.dials_max  # For the largest hub.
            limits = replace(limits, links_max=max(limits.links_max, needed))
        learners = self.learners = Learners(scenario, world, identities if pool is None else 1)
        trainers = (
            LocalTrainers(learners)
            if pool is None
            else DistributedTrainers(scenario, identities, learners, pool)
        )
        self.rules = PacketRules()
        latency_s = (scenario.latency_ms_min / 1000, scenario.latency_ms_max / 1000)
        self.network = SimulatedNetwork(world, self.rules, latency_s, scenario.bandwidth_mbit)
        scope = swarm_digest(SWARM) + learners.digest
        self.checks = Checks(
            world,
            limits,
            scope,
            learners.model_bytes_max,
            overlay=self.graph is None or scenario.repair,
        )
        self.environment = Environment(
            scenario=scenario,
            world=world,
            network=self.network,
            learners=learners,
            trainers=trainers,
            checks=self.checks,
            blob_cache=BlobCache(),
            limits=limits,
        )
        swarm = self.swarm = SimulatedSwarm(self.environment, self.graph, identities)
        self.nodes = swarm.nodes
        self._nemesis = Nemesis(self.environment, swarm, faults, self._start_healing)

        self._began = time.perf_counter()
        self.series: list[Point] = []
        self.accuracies: dict[int, float] = {}  # Each node's latest test metric.
        self._settled_s: float | None = None  # From the pause until all ledgers were equal.
        self._spreads: list[float] = []  # Samples from the last third of the healed phase.
        # When the last partition ended, or the disaster happened.
        self._healing_since: float | None = None
        # The last sample since then with an isolated node or a split overlay.
        self._last_split: float | None = None

        for index, at in enumerate(start_times(scenario)):
            world.at(at, partial(swarm.start, index))
        self._nemesis.plan()
        if scenario.faults:
            load_function("faults", scenario.faults)(FaultPlan(self.environment, swarm))
        world.at(swarm.quiet_at, swarm.pause)
        self._every(scenario.evaluate_s, self._evaluate)
        if scenario.ban_entries:
            self._every(BAN_CHECK_INTERVAL_S, swarm.ban_poisoners)
        self._every(CHECK_S, self._sample)

    def run(self, progress: Progress | None = None, watch: Watcher | None = None) -> Result:
        """Run to the end. `progress` and `watch` are each called `SLICES` times."""
        thresholds = gc.get_threshold()
        # Default garbage collection takes a tenth of a run, and nodes create hardly any cycles.
        gc.set_threshold(GC_THRESHOLD)
        try:
            for step in range(1, SLICES + 1):
                self.world.run(self.scenario.seconds * step / SLICES)
                if progress is not None:
                    progress(self.world.now)
                if watch is not None:
                    watch(self)
            self._evaluate()
            return self._result()
        finally:
            gc.set_threshold(*thresholds)

    def _every(self, seconds: float, action: Callable[[], None]) -> None:
        def repeat() -> None:
            action()
            self.world.after(seconds, repeat)

        self.world.at(0.0, repeat)

    # --- measurements -----------------------------------------------------------------------------

    def _start_healing(self) -> None:
        """Record that the overlay can start to recover from a disaster or a partition."""
        self._healing_since = self.world.now
        self._last_split = None

    def _sample(self) -> None:
        """Sample every node: check its tables, and whether all ledgers are equal."""
        scenario = self.scenario
        swarm = self.swarm
        now = self.world.now
        ledgers = set()
        for node, status in swarm.statuses():
            self.checks.check_status(node.index, status)
            self.checks.check_table(
                node.index, "links", self.network.links_of(node), self.environment.limits.links_max
            )
            if ledger := status.of(LedgerStatus):
                ledgers.add(ledger.ledger)
            if swarm.observers is not None:
                swarm.observers.publishing.sample(node.index, status, now, is_frozen=node.is_frozen)
        if now >= swarm.quiet_at and self._settled_s is None and len(ledgers) == 1:
            self._settled_s = now - swarm.quiet_at
        if scenario.heal_s and now > scenario.seconds - scenario.heal_s / SPREAD_SHARE:
            models = [node.model() for node in swarm.alive]
            self._spreads.append(
                spread(
                    align_to_first(self.learners.schema, models) if scenario.islands > 1 else models
                )
            )
        if self._healing_since is not None and self._components() > 1:
            self._last_split = now

    def _evaluate(self) -> None:
        """Add a point to the series, unless there is one for this moment."""
        swarm = self.swarm
        now = self.world.now
        honest = [
            node for node in swarm.alive if self.learners.malicious_update(node.index) is None
        ]
        if not honest or (self.series and self.series[-1].t == now):
            return
        if swarm.observers is None:
            scores = self.environment.trainers.evaluate(
                [(node.index, node.model_bytes) for node in honest]
            )
        else:
            scores = self.learners.evaluate((node.index, node.model()) for node in honest)
        sent = self.network.bytes_by_sender
        points = [
            NodePoint(node.index, swarm.steps(node), sent[node.index], score)
            for node, score in zip(honest, scores, strict=True)
        ]
        self.accuracies |= {point.node: point.score.metric for point in points}
        self.series.append(Point(now, self.network.bytes, points))

    def _result(self) -> Result:
        """Return the result of the run, after the final checks."""
        scenario = self.scenario
        swarm = self.swarm
        world = self.world
        network = self.network
        isolated = [
            node.index
            for node, status in swarm.statuses()
            if world.now - node.started_at >= scenario.grace_s and not status.active_count
        ]
        num_components = self._components()
        self._check_final_state(isolated, num_components)
        faults = Counter[str]()
        gossips = list[GossipStatus]()
        for index, node in self.nodes.items():
            status = node.core.status(world.now)
            faults.update(status.faults)
            if index not in swarm.byzantine and (gossip := status.of(GossipStatus)):
                gossips.append(gossip)
        models = {
            node.index: node.ledger_jobs.model
            for node in swarm.alive
            if node.ledger_jobs is not None
        }
        final_models = ((node.index, node.model()) for node in swarm.alive)
        ledger_result = self._ledger_result()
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
            components=num_components,
            rejoined_s=self._rejoin_time(),
            spread=round(sum(self._spreads) / len(self._spreads), 6) if self._spreads else None,
            injected_faults=dict(sorted(self._nemesis.injected_faults.items())),
            faults=dict(sorted(faults.items())),
            violations=[*self.checks.violations, *target_violations(scenario, self.series)],
            violations_omitted=self.checks.violations_omitted,
            series=self.series,
            weights=pack_weights(final_models) if scenario.keep_weights else {},
            **self.learners.result_fields,
            ledger=ledger_result,
            members=self.learners.members(models) if scenario.compare_members else [],
        )

    def _ledger_result(self) -> LedgerResult | None:
        """Run the final ledger checks and summarize the ledgers, if this mode has any."""
        observers = self.swarm.observers
        if observers is None:
            return None
        statuses = {
            node.index: ledger
            for node, status in self.swarm.statuses()
            if (ledger := status.of(LedgerStatus))
        }
        result = observers.ledgers.end(statuses, self._settled_s)
        result = replace(result, silence_s=round(observers.publishing.longest_silence_s, 3))
        if self.scenario.quiet_s:
            observers.ledgers.check_converged(result)

        transmissions = 0.0  # Entries times the links that they crossed.
        for node in self.nodes.values():
            if ledger := node.core.status(self.world.now).of(LedgerStatus):
                transmissions += ledger.link_entries / 2  # Both ends count each entry.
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
        if since is None or (split is not None and split > self.world.now - CHECK_S):
            return None
        return 0.0 if split is None else split + CHECK_S - since

    def _check_final_state(self, isolated: list[int], num_components: int) -> None:
        """Check L1 and L4. The last node of a swarm needs no peer.

        L4: after healing, no node holds unused blobs or still graylists an honest peer.
        """
        scenario = self.scenario
        violated = self.checks.violated
        honest = {node.peer for node in self.swarm.alive}
        if scenario.must_be_connected and len(honest) > 1:
            for index in isolated:
                violated(index, ViolationKind.ISOLATED_NODE, "ends without an active peer")
            if num_components - len(isolated) > 1:
                violated(
                    None,
                    ViolationKind.SPLIT_OVERLAY,
                    f"the overlay ends in {num_components} components",
                )
        if scenario.heal_s:
            threshold = self.environment.limits.penalty_graylist
            for node, status in self.swarm.statuses():
                node.check_leftovers(status)
                graylisted = sum(
                    peer.peer in honest and peer.score >= threshold for peer in status.peers
                )
                if graylisted:
                    violated(
                        node.index,
                        ViolationKind.HONEST_PEER_GRAYLISTED,
                        f"still graylists {graylisted} honest nodes",
                    )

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
        return components([*index_by_peer.values()], links, established)


def run(
    scenario: Scenario,
    progress: Progress | None = None,
    watch: Watcher | None = None,
    pool: ProcessPool | None = None,
) -> Result:
    """Simulate a scenario at its fidelity.

    Args:
        scenario: The scenario.
        progress: Called from time to time with the virtual time.
        watch: Called from time to time with the running simulation.
        pool: See `Simulation`.

    Raises:
        ConfigError: The scenario can't be run.
    """
    assert pool is None or can_distribute(scenario), "the caller checks this"
    if watch is not None and (scenario.is_fast or scenario.baseline):
        raise ConfigError(
            "the dashboard needs a simulated network; set fidelity=faithful.",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="fidelity",
        )
    if scenario.baseline:
        return run_baseline(scenario)
    if scenario.is_fast and scenario.mode == "sparse":
        return run_sparse(scenario, progress or (lambda now: None), pool or in_this_process)
    if scenario.is_fast:
        return FastSimulation(scenario).run(progress)
    return Simulation(scenario, pool).run(progress, watch)


# The spread may be this many times the control run's, plus the slack. Over seeds 1-200, half of
# them in `models` mode, the ratio was 0.76 to 2.42 with a mean of 1.12 (seed 164: 3.55). The spread
# was 0.003 to 0.008 without faults, and 0.1 where a node never reconnected.
SPREAD_RATIO_MAX = 2.0
SPREAD_SLACK = 0.01


def run_with_control(
    scenario: Scenario,
    progress: Progress | None = None,
    watch: Watcher | None = None,
    pool: ProcessPool | None = None,
) -> Result:
    """Like `run`, but also check L2 for model gossip, if the scenario has a healed phase.

    The models must end about as close to each other as in the same run without faults.
    """
    result = run(scenario, progress, watch, pool)
    if result.spread is None or scenario.mode != "models":  # It needs a long enough `heal_s`.
        return result
    control = run(scenario.control, pool=pool)
    assert control.spread is not None, "a control run measures the spread"
    bound = control.spread * SPREAD_RATIO_MAX + SPREAD_SLACK
    if result.spread > bound:
        detail = (
            f"the final spread of the models is {result.spread:.3f}, compared with "
            f"{control.spread:.3f} without faults"
        )
        violation = InvariantViolation(
            kind=ViolationKind.MODELS_DIFFER, time=scenario.seconds, detail=detail
        )
        result = replace(result, violations=[*result.violations, violation])
    return replace(result, spread_control=control.spread)
