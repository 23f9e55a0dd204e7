"""Runs one scenario in virtual time: builds nodes, network and faults from it, and plays it to the
end.

Owns this assembly, and the measurements of a run. Decisions are made elsewhere: exchanges by the
cores, the network's behavior by the rules, faults by the nemesis, and violations by the checks.

A run whose faults end before it does is compared with the same run without faults
(`run_with_control`): its models must end about as close to each other.
"""

from __future__ import annotations

import gc
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

import torch

from p2pnode.errors import ConfigError
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.encoding.tensors import Schema, State
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.merging.aligned import match
from p2pnode.protocols.merging.permutation import chain_of, reordered
from p2pnode.simulations.environment.disk import BlobCache
from p2pnode.simulations.environment.network import SimulatedNetwork
from p2pnode.simulations.environment.rules import PacketRules
from p2pnode.simulations.environment.topology import components, neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.fast import FastSimulation
from p2pnode.simulations.faults.nemesis import Nemesis
from p2pnode.simulations.faults.partitions import partition_order, partition_side
from p2pnode.simulations.faults.schedule import FaultKind, schedule
from p2pnode.simulations.result import Document, Point, Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.checks import CHECK_S, FRAMING_BYTES, Checks
from p2pnode.simulations.swarm.swarm import Environment, SimulatedSwarm
from p2pnode.simulations.training.distributed import Trainers, check_distributable
from p2pnode.simulations.training.learners import SWARM, Learners
from p2pnode.simulations.training.trainers import LocalTrainers

BAN_S = 0.1  # between two counts of the entries that poisoners have published
SPREAD_SHARE = 3  # distances between models are averaged over the last third of the healed phase


def _steps(seen: CoreStatus) -> int:
    """Return the local steps of a node, plus its entries of a ledger."""
    ledger = seen.of(LedgerStatus)
    return seen.steps + (0 if ledger is None else ledger.own_steps)


def in_one_order(schema: Schema, states: Sequence[State]) -> list[State]:
    """Return the models with their hidden units in the order of the first; islands may have ordered
    them differently.
    """
    chain = chain_of(schema)
    return [
        dict(reordered(chain, state, match(schema, chain, states[0], state))) for state in states
    ]


def spread(states: Sequence[State]) -> float:
    """Return the mean distance of models from their mean, as a share of its length."""
    if not states:
        return 0.0
    rows = torch.stack(
        [torch.cat([value.flatten().float() for value in state.values()]) for state in states]
    )
    mean = rows.mean(0)
    return float((rows - mean).norm(dim=1).mean() / mean.norm().clamp_min(1e-12))


SLICES = 200  # parts of a run, between which progress is reported
# New objects until Python looks for cycles among them; more than there ever were.
OBJECTS = 1_000_000

Progress = Callable[[float], None]
Watcher = Callable[["Simulation"], None]  # called with the progress, and may read everything
# Makes the trainers of so many nodes; gets the learners of node 0.
TrainersFactory = Callable[[Scenario, int, Learners], Trainers]


