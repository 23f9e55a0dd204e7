"""One member's part in refits: lead, answer, and have the trainer serve the result.

1. At one of the `occasions`, a member has its trainer measure the trained layer, and sends a poll.
2. Each member waits until it has the poll's model, and adds its own sums on the way up the `tree`.
3. The leader's trainer takes a step, and asks for the sums at the new layer.
4. After at most ten exchanges, the leader signs the result, and `results` brings it to all.

A *comparison* is the same with one exchange and no layer. It finds out whether the model that the
members have kept is better than the current one. It takes the place of a refit that is impossible
or not worth its cost.

A member that can't send sums still passes messages on, and uses the result. At the end of a run,
the members agree on the layer together with the ledger. A member that prefers the model that it has
kept then signs that model as a result, so that all get the same.
"""

import math
from dataclasses import replace
from hashlib import sha256

from p2pnode.protocols.api.effects import CheckpointWanted, RefitSettled
from p2pnode.protocols.api.events import AcceptChange, RefitEvent, RefitWanted
from p2pnode.protocols.api.jobs import (
    Drift,
    LabelCheck,
    LayerMeasured,
    LayerSolved,
    LayerUsed,
    MeasureLayer,
    RefitJob,
    SolveLayer,
    StepsTaken,
    UseLayer,
)
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.refit import (
    FittedLayer,
    ModelCut,
    RefitObstacle,
    RefitOutcome,
    RefitReport,
    RefitStatus,
)
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.refit.messages import (
    ID_BYTES,
    MODEL_BYTES,
    WAIT_MS_MAX,
    FitLeft,
    FitPiece,
    FitPoll,
    LogCount,
    RefitMessage,
    ResultNotice,
    ResultWanted,
)
from p2pnode.protocols.refit.occasions import Occasions, Rounds
from p2pnode.protocols.refit.result import Result, ResultBody
from p2pnode.protocols.refit.results import Results
from p2pnode.protocols.refit.serving import Serving
from p2pnode.protocols.refit.subject import Subject
from p2pnode.protocols.refit.sums import Sums
from p2pnode.protocols.refit.tree import Fit, Tree
from p2pnode.protocols.wire.fields import UINT_MAX, malformed
from p2pnode.protocols.wire.identity import PeerId

# For the poll's model to arrive, and for a script to reach its next step.
OWN_WAIT_S = 15.0
RETRY_S_MIN = 0.01  # Between two questions to a script that has not measured yet.
RETRY_FRACTION = 1 / 4  # Of the wait so far.
OUTDATED_COPY_S = 60.0  # After a reunion, a refit may still find it to be the better model.
LEADS_MAX = 2  # For one model, and for one wait of a script.
BEYOND_ROUNDS_MAX = 8  # That a member takes out of its sum to get the poll's model.
# Of the ledger, between two checkpoints for a fitted model. Regular ones do for a mature model.
SAVED_GROWTH = 1.1
_SILENT = (RefitObstacle.OFF, RefitObstacle.DROPS_ROUNDS, RefitObstacle.OTHER_MODEL)
_INCONCLUSIVE = (
    RefitOutcome.LACKS_MEMBERS,
    RefitOutcome.LACKS_CLASSES,
    RefitOutcome.EARLIER_IS_BETTER,
    RefitOutcome.UNCOMPARED,
)
_COMPARED = (RefitOutcome.LATEST_IS_BEST, RefitOutcome.UNCOMPARED)


