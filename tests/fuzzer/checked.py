"""A simulation whose result lists each violated invariant among its `failures`.

This module connects `checks`, `ledger_checks`, `plan_checks` and `publishing_check` to the nodes,
and adds the checks that concern a node's driver or the whole swarm:

* S1: A merged model is finite.
* S4: A node's blobs and links stay within their limits. After healing, it holds no unused blob.
* L1: The run ends with one connected overlay. The last node of a swarm needs no peer.
* L2: With model gossip, the models end about as close to each other as without faults.
* L4: After healing, no node graylists an honest peer.
"""

from dataclasses import replace
from statistics import fmean

from p2pnode.protocols.api.effects import Effect, PaceChanged, WriteChunk
from p2pnode.protocols.api.events import Event, Merged
from p2pnode.protocols.api.jobs import LedgerJob, StepsTaken, TakeSteps
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.membership.peer_scores import PENALTY_GRAYLIST
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.simulations.faults.schedule import ScheduledFault
from p2pnode.simulations.result import FinalLedgers, Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import Progress, Simulation, Watcher
from p2pnode.simulations.swarm.node import SimulatedNode
from p2pnode.simulations.swarm.observer import Observer
from p2pnode.simulations.training.distributed import ProcessPool
from tests.fuzzer.chaos import Chaos, ChaosNemesis, ChaosScenario, schedule_with_chaos
from tests.fuzzer.checks import CHECK_S, Checks
from tests.fuzzer.ledger_checks import LedgerChecks, LedgerResult
from tests.fuzzer.plan_checks import RECOVERY_S, PlanChecks
from tests.fuzzer.publishing_check import PublishingCheck
from tests.fuzzer.spread import align_to_first, spread
from tests.fuzzer.violations import ViolationKind

SPREAD_SHARE = 3  # The spread is averaged over the last third of the healed phase.
# The spread may be this many times the control run's, plus the slack. Over seeds 1-200, half of
# them in `models` mode, the ratio was 0.76 to 2.42 with a mean of 1.12 (seed 164: 3.55). The spread
# was 0.003 to 0.008 without faults, and 0.1 where a node never reconnected.
SPREAD_RATIO_MAX = 2.0
SPREAD_SLACK = 0.01