class Simulation:
    """A scenario that is ready to run. Raises ConfigError when it can't be run."""

    def __init__(self, scenario: Scenario, elsewhere: TrainersFactory | None = None) -> None:
        """`elsewhere`: trains the nodes in other processes."""
        self.scenario = scenario
        world = self.world = World(scenario.seed)
        faults = schedule(scenario, world.randomness("nemesis"))
        identities = scenario.nodes + sum(one.kind is FaultKind.JOIN for one in faults)
        self.graph = neighbors(
            scenario.topology, scenario.nodes, scenario.degree, world.seed("topology")
        )
        limits = scenario.core_limits()
        learners = self.learners = Learners(scenario, world, identities if elsewhere is None else 1)
        trainers = (
            LocalTrainers(learners)
            if elsewhere is None
            else elsewhere(scenario, identities, learners)
        )
        self.rules = PacketRules()
        latency_s = (scenario.latency_ms_min / 1000, scenario.latency_ms_max / 1000)
        self.network = SimulatedNetwork(
            world, self.rules, latency_s, scenario.bandwidth_mbit, scenario.dial_timeout_s
        )
        scope = swarm_digest(SWARM) + learners.digest
        self.checks = Checks(
            world,
            limits,
            scope,
            learners.model_bytes_max,
            overlay=self.graph is None or scenario.repair,
        )
        self.environment = Environment(
            scenario, world, self.network, learners, trainers, self.checks, BlobCache(), limits
        )
        swarm = self.swarm = SimulatedSwarm(self.environment, self.graph, identities)
        self.nodes = swarm.nodes
        self._nemesis = Nemesis(self.environment, swarm, faults, self._start_healing)

        self._began = time.perf_counter()
        self.series: list[Point] = []
        self.accuracies: dict[int, float] = {}  # of each node, when it was last measured
        self._settled_s: float | None = None  # from the pause until all ledgers were first equal
        self._spreads: list[float] = []  # one for each sample in the last third of the healed phase
        # When the network was last whole again, or the disaster happened.
        self._healing_since: float | None = None
        # The last sample since then with an isolated node or a split overlay.
        self._last_split: float | None = None

        starts = world.randomness("starts")
        for index in range(scenario.nodes):
            at = starts.uniform(0, scenario.start_s)
            world.at(0.0 if index in scenario.bootstrap_nodes else at, partial(swarm.start, index))
        self._nemesis.plan()
        world.at(swarm.quiet_at, swarm.pause)
        self._every(scenario.evaluate_s, self._evaluate)
        if scenario.ban_entries:
            self._every(BAN_S, swarm.ban_poisoners)
        self._every(CHECK_S, self._sample)

    def run(self, progress: Progress | None = None, watch: Watcher | None = None) -> Result:
        """Run to the end. `progress` is called with the virtual time, `SLICES` times."""
        thresholds = gc.get_threshold()
        # Python's usual collections take a tenth of a run, and nodes make hardly any cycles.
        gc.set_threshold(OBJECTS)
        try:
            for part in range(1, SLICES + 1):
                self.world.run(self.scenario.seconds * part / SLICES)
                if progress is not None:
                    progress(self.world.now)
                if watch is not None:
                    watch(self)
            self._evaluate()
            return self._result()
        finally:
            gc.set_threshold(*thresholds)

    def _every(self, seconds: float, action: Callable[[], None]) -> None:
        def again() -> None:
            action()
            self.world.after(seconds, again)

        self.world.at(0.0, again)

    # --- measurements -----------------------------------------------------------------------------

    def _start_healing(self) -> None:
        """Note that the overlay can recover from now on: a disaster is over, or a partition has
        ended.
        """
        self._healing_since = self.world.now
        self._last_split = None

    def _sample(self) -> None:
        """Sample every node: check its tables, and whether all ledgers are equal."""
        scenario = self.scenario
        swarm = self.swarm
        now = self.world.now
        ledgers = set()
        for node, seen in swarm.living():
            self.checks.check_snapshot(node.index, seen)
            self.checks.table(
                node.index, "links", self.network.links_of(node), self.environment.limits.links_max
            )
            if ledger := seen.of(LedgerStatus):
                ledgers.add(ledger.ledger)
        if now >= swarm.quiet_at and self._settled_s is None and len(ledgers) == 1:
            self._settled_s = now - swarm.quiet_at
        if scenario.heal_s and now > scenario.seconds - scenario.heal_s / SPREAD_SHARE:
            models = [node.model() for node in swarm.alive]
            self._spreads.append(
                spread(
                    in_one_order(self.learners.schema, models) if scenario.islands > 1 else models
                )
            )
        if self._healing_since is not None and self._components() > 1:
            self._last_split = now

    def _evaluate(self) -> None:
        """Add a point to the series, unless there is one for this moment."""
        swarm = self.swarm
        now = self.world.now
        living = [node for node in swarm.alive if self.learners.lie_of(node.index) is None]
        if not living or (self.series and self.series[-1].t == now):
            return
        if swarm.ledgers is None:
            scores = self.environment.trainers.test([(node.index, node.shown) for node in living])
        else:
            scores = [
                (score, None)
                for score in self.learners.accuracies([node.model() for node in living])
            ]
        accuracies = [score for score, _ in scores]
        backdoored = [share for _, share in scores if share is not None]
        self.accuracies |= {
            node.index: accuracy for node, accuracy in zip(living, accuracies, strict=True)
        }
        steps = sum(_steps(seen) for _, seen in swarm.living()) / len(swarm.alive)
        mean = sum(accuracies) / len(accuracies)
        trigger = sum(backdoored) / len(backdoored) if backdoored else None
        self.series.append(
            Point(now, self.network.bytes, steps, mean, min(accuracies), max(accuracies), trigger)
        )

    def _result(self) -> Result:
        """Return the result of the run, after the final checks."""
        scenario = self.scenario
        swarm = self.swarm
        world = self.world
        network = self.network
        alone = [
            node.index
            for node, seen in swarm.living()
            if world.now - node.born >= scenario.grace_s and not seen.active_count
        ]
        parts = self._components()
        self._check_final_state(alone, parts)
        faults = Counter[str]()
        gossips = list[GossipStatus]()
        crossed = 0.0  # entries, once for each link
        for index, node in self.nodes.items():
            seen = node.core.status(world.now)
            faults.update(seen.faults)
            if index not in swarm.byzantine and (gossip := seen.of(GossipStatus)):
                gossips.append(gossip)
            if ledger := seen.of(LedgerStatus):
                crossed += ledger.link_entries / 2  # both ends count it
        models = {
            node.index: node.ledger_jobs.model
            for node in swarm.alive
            if node.ledger_jobs is not None
        }
        ending = None
        if swarm.ledgers is not None:
            ledgers = [ledger for _, seen in swarm.living() if (ledger := seen.of(LedgerStatus))]
            ending = swarm.ledgers.end(models, ledgers, self._settled_s)
            if scenario.quiet_s:
                swarm.ledgers.promise(ending)
            if crossed:
                each, wire = (
                    round((network.bytes + more) / crossed, 3)
                    for more in (0, network.messages * FRAMING_BYTES)
                )
                ending = replace(ending, bytes_per_gradient=each, bytes_per_gradient_wire=wire)
        return Result(
            scenario=scenario,
            trace_hash=world.trace_hash,
            virtual_seconds=world.now,
            wall_seconds=round(time.perf_counter() - self._began, 3),
            nodes=len(swarm.alive),
            parameters=self.learners.parameters,
            events=world.events,
            messages=network.messages,
            bytes=network.bytes,
            lost=network.lost,
            dropped=network.dropped,
            merges=sum(gossip.merges for gossip in gossips),
            merges_refused=sum(gossip.merges_refused for gossip in gossips),
            joined=len(self.nodes) - scenario.nodes,
            left=len(swarm.leaving),
            isolated=alone,
            components=parts,
            rejoined_s=self._rejoined(),
            spread=round(sum(self._spreads) / len(self._spreads), 6) if self._spreads else None,
            injected_faults=dict(sorted(self._nemesis.injected_faults.items())),
            faults=dict(sorted(faults.items())),
            violations=self.checks.sentences,
            series=self.series,
            **self.learners.measure,
            ledger=ending,
            members=self.learners.members(models) if scenario.compare_members else [],
        )

    def _rejoined(self) -> float | None:
        """Return the seconds from the end of the fault until the overlay was connected, with every
        node in it, and stayed so.
        """
        since = self._healing_since
        split = self._last_split
        if since is None or (split is not None and split > self.world.now - CHECK_S):
            return None
        return 0.0 if split is None else split + CHECK_S - since

    def _check_final_state(self, alone: list[int], parts: int) -> None:
        """Check L1, L4 and the target accuracy. The last node of a swarm needs no peer.

        L4: after healing no node holds useless blobs, and honest nodes no longer avoid each other.
        """
        scenario = self.scenario
        violated = self.checks.violated
        honest = {node.peer for node in self.swarm.alive}
        if scenario.must_be_connected and len(honest) > 1:
            for index in alone:
                violated(index, "L1", "ends without an active peer")
            if parts - len(alone) > 1:
                violated(None, "L1", f"the overlay ends in {parts} parts")
        for node, seen in self.swarm.living() if scenario.heal_s else ():
            node.check_leftovers(seen)
            if gray := [
                one
                for one in seen.peers
                if one.peer in honest and one.score >= self.environment.limits.penalty_graylist
            ]:
                violated(node.index, "L4", f"still shuns {len(gray)} honest nodes")
        accuracy = self.series[-1].accuracy_mean if self.series else 0.0
        if scenario.target_accuracy and accuracy < scenario.target_accuracy:
            violated(
                None,
                "promise",
                f"mean accuracy ends at {accuracy:.3f}, below {scenario.target_accuracy}",
            )

    def _components(self) -> int:
        """Return the number of parts in the graph of active links, without parts whose nodes are
        all younger than `grace_s`.
        """
        living = self.swarm.alive
        number = {node.peer: node.index for node in living}
        links = [
            (node.index, number[status.peer])
            for node, seen in self.swarm.living()
            for status in seen.peers
            if status.active and status.peer in number
        ]
        old = [node.index for node in living if self.world.now - node.born >= self.scenario.grace_s]
        return components([*number.values()], links, old)


