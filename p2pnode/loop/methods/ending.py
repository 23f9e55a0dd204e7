"""The end of a training loop: publish what remains, and wait for the final model.

The loop has ended before any of this starts, so peers' updates no longer reach its model. All of it
runs on rank 0, inside `Waiting.on_rank_zero`. Each wait ends at once if the node has stopped.
"""

import time

from p2pnode.ipc.calls import ApplyArrived, FinishUpdates, SaveCheckpoint, SaveProgress
from p2pnode.learning.digest import weights_digest
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.waiting import Waiting
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.notices import notify, printable
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.api.phases import Phase
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.protocols.encoding.streamed import StreamedModel, is_finite, sources_of
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.rounds.planned.status import MemberProgress
from p2pnode.protocols.rounds.status import DepartureStatus
from p2pnode.status.progress import SwarmProgress, contributions, describe_minority
from p2pnode.status.refit import REMEDIES, describe_report
from p2pnode.storage.exports import ServedModel
from p2pnode.storage.runs import Run

DELIVERY_S_MAX = 10.0  # Further time for the last updates to cross a slow link.
STALL_S_MAX = 30.0  # For the next update, which takes seconds if the model is large.


class Ending:
    """Takes one member from its last step to its final weights.

    Attributes:
        weights: The shared weights that the model must load, once `choose` has chosen them.
    """

    def __init__(self, session: LoopSession, node: NodeProcess, waiting: Waiting) -> None:
        self.weights: Model | None = None
        self._session = session
        self._node = node
        self._waiting = waiting
        self._is_published = True  # Unless `publish` fails.
        self._stall_s_max = STALL_S_MAX
        if node.pace.plan:  # Giving up would cost this member the final model.
            self._stall_s_max = max(STALL_S_MAX, node.settings.patience_s)
        self._stalls_at = 0.0

    def publish(self, local: Model, *, will_resume: bool) -> None:
        """Have the node publish the last updates.

        Args:
            local: The loop's final weights. If they are empty, nothing more is published.
            will_resume: True if the other members should wait for this member's next start.
        """
        exchange = self._session.exchange
        is_lacking = not local and self._session.learner.rounds.give_up(self._node.terms)
        try:
            self._wait_for(ApplyArrived())
            if will_resume:  # A preempted script may be killed at any moment.
                self._wait_for(SaveCheckpoint())
            self._node.submit(FinishUpdates(will_resume))
            self._is_published = False
            self._stalls_at = time.monotonic() + self._stall_s_max
            self._waiting.until(self._publish_next)
        finally:
            if not self._session.is_alone:  # Otherwise checkpoints hold the weights.
                exchange.end()
        if not will_resume:  # The script may be killed during a long wait.
            self._wait_for(SaveProgress(has_local_state=self._session.keep_local_state()))
        if not will_resume and (is_lacking or not self._is_published):
            self._warn_of_lost_updates()

    def _warn_of_lost_updates(self) -> None:
        if not self._node.is_running:
            return  # That is an error of its own.
        if self._node.pace.has_missed_end:
            return  # Its steps have not counted anyway.
        notify(
            "warning: the shared model lacks some of your training, because your last updates "
            "could not be published"
        )

    def _publish_next(self) -> bool:
        """Return True once the last update is published, or can't be."""
        if self._session.exchange.publish_after_end():
            self._stalls_at = time.monotonic() + self._stall_s_max
            return False
        if (progress := self._node.read_progress()) is None or progress.ledger is None:
            return time.monotonic() >= self._stalls_at
        self._is_published = _departure(progress).is_published
        is_paused = progress.is_paused and not self._node.pace.plan
        return self._is_published or is_paused or time.monotonic() >= self._stalls_at

    def wait_for_end(self) -> None:
        """Wait until all members of a planned run have finished, and have the same updates."""
        node = self._node
        if node.pace.has_end and self._is_published:
            self._waiting.for_members(lambda: node.pace.phase in (Phase.OVER, Phase.DESERTED))

    def deliver(self) -> None:
        """Wait until the connected peers have this node's last updates, and apply theirs."""
        deadline = time.monotonic() + DELIVERY_S_MAX

        def is_delivered() -> bool:
            progress = self._node.read_progress()
            if progress is None:
                return True  # The node is silent, and has had all of the time for delivery.
            if _departure(progress).is_delivered:
                return True
            if is_late := time.monotonic() >= deadline:
                notify("some peers lack this loop's last updates; they get them at its next start")
            return is_late

        if self._node.pace.phase is not Phase.OVER:
            self._waiting.until(is_delivered)
        self._wait_for(ApplyArrived())

    def explain_missing_refit(self) -> None:
        """Report a kept model, or what has prevented a refit although the data differ."""
        learner = self._session.learner
        has_drift = learner.outer_step.has_drift or learner.outer_step.has_corrected
        if learner.served_model is ServedModel.LAST_COMPLETE:
            notify("ending with a model that has seen all members' data, instead of the latest")
        if not has_drift or learner.refitter.weights is not None:
            return
        if learner.rounds.find_refit_obstacle() is RefitObstacle.NO_INPUTS:
            notify(
                "the last layer was not refit, because p2pnode can't run this script's model",
                "if it is a classifier, call swarm.refit_with(loader, compute_loss) after join()",
            )
        elif (progress := self._node.read_progress()) and progress.ledger and progress.ledger.refit:
            report = progress.ledger.refit.report
            if report is not None and report.outcome in REMEDIES:
                notify(f"the last layer stays {describe_report(report)}", REMEDIES[report.outcome])

    def choose(self, run: Run, local: Model, *, has_loaded: bool, has_waited: bool) -> Outcome:
        """Decide whether the shared weights replace `local`, and save those if so."""
        session = self._session
        members = self._read_members()
        is_final = self._node.pace.phase is Phase.OVER
        if self._is_interrupted(has_waited=has_waited):
            if local:
                notify(f"keeping the local weights, {session.save_local(local)}")
            return Outcome(reason=OutcomeReason.INTERRUPTED)
        if is_final and (warning := describe_minority(contributions(members))):
            notify(f"warning: {printable(warning)}")
        elif is_final and self._node.pace.plan and session.authors - {each.id for each in members}:
            notify("warning: some who trained this model were gone, and may have another model")
        if not local:
            reason = OutcomeReason.LAYERS_CHANGED
        elif has_loaded:
            reason = OutcomeReason.LOADED
            session.save_local(local)
        elif session.is_alone and not (is_final and len(members) > 1):
            reason = OutcomeReason.ALONE
        elif not is_finite(shared := session.shared_weights()):
            reason = OutcomeReason.NOT_FINITE
        else:
            reason = OutcomeReason.SHARED
            self.weights = shared
            saved = session.save_local(local)
            if session.learner.is_on_probation:
                notify(
                    f"warning: the shared model is worse on your data than your weights, {saved}"
                )
        if reason in (OutcomeReason.SHARED, OutcomeReason.LOADED):
            final = self.weights or session.shared_weights()
            if note := session.describe_lack_of_progress(final):
                notify(note)
        return Outcome(
            reason=reason,
            run_id=run.id.hex(),
            run_name=run.name,
            digest=weights_digest(_only(local, of=self.weights or local)),
            members=contributions(members),
            is_final=is_final,
        )

    def _read_members(self) -> tuple[MemberProgress, ...]:
        """A busy node answers late. Without its answer, this member would seem to be alone."""
        deadline = time.monotonic() + STALL_S_MAX
        progress: SwarmProgress | None = None

        def has_answered() -> bool:
            nonlocal progress
            progress = self._node.read_progress()
            return progress is not None or time.monotonic() >= deadline

        self._waiting.until(has_answered)
        return progress.members if progress else ()

    def _is_interrupted(self, *, has_waited: bool) -> bool:
        if not self._node.is_running:
            return True
        if not (has_waited and self._node.pace.has_end):
            return False  # Any shared model will do.
        return self._node.pace.phase is not Phase.OVER

    def _wait_for(self, call: Request[None]) -> None:
        """The node's alerts report a failure."""
        result = self._node.submit(call)
        deadline = time.monotonic() + self._node.save_s_max
        self._waiting.until(lambda: result.done() or time.monotonic() >= deadline)


def _only(names: Model, *, of: Model) -> Model:
    """Leave out the pooled averages."""
    sources = sources_of(of)
    return StreamedModel({name: sources[name] for name in sources if name in names})


def _departure(progress: SwarmProgress) -> DepartureStatus:
    departure = progress.ledger.departure if progress.ledger else None
    return departure or DepartureStatus(is_published=True, is_delivered=True)