class Refit:
    """Applies the rules in the module docstring. Call `advance` after each change.

    Args:
        is_on: False if this member sends no sums.
        update_entries: The number of ledger entries in one update.
        obstacle: Until the trainer reports one.
    """

    def __init__(
        self,
        subject: Subject,
        rounds: Rounds,
        context: ModeContext,
        *,
        is_on: bool,
        update_entries: int = 1,
        obstacle: RefitObstacle = RefitObstacle.UNTRAINED,
    ) -> None:
        self.results = Results(context)
        self.serving = Serving(self.results, is_restarted=subject.entries > 0)
        self._subject = subject
        self._rounds = rounds
        self._context = context
        self._is_on = is_on
        self._tree = Tree(context.active)
        self._occasions = Occasions(subject, rounds, context, update_entries=update_entries)
        self._now = context.now
        self._number = 0  # The highest of any poll.
        self._obstacle = obstacle  # As the trainer has last reported.
        self._drift = Drift.NONE
        self._may_compare = False
        self._has_averages = False
        self._compares = False  # True if the last poll that it has led was for a comparison.
        self._report: RefitReport | None = None
        self._awaited: FitPoll | None = None  # A peer's poll for a refit, until its result.
        # The shared model, and what this member has done for it.
        self._basis: tuple[bytes, bytes] | None = None
        self._model = b""
        self._leads = 0
        self._witnessed = b""  # The id of the last result in whose refit it has taken part.
        self._was_cut_off = False  # From its last refit, which has then lacked this member.
        self._is_wanted = False  # True while the script waits.
        self._wanted_leads = 0
        self._offers = 0
        self._bans = len(context.members.banned)
        self._copy_outdated_at = math.inf
        self._saved_entries = subject.entries
        # What the trainer does and holds.
        self._asked: tuple[Fit, int] | None = None  # The exchange of the running job.
        self._offered_for = b""  # The model, if the running job packs the kept one.
        self._retry_at = -math.inf
        self._held: tuple[bytes, bool] | None = None  # A model, and whether it is a copy.
        self._follow_model(context.now)

    # Events

    def on_trained(self, result: StepsTaken) -> None:
        """Record whether the trainer could send sums."""
        self._obstacle = result.refit_obstacle or self._obstacle
        self.serving.prefers_kept = result.prefers_kept
        self._may_compare = result.may_compare
        self._has_averages = result.has_averages
        self._occasions.on_trained(result.steps)
        if not result.is_partial:
            self._drift = result.drift

    def on_event(self, event: RefitEvent | AcceptChange, turn: Turn) -> None:
        """Take the result of a job, or what the script or a person wants."""
        match event:
            case LayerMeasured():
                self._on_measured(event, turn)
            case LayerSolved() if self._offered_for:
                self._on_packed(event, turn.now)
            case LayerSolved():
                self._on_solved(event, turn)
            case LayerUsed():
                self.serving.on_job_done(event)
                self._save_copy_if_newer(turn)
            case AcceptChange():
                self.serving.release_absent()
            case RefitWanted():
                self._is_wanted = True
                self._wanted_leads = 0

    def _save_copy_if_newer(self, turn: Turn) -> None:
        """Otherwise a power cut would bring back a model from before the refit."""
        entries = self._subject.entries
        is_served = self.serving.copied is not None and not self.serving.is_refused
        if is_served and entries >= SAVED_GROWTH * self._saved_entries:
            self._saved_entries = entries
            turn.add(CheckpointWanted())

    def on_history_replaced(self) -> None:
        """Give up what belongs to the former sum. The running job has no result."""
        self._offered_for = b""
        self._asked = None
        self._held = None
        self.serving.on_history_replaced()
        if (fit := self._tree.fit) is not None:
            fit.is_answered |= fit.is_leader
            fit.ends_at = self._now

    def _on_measured(self, result: LayerMeasured, turn: Turn) -> None:
        """Add this member's sums."""
        self._obstacle = result.obstacle or self._obstacle
        if (fit := self._take_asked()) is None or not fit.awaits_own:
            return
        if result.is_pending:
            waited_s = turn.now - fit.began_at
            self._retry_at = turn.now + max(RETRY_S_MIN, RETRY_FRACTION * waited_s)
            return
        fit.awaits_own = False
        fit.has_own = bool(result.sums)
        if result.sums:
            fit.add(Sums.unpack(result.sums))
        if fit.is_leader and not result.sums:
            self._leads = self._leads if fit.exchange else LEADS_MAX  # It may still pool averages.
            self._held = None
            self._tree.give_up(turn)
        elif not fit.poll.layer:
            self._tree.announce(fit, result.layer, turn)

    def _on_solved(self, result: LayerSolved, turn: Turn) -> None:
        """Ask the next question, or publish the result."""
        if (fit := self._take_asked()) is None:
            return
        if result.question:
            self._tree.ask(fit, result.question, turn)
        elif result.report is None:  # The trainer has lost its state, or the totals are invalid.
            self._tree.give_up(turn)
        else:
            signed = self._sign(result.report, result.layer, fit.poll.number, fit.poll.model)
            self._finish(fit, signed, turn)

    def _on_packed(self, result: LayerSolved, now: float) -> None:
        model = self._offered_for
        self._offered_for = b""
        if result.report is not None:
            signed = self._sign(result.report, result.layer, self._next_number(), model)
            self.results.offer(replace(signed, attachment=result.attachment), now)

    def _sign(self, report: RefitReport, layer: FittedLayer, number: int, model: bytes) -> Result:
        body = ResultBody(self._context.identity.peer, number, model, report, layer)
        return Result.sign(body, self._context)

    def _next_number(self) -> int:
        latest = self.results.latest
        self._number = min(UINT_MAX, 1 + max(self._number, latest.body.number if latest else 0))
        return self._number

    def _take_asked(self) -> Fit | None:
        """Return the refit of the job that has ended, unless that has moved on."""
        fit = self._tree.fit
        asked = self._asked
        self._asked = None
        return fit if fit is not None and asked == (fit, fit.exchange) else None

    def _finish(self, fit: Fit, result: Result, turn: Turn) -> None:
        self._tree.finish(fit, result.data, turn)
        self._witnessed = result.id
        self._awaited = None
        if not fit.poll.is_comparison:
            self._was_cut_off = False
            report = result.body.report
            self._report = self._report if report.outcome in _COMPARED else report
            is_earlier = report.outcome is RefitOutcome.EARLIER_IS_BETTER
            self._occasions.on_refit_ended(is_useful=result.has_layer or is_earlier)
        if not fit.poll.is_training:
            self.results.offer(result, turn.now)
        elif self._held == (result.body.model, True):
            self.serving.on_held_result(
                result,
                is_served=not self._rounds.pace.has_end,
                expires_at=self._occasions.copy_expires_at,
            )

    # Peers

    def on_message(self, link: Link, message: RefitMessage, turn: Turn) -> None:
        """Process a peer's message, or raise `RemoteError`."""
        peer = link.peer
        fit = self._tree.fit
        match message:
            case FitPoll() if self.results.is_final:
                turn.send(peer, FitLeft(message.id))
            case FitPoll():
                self._number = max(self._number, message.number)
                if self._tree.on_poll(peer, message, turn):
                    if fit is not None and fit.is_leader and not fit.poll.is_training:
                        self._leads = max(0, self._leads - 1)  # A rival's refit may fail too.
                    self._occasions.on_fit_begun(message.id)
                    self._awaited = None if message.is_comparison else message
                    self._retry_at = -math.inf
            case FitLeft() if fit is not None and fit.poll.id == message.id:
                self._tree.on_left(peer, turn)
            case FitPiece() if fit is not None and self._tree.awaits(peer, message):
                if (data := self._tree.on_piece(fit, peer, message, turn)) is not None:
                    result = Result.verify(data, self._context)
                    if result.body.model != fit.poll.model:
                        raise malformed("result of a refit for another model")
                    self._finish(fit, result, turn)
            case FitPiece() if self.results.awaits(peer, message):
                self.results.on_piece(peer, message, turn.now)
            case FitPiece():
                link.charge(turn.now, self._context.limits)
            case ResultNotice():
                self.results.on_notice(peer, message)
            case ResultWanted():
                self.results.on_wanted(peer, message, turn)

    def on_peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Go on without a peer."""
        self._tree.on_left(peer, turn)
        self.results.on_peer_lost(peer)

    def exclude(self, peer: PeerId) -> None:
        """Stop serving a banned member's layer, and any model that was kept for its data."""
        if self._subject.entries and self._bans != (bans := len(self._context.members.banned)):
            self._bans = bans
            self.serving.release_absent()
        self.results.exclude(peer)
        self.serving.exclude(peer)

    # Progress

    def advance(self, turn: Turn) -> None:
        """Follow the shared model and the time."""
        self._now = turn.now
        self._follow_model(turn.now)
        self.results.advance(turn)
        if (fit := self._tree.fit) is not None:
            self._supervise(fit, turn)
        if self._awaited is not None and self._tree.fit is None:
            self._on_result_lost(self._awaited)
        self._follow_copy(turn.now)
        if self._is_wanted and self.is_settled:
            self._is_wanted = False
            turn.add(RefitSettled())

    def _on_result_lost(self, poll: FitPoll) -> None:
        self._awaited = None
        if poll.is_training:
            self._occasions.on_result_lost()
        else:
            self._was_cut_off = poll.model == self._model

    def _follow_model(self, now: float) -> None:
        basis = (self._subject.digest, self._rounds.statistics.values)
        latest = self.results.latest
        if latest is not None and self._rounds.pace.is_frozen and not self._subject.digest:
            self._model = latest.body.model  # The run has ended before this start.
            self.results.follow_model(self._model)
            return
        if basis == self._basis:
            return
        self._basis = basis
        self._model = sha256(b"".join(basis)).digest()[:MODEL_BYTES]
        self._offers = 0
        self._leads = 0
        self._was_cut_off = False
        self._occasions.on_model_changed(now)
        self.results.follow_model(self._model)

    def _supervise(self, fit: Fit, turn: Turn) -> None:
        is_outdated = fit.is_leader and not fit.poll.is_training and fit.poll.model != self._model
        is_late = turn.now >= fit.began_at + OWN_WAIT_S and not fit.exchange
        lacks_own = is_late and fit.awaits_own and self._asked is None
        if is_outdated:
            self._occasions.on_outdated()
        if is_outdated or self.results.is_final or (lacks_own and fit.is_leader):
            self._tree.give_up(turn)
        elif lacks_own:
            fit.awaits_own = False
        self._tree.advance(turn)

    def _follow_copy(self, now: float) -> None:
        serving = self.serving
        if serving.copied is None or self._subject.entries < serving.copy_expires_at:
            self._copy_outdated_at = math.inf
        else:
            self._copy_outdated_at = min(self._copy_outdated_at, now + OUTDATED_COPY_S)
        if serving.copied is not None and self._is_copy_outdated:
            serving.drop_copy()

    @property
    def _is_copy_outdated(self) -> bool:
        if self._rounds.pace.has_end or self._now >= self._copy_outdated_at:
            return True
        if self._tree.fit is not None or self._lacks_result or not self._context.active:
            return False
        # At rest with peers, the latest model is served even if no layer was fitted for it.
        return self.results.current is None and self._now >= self._due_at + OWN_WAIT_S

    @property
    def _due_at(self) -> float:
        return -math.inf if self._is_wanted else self._occasions.current_model_at

    @property
    def deadline(self) -> float:
        """The time at which `advance` or `take_job` next has work to do."""
        times = [self.results.notices_at, self.results.sends_until, self._copy_outdated_at]
        if (fit := self._tree.fit) is not None:
            if fit.ends_at <= self._now:
                return self._now
            times += [fit.ends_at, fit.began_at + OWN_WAIT_S, self._retry_at]
        elif self._lacks_result:
            times.append(self._due_at)
        elif self.serving.copied is not None:
            times.append(self._due_at + OWN_WAIT_S)
        return min((time for time in times if time > self._now), default=math.inf)

    # What others need to know

    @property
    def obstacle(self) -> RefitObstacle:
        """Why this member sends no sums."""
        model = self._context.model
        if not (self._is_on and self._context.server.bulk) or model.privacy is not None:
            return RefitObstacle.OFF
        if model.label_check is LabelCheck.OUTVOTED:
            return RefitObstacle.DROPS_ROUNDS
        if model.is_apart:
            return RefitObstacle.OTHER_MODEL
        return self._obstacle

    @property
    def is_under_way(self) -> bool:
        """True while this member takes part in a refit, or may have to transfer a large model."""
        current = self.results.current
        has_attachment = current is not None and current.body.layer.is_attached
        is_transferring = (has_attachment and not self.results.is_final) or self._is_fetching
        return self._tree.fit is not None or is_transferring

    @property
    def is_sending(self) -> bool:
        """True while a peer fetches a large model from this member."""
        return self._now < self.results.sends_until

    @property
    def _is_fetching(self) -> bool:
        current = self.results.current
        return self.results.fetched_bytes > 0 or (current is not None and current.lacks_attachment)

    @property
    def repairs_drift(self) -> bool:
        """True if the members' data differ, and the latest refit has improved the model."""
        is_kept = self._report is not None and self._report.outcome is RefitOutcome.KEPT
        return is_kept and self._drift is Drift.CORRECTED

    @property
    def _may_lead(self) -> bool:
        if not self._context.active:
            return False
        has_ended = self.results.is_final or self._rounds.pace.has_missed_end
        has_other_sums = (
            self._may_compare or self._has_averages
        ) and not self.obstacle.is_silencing
        return (has_other_sums or self.obstacle is RefitObstacle.NONE) and not has_ended

    @property
    def _lacks_result(self) -> bool:
        """True if this member would lead a refit of its current model, given an occasion."""
        if not self._may_lead or self._leads >= LEADS_MAX:
            return False
        if self._is_wanted and self._wanted_leads >= LEADS_MAX:
            return False
        current = self.results.current
        if current is None or (self._was_cut_off and not current.has_layer):
            return True
        if self._may_compare and current.body.report.outcome.lacks_sums:
            return True
        is_open = current.body.report.outcome in _INCONCLUSIVE and not current.body.layer.is_whole
        return is_open and current.id != self._witnessed

    @property
    def _owes_kept_model(self) -> bool:
        """True if all members must have one model now, and this one's kept model may be that."""
        return self._due_at < math.inf and self._would_offer_kept_model

    @property
    def _would_offer_kept_model(self) -> bool:
        pace = self._rounds.pace
        if not (self.serving.prefers_kept and pace.has_end):
            return False
        if self._obstacle is RefitObstacle.UNTRAINED:
            return False  # Without rounds, it can't know whether members are still missing.
        if self.results.is_final or pace.has_missed_end or self._offers >= LEADS_MAX:
            return False
        current = self.results.current
        return current is None or not current.body.layer.is_whole

    @property
    def _is_busy(self) -> bool:
        return self._tree.fit is not None or self._owes_kept_model or bool(self._offered_for)

    @property
    def is_settled(self) -> bool:
        """False if the served model is about to change."""
        is_due = self._lacks_result and self._due_at < math.inf
        return not (is_due or self._is_busy or self.serving.is_outdated)

    def end_digest(self) -> bytes:
        """Return the digest of the ledger with its layer, or nothing while that may change."""
        is_open = self._lacks_result or self._is_busy or self._would_offer_kept_model
        if self._rounds.pace.has_end and is_open:
            return b""
        digest = self._subject.digest
        if self._is_fetching and not self._rounds.pace.is_frozen:
            # No other member has this digest, and each change of it renews their patience.
            progress = self._context.identity.peer + self.results.fetched_bytes.to_bytes(8)
            return sha256(digest + progress).digest()[: len(digest)]
        if (current := self.results.current) is None or not current.has_layer:
            return digest
        return sha256(digest + current.id).digest()[: len(digest)]

    def status(self) -> RefitStatus:
        """Return what the user sees."""
        result = self.serving.result or self.results.current
        is_whole = result is not None and result.body.layer.is_whole
        is_kept = self.serving.prefers_kept and not self._rounds.pace.plan
        report = None if result is None else result.body.report
        return RefitStatus(
            report=self._report if report is None or report.outcome in _COMPARED else report,
            is_used=self.serving.result is not None and not self.serving.is_refused,
            serves_earlier=is_whole or is_kept,
            obstacle=self.obstacle,
        )

    # The trainer's jobs

    def take_job(self, now: float, *, is_applied: bool) -> RefitJob | None:
        """Return the next job, if there is one. `is_applied` means that the sum is up to date."""
        if self.serving.is_outdated:
            return self._use_job(is_applied=is_applied)
        if self._tree.fit is None and is_applied:
            self._lead_if_due(now)
        fit = self._tree.fit
        if fit is None and is_applied and self._owes_kept_model and not self._lacks_result:
            self._offers += 1
            self._offered_for = self._model
            return SolveLayer(b"")
        if fit is None or now < self._retry_at:
            return None
        job: RefitJob | None = None
        if fit.awaits_own:
            job = self._measure_job(fit, is_applied=is_applied)
        elif fit.is_leader and fit.is_complete and fit.totals is not None:
            job = SolveLayer(fit.totals.pack(), self._rounds.members)
        if job is not None:
            self._asked = (fit, fit.exchange)
        return job

    @property
    def _has_different_data(self) -> bool:
        serving = self.serving
        has_own_model = serving.copied is not None or serving.prefers_kept
        return self._drift.shows_different_data or has_own_model

    def _lead_if_due(self, now: float) -> None:
        if not self._may_lead:
            return
        occasions = self._occasions
        counts: tuple[LogCount, ...] = ()
        if self._lacks_result and now >= self._due_at:
            self._leads += 1
            self._wanted_leads += 1
            current = self.results.current
            has_failed = current is not None and current.body.report.outcome.lacks_sums
            self._compares = has_failed and self._may_compare and not self._was_cut_off
        elif (self._has_different_data or self._may_compare) and occasions.is_interval_over:
            self._compares = not (self._has_different_data and occasions.is_refit_due)
            if self._compares and not self._may_compare:
                return
            counts = self._subject.list_counts()
        else:
            return
        self._next_number()
        origin = repr((self._context.identity.peer, self._context.start, self._number, now))
        fit_id = sha256(origin.encode()).digest()[:ID_BYTES]
        poll = FitPoll(
            number=self._number,
            id=fit_id,
            model=self._model,
            entries=self._subject.entries,
            counts=counts,
            layer=b"",
            wait_ms=WAIT_MS_MAX,
        )
        self._tree.prepare(poll, now)
        self._retry_at = -math.inf
        occasions.on_fit_begun(fit_id)

    def _measure_job(self, fit: Fit, *, is_applied: bool) -> MeasureLayer | None:
        poll = fit.poll
        sends = self.obstacle not in _SILENT
        compares = fit.is_leader and self._compares
        job = MeasureLayer(layer=poll.layer, question=fit.question, sends=sends, compares=compares)
        held = (poll.model, poll.is_training)
        if held == self._held or not (sends or poll.is_training):
            return job
        if not is_applied or (cut := self._cut_for(poll)) is None:
            return None
        self._held = held
        return replace(job, cut=cut)

    def _cut_for(self, poll: FitPoll) -> ModelCut | None:
        position = self._subject.position
        if poll.model == self._model:
            return ModelCut(position=position, is_copied=poll.is_training)
        if not poll.is_training:
            return None
        entries_max = BEYOND_ROUNDS_MAX * self._occasions.round_entries
        beyond = self._subject.entries_beyond(poll, entries_max=entries_max)
        if beyond is None:
            return None
        return ModelCut(position=position, beyond=beyond, is_copied=True)

    def _use_job(self, *, is_applied: bool) -> UseLayer | None:
        if self.serving.needs_current_model and not is_applied:
            return None
        self._held = None
        rounds = self._rounds
        return self.serving.take_job(
            ModelCut(position=self._subject.position, is_copied=not rounds.pace.has_end),
            expires_at=self._occasions.copy_expires_at,
            is_checked=rounds.may_keep_model,
        )