def run(
    scenario: Scenario,
    progress: Progress | None = None,
    watch: Watcher | None = None,
    elsewhere: TrainersFactory | None = None,
) -> Result:
    """Simulate `scenario`.

    `elsewhere`: as for `Simulation`. Raises ConfigError when it can't be run as written.
    """
    if elsewhere is not None:
        check_distributable(scenario)
    if scenario.fidelity == "fast":
        if watch is not None:
            raise ConfigError("there is no network to watch where fidelity=fast; leave it out.")
        return FastSimulation(scenario).run(progress)
    return Simulation(scenario, elsewhere).run(progress, watch)


# Models may end so many times as far from each other as without faults, plus the distance below.
# Measured over seeds 1-200, half of them with models: 0.76 to 2.42 times as far, 1.12 in the mean
# (seed 164: 3.55), and without faults 0.003 to 0.008 of their length; where a node never
# reconnected: 0.1
SPREAD_TIMES_MAX = 2.0
SPREAD_SLACK = 0.01


def run_with_control(
    scenario: Scenario,
    progress: Progress | None = None,
    watch: Watcher | None = None,
    elsewhere: TrainersFactory | None = None,
) -> Result:
    """Run a scenario.

    If it has time to heal, also check L3: models end about as close as in a run without faults.
    """
    result = run(scenario, progress, watch, elsewhere)
    if not scenario.heal_s or scenario.mode != "models":
        return result
    control = run(scenario.control, elsewhere=elsewhere)
    assert result.spread is not None, "who heals is measured"
    assert control.spread is not None, "as its control"
    bound = control.spread * SPREAD_TIMES_MAX + SPREAD_SLACK
    if result.spread > bound:
        text = (
            f"L3 at {scenario.seconds:.3f} s: models end {result.spread:.3f} apart, without "
            f"faults {control.spread:.3f}"
        )
        result = replace(result, violations=[*result.violations, text])
    return replace(result, spread_control=control.spread)


