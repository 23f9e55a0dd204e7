"""The end of a training loop: publish what remains, wait for peers, and choose a model.

The loop has ended before any of this starts, so peers' updates no longer reach its model. That
model therefore stays available for a comparison, and rank 0 can wait without collective calls.

Members that have all finished, and whose ledgers agree, have the same shared model bit for bit. If
a peer continues, the shared model drifts toward that peer's data. The candidate is then the shared
model from before the wait, unless held-out data favors the later one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from concurrent import futures
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from numbers import Real

import torch

from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.ipc.calls import ApplyArrived, FinishUpdates, ReadProgress, SaveCheckpoint
from p2pnode.ipc.messages import Request
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.validation import Evaluate, score_with
from p2pnode.loop.node_process import NodeProcess
from p2pnode.loop.outcome import GUESSES, Outcome, OutcomeReason, compare_losses
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.monitoring.progress import SwarmProgress
from p2pnode.notices import notify
from p2pnode.protocols.encoding.streamed import is_finite
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.ledger.status import DepartureStatus
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import author_of

# The default wait for peers. Copies of one script end seconds apart, and nobody can tell such a
# peer from one that trains for another hour. Not tuned.
WAIT_S = 10.0
PUBLISH_S_MAX = 20.0  # For the remainder. The update that begins after it is the last. Not tuned.
DELIVERY_S_MAX = 10.0  # Further time for the last updates to cross a slow link. Not tuned.
STALL_S_MAX = 30.0  # For the next update, which takes seconds if the model is large. Not tuned.
POLL_INTERVAL_S = 0.05
# The regression that a late peer may add before it finishes. A peer with other classes, which made
# the model worse, added 0.07. Slower peers with similar data added 0.02 to 0.04.
DRIFT_MAX = 0.05
# Measuring that takes several copies of the model, and six forward passes. Not tuned.
DRIFT_PARAMETERS_MAX = 8_000_000
REMAINDER_UPDATES_MAX = 16  # An ordinary remainder takes fewer.


@dataclass(frozen=True, slots=True)
class Candidate:
    """The shared model that may replace the local model.

    Attributes:
        outcome: What to do if the models cannot be compared on held-out data.
        weights: None if there is no shared model, and on every rank but 0.
        later_weights: If `weights` are from before the wait for peers, the shared model after it.
    """

    outcome: Outcome
    weights: Model | None = None
    later_weights: Model | None = None


def check_wait(wait_s: object, argument: str = "wait_s") -> None:
    """Raise `ConfigError` unless `wait_s` is a time to wait for peers."""
    if not isinstance(wait_s, Real) or math.isnan(wait_s):
        raise ConfigError(
            f"{argument} must be a number of seconds, got {wait_s!r}; pass math.inf for no limit",
            code=ErrorCode.INVALID_VALUE,
            subject=argument,
        )


def find_candidate(
    session: LoopSession, node: NodeProcess, local: Model, *, wait_s: float
) -> Candidate:
    """Finish the exchange with the peers, and assess the shared model without held-out data.

    Args:
        session: The session of a loop that has ended.
        node: The loop's node.
        local: The loop's final weights.
        wait_s: How long to wait for peers to finish.
    """
    if not local:
        return Candidate(Outcome(reason=OutcomeReason.LAYERS_CHANGED))
    candidate = _find_shared_model(session, node, local, wait_s)
    if candidate.weights is None:
        return candidate
    if not is_finite(candidate.weights):
        return Candidate(replace(candidate.outcome, reason=OutcomeReason.SHARED_NOT_FINITE))
    if not is_finite(local):
        outcome = replace(candidate.outcome, reason=OutcomeReason.LOCAL_NOT_FINITE)
        return replace(candidate, outcome=outcome)
    if session.has_local_layers and candidate.outcome.reason is OutcomeReason.NOT_EVALUATED:
        # They have not adapted to the shared weights, which doubled a recommender's error.
        outcome = replace(candidate.outcome, reason=OutcomeReason.FITS_LOCAL_LAYERS)
        return replace(candidate, outcome=outcome)
    return candidate


def publish_remainder(session: LoopSession, node: NodeProcess, *, will_resume: bool) -> None:
    """Publish what the last round has left over, without waiting for peers to finish.

    The loop's final model is not read. It may be an average or an old checkpoint, whose difference
    from the shared model would undo the peers' work.
    """
    departure = _Departure(session, node)
    if departure.publish(None, will_resume=will_resume):
        departure.deliver()


def choose_model(
    loop: LoopModel,
    candidate: Candidate | None,
    *,
    evaluate: Evaluate | None,
    holding: Callable[[Model | None], AbstractContextManager[object]],
) -> tuple[Outcome, Model | None]:
    """Decide between the local model and the candidate. All ranks get the decision of rank 0.

    Args:
        loop: The loop's model, which holds the local weights before and after this call.
        candidate: None on every rank but 0.
        evaluate: Returns the held-out loss of the loop's model.
        holding: Returns a context in which the model holds the given weights.

    Returns:
        The decision, and on rank 0 the shared weights that it refers to.
    """
    outcome = _broadcast(loop.ranks, candidate.outcome if candidate else None)
    weights = candidate.weights if candidate else None
    if evaluate is None or outcome.reason not in GUESSES:
        return outcome, weights
    local_loss = _held_out_loss(evaluate, loop.model)
    with holding(weights):
        shared_loss = _held_out_loss(evaluate, loop.model)
    later_weights = candidate.later_weights if candidate else None
    has_later = later_weights is not None
    if loop.ranks is not None:
        has_later = bool(loop.ranks.broadcast_int(int(has_later)))
    if has_later:
        with holding(later_weights):
            later_loss = _held_out_loss(evaluate, loop.model)
        if later_loss is not None and shared_loss is not None and later_loss < shared_loss:
            weights, shared_loss = later_weights, later_loss
    if local_loss is not None and shared_loss is not None:
        reason = compare_losses(local=local_loss, shared=shared_loss)
        if reason is not None:
            outcome = replace(
                outcome, reason=reason, local_loss=local_loss, shared_loss=shared_loss
            )
    elif local_loss is not None and math.isfinite(local_loss):
        outcome = replace(outcome, reason=OutcomeReason.SHARED_FAILED)
    return _broadcast(loop.ranks, outcome), weights


def _held_out_loss(evaluate: Evaluate, model: torch.nn.Module) -> float | None:
    """Return None after an error: the script has yet to save its model, and other ranks wait."""
    try:
        return score_with(evaluate, model).loss
    except Exception as error:
        notify(f"could not evaluate the model: {type(error).__name__}: {error}")
        return None


def _find_shared_model(
    session: LoopSession, node: NodeProcess, local: Model, wait_s: float
) -> Candidate:
    departure = _Departure(session, node)
    learner = session.learner
    weights = None
    later_weights = None
    unfinished = 0
    has_large_remainder = False
    # An isolated node publishes nothing. A node without peers does, for members that join later.
    if not session.is_isolated and departure.publish(local):
        early_weights = None if learner.model.is_alone else session.shared_weights()
        early_counts = session.entry_counts()
        with session.reading():
            has_large_remainder = learner.has_large_remainder
        if has_large_remainder or learner.finishers.is_apart:
            session.save_local(local)
        departure.save()
        unfinished = departure.wait_for_peers(wait_s)
        departure.deliver()
        departure.apply_arrived()
        late_entries = {
            log: count - early_counts.get(log, 0)
            for log, count in session.entry_counts().items() - early_counts.items()
        }
        if late_entries and early_weights is not None:
            weights = session.shared_weights()
            trains_on = unfinished and set(map(author_of, late_entries)) - session.finished_peers
            if trains_on or (
                _is_drift_check_worthwhile(learner.model.code, max(late_entries.values()))
                and _has_drifted(session, local, before=early_weights, after=weights)
            ):
                weights, later_weights = early_weights, weights
    if learner.model.is_alone:
        return Candidate(Outcome(reason=OutcomeReason.ALONE, unfinished_peers=unfinished))
    if session.is_isolated:
        return Candidate(Outcome(reason=OutcomeReason.ISOLATED), session.unfiltered_weights())

    weights = weights or session.shared_weights()
    if learner.is_on_probation:
        reason = OutcomeReason.ON_PROBATION
    elif not learner.has_finished:
        reason = OutcomeReason.OUT_OF_DATE
    elif has_large_remainder:
        reason = OutcomeReason.LACKS_TRAINING
    elif learner.is_behind(weights, local):
        session.save_local(local)
        reason = OutcomeReason.LACKS_TRAINING
    elif learner.outliers.warning is not None:
        reason = OutcomeReason.WORSE_ON_LOCAL_DATA
    else:
        reason = OutcomeReason.NOT_EVALUATED
    return Candidate(Outcome(reason=reason, unfinished_peers=unfinished), weights, later_weights)


def _is_drift_check_worthwhile(code: SparseCode, late_entries: int) -> bool:
    """Return False for a large model, unless a peer has added more than its remainder."""
    late_updates = late_entries / code.slices
    return code.parameters <= DRIFT_PARAMETERS_MAX or late_updates > REMAINDER_UPDATES_MAX


def _has_drifted(session: LoopSession, local: Model, *, before: Model, after: Model) -> bool:
    """Return True, and warn the user, if late peers have moved the model far from `local`."""
    if session.regression(local, after) <= session.regression(local, before) + DRIFT_MAX:
        return False
    notify(
        "peers made large changes after this loop ended, so members' weights may differ; "
        "their changes are used only if the function in join(evaluate=...) finds them better"
    )
    return True


class _Departure:
    """Waits for the node. Each wait ends at once if the node has stopped."""

    def __init__(self, session: LoopSession, node: NodeProcess) -> None:
        self._session = session
        self._node = node

    def publish(self, local: Model | None, *, will_resume: bool = False) -> bool:
        """Have the node publish the last updates. Return False if it can't."""
        self._session.learner.finish(local or {}, will_resume=will_resume)
        try:
            self.apply_arrived()
            self.save()
            self._node.submit(FinishUpdates())
            return self._wait_until_published()
        finally:
            with self._session.reading():
                self._session.learner.release_final_weights()

    def save(self) -> None:
        """Write a checkpoint before a wait, during which the script may be killed.

        The node's alerts report a failure.
        """
        self._wait_for(SaveCheckpoint())

    def apply_arrived(self) -> None:
        """Wait until the shared model has every update that the node has received."""
        self._wait_for(ApplyArrived())

    def _wait_for(self, call: Request[None]) -> None:
        result = self._node.submit(call)
        deadline = time.monotonic() + self._node.save_s_max
        while futures.wait([result], POLL_INTERVAL_S).not_done and time.monotonic() < deadline:
            self._session.run_waiting_evaluation()  # The node completes its current job first.

    def _wait_until_published(self) -> bool:
        last_update_at = time.monotonic() + PUBLISH_S_MAX
        entries = 0
        deadline = time.monotonic() + STALL_S_MAX
        while (progress := self._poll()) is not None:
            if _departure(progress).is_published:
                return True
            if time.monotonic() >= last_update_at:
                with self._session.reading():
                    self._session.learner.cut_finish_short()
            # Members that are still held back are checked first. That may take any time.
            has_evaluated = self._session.run_waiting_evaluation()
            if has_evaluated or progress.own_entries > entries:
                entries = progress.own_entries
                deadline = time.monotonic() + STALL_S_MAX
            if progress.is_paused or time.monotonic() >= deadline:
                break
            time.sleep(POLL_INTERVAL_S)
        return False

    def wait_for_peers(self, wait_s: float) -> int:
        """Wait until all peers have finished and have the same ledger as this node.

        Returns:
            The number of peers that are still training.
        """
        deadline = time.monotonic() + wait_s
        while True:
            progress = self._poll()
            if progress is None:
                return 0
            agreement = progress.agreement()
            unfinished = len(agreement.unfinished)
            if agreement.is_reached and _departure(progress).is_applied:
                return 0
            if time.monotonic() >= deadline:
                if wait_s and not unfinished:
                    notify("the last updates are still in transit, so members' weights may differ")
                return unfinished
            self._session.run_waiting_evaluation()
            time.sleep(POLL_INTERVAL_S)

    def deliver(self) -> None:
        """Wait until the connected peers have received this node's last updates."""
        deadline = time.monotonic() + DELIVERY_S_MAX
        while (progress := self._poll()) is not None and not _departure(progress).is_delivered:
            if time.monotonic() >= deadline:
                notify("some peers lack this loop's last updates; they get them at its next start")
                return
            self._session.run_waiting_evaluation()
            time.sleep(POLL_INTERVAL_S)

    def _poll(self) -> SwarmProgress | None:
        try:
            return self._node.call(ReadProgress())
        except NotRunning:  # `NodeProcess` has reported that.
            return None
        except (ControlError, TimeoutError) as error:
            notify(f"could not finish the exchange with the peers: {error}")
            return None


def _departure(progress: SwarmProgress) -> DepartureStatus:
    departure = progress.ledger.departure if progress.ledger else None
    assert departure is not None, "the node is finishing"
    return departure


def _broadcast(ranks: Ranks | None, outcome: Outcome | None) -> Outcome:
    """Return the `outcome` that rank 0 passed."""
    outcome = outcome or Outcome(reason=OutcomeReason.ALONE)
    if ranks is None:
        return outcome
    reason = OutcomeReason(ranks.broadcast_int(outcome.reason.value))
    shared = Outcome(reason=reason, unfinished_peers=ranks.broadcast_int(outcome.unfinished_peers))
    if not ranks.broadcast_int(int(outcome.local_loss is not None)):
        return shared
    return replace(
        shared,
        local_loss=ranks.broadcast_float(outcome.local_loss or 0.0),
        shared_loss=ranks.broadcast_float(outcome.shared_loss or 0.0),
    )