class CheckedSimulation(Simulation, Observer[SimulatedNode]):
    """A `Simulation` with the invariant checks, and with the faults of a `ChaosScenario`.

    The `ledger` of its result is a `LedgerResult`.
    """

    def __init__(self, scenario: Scenario, pool: ProcessPool | None = None) -> None:
        if isinstance(scenario, ChaosScenario):
            self._nemesis_class = ChaosNemesis
        super().__init__(scenario, pool)
        environment = self.environment
        self.checks = Checks(
            self.world,
            environment.limits,
            environment.scope,
            environment.signatures,
            self.learners.model_bytes_max,
            overlay=self.graph is None or scenario.repair,
        )
        if (code := self.learners.code) is not None:
            self._ledgers = LedgerChecks(self.checks, environment.limits, code, self._byzantine())
            self._publishing = PublishingCheck(self.checks, scenario, code.entry_bytes)
            self.checks.ledgers = self._ledgers
        self._plans = PlanChecks(self.checks, scenario)
        self._merges_at: dict[tuple[int, float], int] = {}  # By node and time of a checkpoint.
        self._settled_s: float | None = None  # From the pause until all ledgers were equal.
        self._spreads: list[float] = []
        self.swarm.observer = self
        self.every(CHECK_S, self._sample)
        if isinstance(scenario, ChaosScenario):
            Chaos(self, scenario).plan()

    def _draw_faults(self) -> list[ScheduledFault]:
        if isinstance(self.scenario, ChaosScenario):
            return schedule_with_chaos(self.scenario, self.world.randomness("nemesis"))
        return super()._draw_faults()

    def _byzantine(self) -> frozenset[PeerId]:
        swarm = self.swarm
        keys = [swarm.keys[index] for index in swarm.excluded]
        return frozenset(key.peer for key in keys)

    @property
    def spread(self) -> float | None:
        """The distance between the models at the end of the healed phase, if there is one."""
        return fmean(self._spreads) if self._spreads else None

    def run(self, progress: Progress | None = None, watch: Watcher | None = None) -> Result:
        """Run to the end, and make the final checks."""
        scenario = self.scenario
        if scenario.is_planned and scenario.heal_s:  # Members may return after the run has ended.
            self.world.run(scenario.seconds - max(0.0, scenario.heal_s - RECOVERY_S))
        result = super().run(progress, watch)
        if scenario.is_planned and scenario.with_ledger:
            self._plans.end(self.swarm.alive, self.world.now)
        self._check_overlay(result)
        if self.scenario.heal_s:
            for node, status in self.swarm.statuses():
                self._check_healed(node, status)
        if result.ledger is not None:
            result = replace(result, ledger=self._check_ledgers(result.ledger))
        return replace(result, failures=[*self.checks.violation_messages, *result.failures])

    def run_with_control(self) -> Result:
        """Like `run`, but also check L2 for model gossip, if the scenario has a healed phase."""
        result = self.run()
        scenario = self.scenario
        if self.spread is None or scenario.mode != "models":
            return result
        control = CheckedSimulation(replace(scenario.without_faults, heal_s=scenario.heal_s))
        control.run()
        assert control.spread is not None, "a control run measures the spread"
        if self.spread <= control.spread * SPREAD_RATIO_MAX + SPREAD_SLACK:
            return result
        detail = (
            f"the final spread of the models is {self.spread:.3f}, compared with "
            f"{control.spread:.3f} without faults"
        )
        self.checks.violated(None, ViolationKind.MODELS_DIFFER, detail)
        return replace(result, failures=[*result.failures, self.checks.violation_messages[-1]])

    # --- during the run ---------------------------------------------------------------------------

    def on_start(self, node: SimulatedNode) -> None:
        saved_at = node.disk.checkpoints[-1].at
        self.checks.restarted(node.index, self._merges_at.get((node.index, saved_at), 0))
        if node.ledger_jobs is not None:
            self._ledgers.started(node.index, node.ledger_jobs.model, node.disk.saved_ledger())
            self._publishing.started(node.index, self.world.now)

    def on_checkpoint(self, node: SimulatedNode) -> None:
        self._merges_at[node.index, self.world.now] = self.checks.merged(node.index)

    def on_event(self, node: SimulatedNode, event: Event) -> None:
        if node.honest:
            self.checks.before(node.index, event)
        if isinstance(event, Merged) and event.kept:
            model = self.learners.decode(node.model_bytes())
            if not all(value.isfinite().all() for value in model.values()):
                detail = "keeps a merged model that is not finite"
                self.checks.violated(node.index, ViolationKind.NOT_FINITE, detail)

    def on_effect(self, node: SimulatedNode, effect: Effect) -> None:
        if node.honest:
            self.checks.after(node.index, node.peer, [effect])
        match effect:
            case WriteChunk():
                self._check_blobs(node)
            case PaceChanged(pace) if pace.phase is Phase.OVER and node.honest:
                self._plans.ended(node, self.world.now)
            case TakeSteps():
                self._publishing.round_started(node.index, node.job_s)

    def on_job_done(self, node: SimulatedNode, job: LedgerJob, result: Event) -> None:
        self._ledgers.after_job(node.index, job, result)
        if isinstance(result, StepsTaken):
            self._publishing.round_ended(node.index, result)

    def _check_blobs(self, node: SimulatedNode) -> None:
        limits = self.environment.limits
        partials_max = limits.fetches_max + limits.parked_fetches_max
        self.checks.check_table(node.index, "partial blobs", len(node.partials), partials_max)
        blobs_max = (
            limits.serve_models_max + limits.models_ready_max + self.scenario.merge_inputs_max
        )
        # The current model and the next model are not part of the limit.
        self.checks.check_table(node.index, "blobs", len(node.blobs), blobs_max + 2)

    def _sample(self) -> None:
        """Check the tables of every node, and measure how far the nodes are from agreeing."""
        scenario = self.scenario
        swarm = self.swarm
        now = self.world.now
        links_max = self.environment.limits.links_max
        ledgers = set()
        for node, status in swarm.statuses():
            self.checks.check_status(node.index, status)
            self.checks.check_table(node.index, "links", self.network.links_of(node), links_max)
            if ledger := status.of(LedgerStatus):
                ledgers.add(ledger.ledger)
                self._publishing.sample(node.index, status, now, is_suspended=node.is_suspended)
        if now >= swarm.quiet_at and self._settled_s is None and len(ledgers) == 1:
            self._settled_s = now - swarm.quiet_at
        is_late = now > scenario.seconds - scenario.heal_s / SPREAD_SHARE
        if is_late and not scenario.with_ledger:
            models = [node.model() for node in swarm.alive]
            if scenario.islands > 1:
                models = align_to_first(self.learners.schema, models)
            self._spreads.append(spread(models))

    # --- at the end -------------------------------------------------------------------------------

    def _check_overlay(self, result: Result) -> None:
        if not _must_be_connected(self.scenario) or result.nodes < 2:
            return
        for index in result.isolated:
            self.checks.violated(index, ViolationKind.ISOLATED_NODE, "ends without an active peer")
        if result.components - len(result.isolated) > 1:
            detail = f"the overlay ends in {result.components} components"
            self.checks.violated(None, ViolationKind.SPLIT_OVERLAY, detail)

    def _check_healed(self, node: SimulatedNode, status: CoreStatus) -> None:
        check = self.checks.check_table
        check(node.index, "blobs at the end", len(node.blobs), status.blobs_held + 1)
        fetches = status.fetches + status.parked
        check(node.index, "partial blobs at the end", len(node.partials), fetches)

        honest = {other.peer for other in self.swarm.alive}
        threshold = PENALTY_GRAYLIST
        graylisted = sum(peer.peer in honest and peer.score >= threshold for peer in status.peers)
        if graylisted:
            detail = f"still graylists {graylisted} honest nodes"
            self.checks.violated(node.index, ViolationKind.HONEST_PEER_GRAYLISTED, detail)

    def _check_ledgers(self, summary: FinalLedgers) -> LedgerResult:
        statuses = {
            node.index: ledger
            for node, status in self.swarm.statuses()
            if (ledger := status.of(LedgerStatus))
        }
        result = self._ledgers.end(statuses, self._settled_s)
        if self.scenario.quiet_s:
            self._ledgers.check_converged(result)
        return replace(
            result,
            silence_s=round(self._publishing.longest_silence_s, 3),
            bytes_per_gradient=summary.bytes_per_gradient,
            bytes_per_gradient_wire=summary.bytes_per_gradient_wire,
        )


def _must_be_connected(scenario: Scenario) -> bool:
    """Return True if the run must end with one connected overlay.

    Not if fixed neighbors were lost, islands are never joined, or nodes meet only during contacts.
    A user's own faults may do the same.
    """
    if scenario.contacts or scenario.faults:
        return False
    lost = scenario.loss_fraction and scenario.topology != "overlay" and not scenario.repair
    return not lost and (scenario.islands == 1 or scenario.islands_until_s > 0)