# --- recording ------------------------------------------------------------------------------------
# Takes pictures of a run while it goes on, for the dashboard: nodes, links, and how well each node
# has learned.
#
# Owns the content of the pictures, in the shape that `p2pnode.monitoring.dashboard.daemons` gives
# them; their destination is an argument. Must never change the simulation: a run has the same trace
# with and without pictures.


BITS = 8  # hex digits of a digest: enough to tell two apart
MERGES_MAX = 200  # shown of the time between two pictures


def about(scenario: Scenario) -> Document:
    """Return the facts of a run that are known before it begins: its name, its length, and the
    times of its faults.
    """
    return {
        "kind": "simulation",
        "title": scenario.name,
        "task": scenario.task,
        "seconds": scenario.seconds,
        "incidents": [
            {"text": text, "begins": begins, "ends": ends}
            for text, begins, ends in _incidents(scenario)
        ],
    }


def _incidents(scenario: Scenario) -> Iterator[tuple[str, float, float | None]]:
    if scenario.partition_for_s:
        yield "partition", scenario.partition_s, scenario.partition_s + scenario.partition_for_s
    if scenario.islands > 1:
        yield "islands", 0.0, scenario.islands_until_s or scenario.seconds
    if scenario.loss_fraction:
        yield "disaster", scenario.disaster_s, None
    if scenario.flash_crowd:
        yield "crowd joins", scenario.flash_s, None


