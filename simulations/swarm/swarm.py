"""Start, restart and stop the nodes of a run.

The swarm holds each node's key, neighbors and disk across restarts. The nemesis decides when nodes
stop, and a running node is controlled only by its core.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from random import Random

from p2pnode.protocols.api.events import Join, PaceSet, Pause, PauseReason
from p2pnode.protocols.api.model_state import OPEN_ENDED, ModelState, Pace
from p2pnode.protocols.api.phases import EndReason, Phase
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.modes import UserMode
from p2pnode.protocols.records.label_mode import LabelSettings
from p2pnode.protocols.records.presence import PresenceSettings
from p2pnode.protocols.records.running_statistics import RunningStatisticsSettings
from p2pnode.protocols.refit.final_mode import FinalRefitSettings
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import Contact
from p2pnode.simulations.attacks import Attack
from p2pnode.simulations.environment.disk import SimulatedCheckpoint, SimulatedDisk
from p2pnode.simulations.environment.invitations import InvitedMembers
from p2pnode.simulations.environment.network import address_of
from p2pnode.simulations.environment.signatures import SimulatedIdentity
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.attacker import Attacker, Collusion
from p2pnode.simulations.swarm.node import Environment, Handler, SimulatedNode
from p2pnode.simulations.swarm.observer import Observer
from p2pnode.simulations.swarm.tampering import (
    equivocation,
    garbage,
    handle_with_tampering,
    sybil_copies,
)
from p2pnode.simulations.training.learners import SWARM
from p2pnode.simulations.training.zeroth_order import POISONER_SPEEDUP

STEP_JITTER = 0.2  # The relative variation of the duration of a job.
SHUTDOWN_S = 1.0  # From the start of a graceful shutdown until the node stops.


class SimulatedSwarm:
    """The nodes of a run, by number.

    Args:
        environment: The objects that all nodes share.
        graph: Each node's neighbors in a fixed topology, or its initial neighbors with `repair`.
        identities: Number of nodes, including those that join later.
    """

    def __init__(
        self, environment: Environment, graph: list[list[int]] | None, identities: int
    ) -> None:
        scenario = self._scenario = environment.scenario
        self._environment = environment
        self._world = environment.world
        self.graph = graph or []
        self.nodes: dict[int, SimulatedNode] = {}
        self.identities = identities
        num_slow = round(scenario.slow_share * identities)
        self.slow_nodes = frozenset(
            self._world.randomness("gray").sample(range(identities), num_slow)
        )
        by_links = sorted(range(len(self.graph)), key=lambda each: -len(self.graph[each]))
        self.without_data = frozenset(by_links[: round(scenario.without_data * len(by_links))])
        self._schema = environment.learners.digest
        code = environment.learners.code
        self._mode = scenario.mode_settings("" if code is None else code.name)
        self.leaving: set[int] = set()  # Stopped, or about to stop.
        self._incarnations = Counter[int]()
        self._earlier_steps = Counter[int]()  # Of each node's earlier incarnations.
        self._disks = defaultdict[int, SimulatedDisk](SimulatedDisk)
        signatures = environment.signatures
        self.keys = [
            SimulatedIdentity(environment.world.secret("identity", index), signatures)
            for index in range(identities)
        ]
        self._contacts = [
            Contact(key.peer, (address_of(i, key.peer),)) for i, key in enumerate(self.keys)
        ]
        self._members = InvitedMembers(self.keys, environment.limits) if scenario.invited else None
        attackers = range(scenario.honest_nodes, scenario.nodes)
        self.byzantine = frozenset(attackers)
        self.excluded = self.byzantine.union(scenario.poisoning if scenario.names else ())
        self._collusion = (
            Collusion(Attack(scenario.attack), environment, attackers) if scenario.attack else None
        )
        # When nodes stop training, so that their models can converge.
        self.quiet_at = scenario.seconds - scenario.quiet_s if scenario.quiet_s else math.inf
        self._have_all_stopped = False
        self._longest_plan = max(map(environment.trainers.plan, range(identities)))
        self._channels = 0 if code is not None else environment.learners.statistics(0).channels
        self.observer = Observer[SimulatedNode]()

    # --- start ------------------------------------------------------------------------------------

    def start(self, index: int) -> None:
        """Start a node, or restart it from its disk."""
        scenario = self._scenario
        environment = self._environment
        disk = self._disks[index]
        self.leaving.discard(index)
        incarnation = self._incarnations[index] = self._incarnations[index] + 1
        if incarnation > 1:
            self._earlier_steps[index] += self.nodes[index].steps_done
            if not scenario.with_ledger:
                environment.trainers.restart(index, disk.checkpoints[-1].model.data)
        randomness = environment.world.randomness("pace", index)
        factor = 1 + scenario.speed_spread * randomness.uniform(-1, 1)
        if scenario.slowness:
            factor *= scenario.slowness[index % len(scenario.slowness)]
        if index in self.slow_nodes:
            factor *= scenario.slow_factor
        if index in scenario.poisoning and environment.learners.scalars is not None:
            factor /= POISONER_SPEEDUP
        step_pace = make_pace(scenario.step_s * factor, randomness)
        earlier_steps = self._earlier_steps[index]
        node = self.nodes[index] = SimulatedNode(
            index, self.keys[index].peer, environment, step_pace, disk, self.observer, earlier_steps
        )
        if incarnation == 1:
            # The initial weights can always be recreated.
            disk.add_checkpoint(SimulatedCheckpoint(at=environment.world.now, model=node.blob))
        environment.network.attach(node)
        if self._scenario.with_ledger:
            model = environment.learners.ledger_model(index, node.peer, incarnation)
            node.open_ledger(model)
            if scenario.is_planned:  # It resumes its plan.
                model.local.skip_to(earlier_steps)
        core = self._make_core(node, incarnation)
        node.start(core, self._byzantine_handler(node, core))
        if self._have_all_stopped:
            self._stop_training(node)
        if index >= len(self.graph):
            others = [other for other in scenario.bootstrap_nodes if other != index]
            node.handle(Join(tuple(self._contacts[other].addresses[0] for other in others)))
        if scenario.checkpoint_every_s:
            self._world.after(scenario.checkpoint_every_s, node.checkpoint)

    def _make_core(self, node: SimulatedNode, incarnation: int) -> Core:
        """Create a node's core from its latest checkpoint."""
        index = node.index
        environment = self._environment
        world = self._world
        saved = node.disk.checkpoints[-1]
        # Nodes that join later have no neighbors in a fixed topology.
        known = saved.known
        neighbors = None
        if index < len(self.graph):
            neighbors = tuple(self._contacts[other] for other in self.graph[index])
            if self._scenario.repair:
                known = known or neighbors
                neighbors = None
        modes = [self._mode]
        if self._scenario.share_status:
            modes.append(PresenceSettings(f"node {index}"))
        has_records = self._scenario.is_planned and self._scenario.with_ledger
        if has_records or self._scenario.rests:
            modes.append(self._progress_settings(index))
        if self._scenario.refit and not (
            self._scenario.with_ledger or isinstance(self._mode, UserMode)
        ):
            modes.append(FinalRefitSettings(sends=index not in self.without_data))
        if has_records and self._scenario.mode == "sparse":
            modes.append(LabelSettings())
        if node.ledger_jobs is not None and (channels := node.ledger_jobs.model.learner.channels):
            modes.append(RunningStatisticsSettings(channels))
        elif self._channels:
            modes.append(RunningStatisticsSettings(self._channels, has_ledger=False))
        settings = CoreSettings(
            swarm=SWARM,
            schema=self._schema,
            samples=environment.trainers.samples(index),
            limits=environment.limits,
            modes=tuple(modes),
            neighbors=neighbors,
            model_bytes_max=environment.learners.model_bytes_max,
        )
        model = ModelState(
            node.blob.digest,
            node.blob.size,
            age=saved.age,
            steps=self._earlier_steps[index] if has_records else saved.steps,
            sequence=incarnation << 32,
            privacy=environment.learners.privacy(index) if node.ledger_jobs else None,
            pace=self._pace(index),
        )
        core_state = node.disk.saved_state(environment.limits)
        if self._scenario.with_ledger:
            core_state = replace(core_state, ledger=node.disk.saved_ledger())
        name = ("core", index) if incarnation == 1 else ("core", index, incarnation)
        return Core(
            identity=self.keys[index],
            settings=settings,
            model=model,
            randomness=world.randomness(*name),
            now=world.now,
            addresses=self._contacts[index].addresses,
            contacts=known,
            saved=core_state,
            leaf_of=environment.blob_cache.leaf_of,
            roster=None if self._members is None else self._members.roster(node.disk.records),
        )

    def _pace(self, index: int) -> Pace:
        """Without a ledger, the swarm stands in for the progress records, which are costly."""
        if self._scenario.with_ledger or self._scenario.rests:
            return OPEN_ENDED
        plan = self._environment.trainers.plan(index)
        steps_max = 0 if index in self.without_data else plan or math.inf
        pace = Pace(plan=plan, longest_plan=self._longest_plan, steps_max=steps_max)
        if self._have_all_stopped and index not in self.byzantine:  # Attackers go on.
            return replace(pace, end_reason=EndReason.DONE, has_end=True, have_all_stopped=True)
        return pace

    def _progress_settings(self, index: int) -> ProgressSettings:
        scenario = self._scenario
        return ProgressSettings(
            name=f"node {index}",
            plan=self._environment.learners.plan(index),
            patience_s=scenario.patience_s,
            min_members=scenario.min_members or (scenario.nodes if scenario.is_planned else 1),
            has_ledger=scenario.with_ledger,
            keeps_pace=scenario.mode == "sparse",
        )

    def _byzantine_handler(self, node: SimulatedNode, core: Core) -> Handler | None:
        """Return the wrapper around a Byzantine node's core, or None if it needs none."""
        index = node.index
        environment = self._environment
        key = self.keys[node.index]
        scenario = self._scenario
        if index not in self.byzantine and not (index in scenario.poisoning and scenario.names):
            return None
        if self._collusion is not None:
            return Attacker(core, node, key, environment, self._collusion).handle
        scope = environment.scope
        code = environment.learners.code
        if index in scenario.poisoning:
            tamper = sybil_copies(self.fake_identities(index), scope)
        else:
            assert code is not None, "only entries can be tampered with"
            equivocates = index >= scenario.nodes - scenario.equivocators
            randomness = environment.world.randomness("rubbish", index)
            tamper = (
                equivocation(key, scope, code)
                if equivocates
                else garbage(key, scope, code, randomness)
            )
        return partial(handle_with_tampering, core, key.peer, environment.limits, tamper)

    def fake_identities(self, index: int) -> list[Identity]:
        """Return the further identities under which a poisoner publishes."""
        secrets = (self._world.secret("made up", index, n) for n in range(self._scenario.names))
        return [Identity(secret) for secret in secrets]

    # --- stop -------------------------------------------------------------------------------------

    def is_up(self, index: int) -> bool:
        """Return True if node `index` is up and isn't about to leave."""
        return index in self.nodes and self.nodes[index].alive and index not in self.leaving

    def introduce(self, first: int, second: int) -> None:
        """Give two nodes that have come within reach each other's address."""
        for index, met in ((first, second), (second, first)):
            if self.is_up(index):
                self.nodes[index].handle(Join(self._contacts[met].addresses))

    def links(self, index: int) -> int:
        """Return the number of links of a node, in the fixed topology if there is one."""
        if index < len(self.graph):
            return len(self.graph[index])
        return self._environment.network.links_of(self.nodes[index])

    def stop_node(self, index: int, returns_at: float, *, silent: bool) -> None:
        """Stop a node, gracefully unless `silent`, and restart it at `returns_at` (may be inf)."""
        self.leaving.add(index)
        node = self.nodes[index]
        if silent:
            node.stop(silent=True)
        else:
            node.leave()
            self._world.after(SHUTDOWN_S, partial(node.stop, silent=False))
        self._world.at(returns_at, partial(self.start, index))

    def stop_training(self) -> None:
        """End the training on all nodes, as `finish` does."""
        self._have_all_stopped = True
        for _, node in sorted(self.nodes.items()):
            self._stop_training(node)

    def _stop_training(self, node: SimulatedNode) -> None:
        if self._scenario.with_ledger or self._scenario.rests:
            node.handle(Pause(True, PauseReason.WAITING))
        else:
            node.handle(PaceSet(self._pace(node.index)))

    def follow_plans(self) -> None:
        """Without a ledger, end the training once all nodes that are up have taken their steps."""
        plan = self._environment.trainers.plan
        is_done = all(
            status.has_finished or status.steps >= plan(node.index)
            for node, status in self.statuses()
        )
        if is_done and len(self.nodes) >= self._scenario.nodes and not self._have_all_stopped:
            self.stop_training()

    # --- inspection -------------------------------------------------------------------------------

    @property
    def alive(self) -> list[SimulatedNode]:
        """Honest nodes that are up and aren't about to leave."""
        others = self.leaving | self.excluded
        return [
            node for index, node in sorted(self.nodes.items()) if node.alive and index not in others
        ]

    @property
    def has_run_ended(self) -> bool:
        """True once all nodes that are up hold the final model of a planned run."""
        scenario = self._scenario
        if not (scenario.is_planned and self.alive):
            return False
        if not scenario.with_ledger:
            agree = self._have_all_stopped and len({node.statistics for node in self.alive}) == 1
            return agree and all(status.may_end for _, status in self.statuses())
        return all(
            (progress := status.of(ProgressStatus)) is not None
            and progress.pace.phase is Phase.OVER
            and (ledger := status.of(LedgerStatus)) is not None
            and not (ledger.pending or ledger.applying)
            for _, status in self.statuses()
        )

    def steps(self, node: SimulatedNode) -> int:
        """Return a node's local steps. In `scalars` mode, each gradient is a step."""
        if not self._scenario.with_ledger:
            steps = node.core.status(self._world.now).steps
        else:
            steps = self._earlier_steps[node.index] + node.steps_done
        return int(min(steps, self._environment.trainers.steps_max(node.index)))

    def statuses(self) -> Iterator[tuple[SimulatedNode, CoreStatus]]:
        """Yield the nodes in `alive` with their status. This is lazy, since each takes 2 kB."""
        return ((node, node.core.status(self._world.now)) for node in self.alive)


def start_times(scenario: Scenario) -> list[float]:
    """Return the time at which each initial node starts."""
    starts = World(scenario.seed).randomness("starts")
    times = [starts.uniform(0, scenario.start_s) for _ in range(scenario.nodes)]
    for index in scenario.bootstrap_nodes:
        times[index] = 0.0
    return times


def make_pace(step_s: float, randomness: Random) -> Callable[[int], float]:
    """Return a function that maps a number of steps to their duration on one machine."""
    return lambda steps: steps * step_s * (1 + STEP_JITTER * randomness.uniform(-1, 1))