def picture(simulation: Simulation) -> Document:
    """Return the swarm at this moment. Unknown figures are left out."""
    nodes = simulation.nodes
    now = simulation.world.now
    sides = _sides(simulation)
    seen = {index: node.core.status(now) for index, node in sorted(nodes.items()) if node.alive}
    number = {nodes[index].peer: index for index in seen}
    split = any(
        ends is not None and begins <= now < ends
        for _, begins, ends in _incidents(simulation.scenario)
    )
    peers = [
        (index, number[peer.peer], peer)
        for index, one in seen.items()
        for peer in one.peers
        if peer.peer in number
    ]
    links = sorted(
        {(min(index, other), max(index, other)) for index, other, peer in peers if peer.active}
    )
    slice_s = simulation.scenario.seconds / SLICES
    merges = [  # since the last picture, as pairs of receiver and author
        [str(index), str(other)]
        for index, other, peer in peers
        if peer.last_merged_s is not None and peer.last_merged_s < slice_s
    ]
    # Both ends may still see it as up.
    cut = {link for link in links if split and sides.get(link[0]) != sides.get(link[1])}
    return {
        "time": round(now, 3),
        "tested": simulation.series[-1].t if simulation.series else 0.0,
        "bytes": simulation.network.bytes,
        "nodes": [
            _node(simulation, index, seen.get(index), sides.get(index)) for index in sorted(nodes)
        ],
        "links": [
            {"ends": [str(one) for one in link], **({"cut": True} if link in cut else {})}
            for link in links
        ],
        "merges": merges[:MERGES_MAX],
        "split": split or None,
        "findings": [
            {"severity": "error", "message": text, "remedy": ""}
            for text in simulation.checks.sentences
        ],
    }


def _sides(simulation: Simulation) -> dict[int, int]:
    """Return the part that each node belongs to, if this run has a partition or islands."""
    scenario = simulation.scenario
    identities = simulation.swarm.identities
    if scenario.islands > 1:
        return {index: scenario.island(index) for index in range(identities)}
    if not scenario.partition_for_s:
        return {}
    part = partition_side(scenario.partition_shape, partition_order(simulation.world, identities))
    return {index: int(index in part) for index in range(identities)}


def _node(
    simulation: Simulation, index: int, seen: CoreStatus | None, side: int | None
) -> Document:
    ledger = None if seen is None else seen.of(LedgerStatus)
    accuracy = simulation.accuracies.get(index)
    metric = simulation.learners.metric
    shown = {
        "id": str(index),
        "name": f"n{index}",
        "value": None if accuracy is None else round(accuracy, 4),
        "metric": metric.name,
        "share": None if metric.percent else False,
        "side": side,
        "attacker": index in simulation.swarm.byzantine or None,
        "down": "away" if seen is None else None,
        "age": seen.age or None if seen else None,
        "steps": _steps(seen) if seen else None,
        "ledger": ledger.ledger[:BITS] if ledger else None,
        "bits": ledger.state_digest[:BITS] if ledger else None,
        "ledger_entries": ledger.entries if ledger else None,
    }
    return {key: value for key, value in shown.items() if value is not None}
