"""What a member does at each step of its loop, and when it pools numbers with the others."""

import math
import time
import warnings
from enum import IntEnum, auto

from torch import OutOfMemoryError, Tensor

from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, disputed_labels, with_hints
from p2pnode.ipc.calls import ReportEvaluation
from p2pnode.ipc.statistics import COUNT_MIN, StatisticsDisclosure
from p2pnode.learning.costs import SMALLER_MODEL_HINT
from p2pnode.learning.digest import weights_digest
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.planned import RESULT_UNKNOWN
from p2pnode.loop.member import ALL_ARE_PRIVATE, Member, State
from p2pnode.loop.methods.epochs import Epochs
from p2pnode.loop.methods.evaluation import LocalEvaluation
from p2pnode.loop.methods.lifecycle import Lifecycle
from p2pnode.loop.methods.mean_values import MeanValues, check_weight
from p2pnode.loop.methods.swapping import WeightSwap
from p2pnode.loop.watches.average_watch import AverageWatch
from p2pnode.loop.watches.buffer_watch import BufferWatch
from p2pnode.loop.watches.change_watch import ChangeWatch
from p2pnode.notices import notify
from p2pnode.protocols.api.jobs import LabelCheck
from p2pnode.protocols.api.refit import RefitObstacle
from p2pnode.status.evaluation import EVALUATION_LABEL
from p2pnode.storage.runs import TRAIN_AGAIN_HINT

RUN_HAS_ENDED = with_hints(
    "warning: the other members have finished the run, so your further steps don't count",
    "end the training, so that the swarm closes and loads the final model",
)
MEMORY_HINTS = ("start the script again with smaller batches", SMALLER_MODEL_HINT)


class _Next(IntEnum):
    """What all ranks do after an exchange."""

    STEP = auto()
    EXCHANGE = auto()
    STOP = auto()  # The run has ended without this member.


class Stepper:
    """Serves `Swarm.step`, `Swarm.mean` and `Swarm.report_evaluation`."""

    def __init__(
        self, member: Member, swap: WeightSwap, epochs: Epochs, lifecycle: Lifecycle
    ) -> None:
        loop = member.loop
        self._member = member
        self._swap = swap
        self._epochs = epochs
        self._lifecycle = lifecycle
        if member.gradients is not None:
            member.gradients.has_shared_weights = lambda: swap.is_swapped
        self._has_returned_unknown = False
        self._resumed_at = time.monotonic()  # When the script last got control from `step`.
        self._changes = ChangeWatch(loop.model, loop.names, plan=member.arguments.plan)
        self._changes.after_exchange()
        self._averages = AverageWatch(loop.model)
        is_pooled = member.planned is not None and loop.ranks is None
        is_pooled &= loop.refit_source.obstacle is not RefitObstacle.OFF
        self._buffers = BufferWatch(loop.averages, is_pooled=is_pooled, copies=member.frozen_copies)
        self._disclosure = StatisticsDisclosure(
            is_private=member.is_private, show=notify, shows_sent=not member.arguments.is_quiet
        )

    def step(self, loss: Tensor | float | None) -> None:
        """See `Swarm.step`."""
        member = self._member
        member.check_not_evaluating("step")
        member.check_not_forked("step")
        member.check_node()
        if member.was_finished:
            raise ConfigError(
                "the run is finished, and takes no further step",
                TRAIN_AGAIN_HINT,
                code=ErrorCode.RUN_FINISHED,
                subject="run",
            )
        if not (member.arguments.trains or member.planned):
            raise ConfigError(
                "a loop that trains must state its number of steps: pass steps=epochs * "
                "len(loader) to join(), or steps=math.inf for an open-ended run, and leave out "
                "evaluate_only",
                code=ErrorCode.MISPLACED_CALL,
                subject="steps",
            )
        with member.model_lock:
            self._epochs.before_step()
            self._swap.check_may_step()
            if member.state is State.TRAINING:
                self._take_step(loss)
                self._epochs.after_step()
                return
            if member.state is State.STOPPED:
                member.loads.on_step()
            else:
                warnings.warn(
                    with_hints("step() called after close()", "call join() again"), stacklevel=3
                )
            member.loop.go_to(member.loop.steps + 1)

    def _take_step(self, loss: Tensor | float | None) -> None:
        member = self._member
        loop = member.loop
        if member.gradients is not None:
            member.gradients.before_round()
        is_watched = member.trainer is not None and member.arguments.trains
        if is_watched:
            member.session.exchange.record_step(time.monotonic() - self._resumed_at)
            self._buffers.on_step()
            self._changes.before_exchange()
            self._check_with_others()

        loop.step(loss)
        is_meeting = loop.steps % loop.sync_interval == 0 or loop.steps == member.arguments.plan
        if is_meeting and not loop.has_ended:
            member.meet("step")
        self._epochs.on_step()
        self._lifecycle.check_setup(is_ending=False, loss=loss)
        if member.planned is not None:
            member.planned.report_if_due()
        has_run_ended = is_meeting and self._do_round() is _Next.STOP
        member.check_node()
        if loop.steps == member.arguments.plan:
            loop.statistics.release()  # The script may measure them for averaged weights.

        if is_watched:
            member.session.evaluate_if_due()
            self._changes.after_exchange()
            member.loads.on_step()
        if member.gradients is not None:
            member.gradients.after_round()
        if has_run_ended:
            if member.node is not None:
                notify(RUN_HAS_ENDED)
            self._lifecycle.stop_training(publishes_weights=True)
        self._resumed_at = time.monotonic()

    def _do_round(self) -> _Next:
        """Absorb what has arrived, publish a fragment if one is due, and wait while ahead."""
        member = self._member
        while True:
            self._exchange()
            following: _Next = member.waiting.with_node(self._wait_if_needed, _Next)
            if following is not _Next.EXCHANGE:
                return following

    def _exchange(self) -> None:
        member = self._member
        if member.loop.has_ended:
            return
        exchange = member.waiting.exchange
        try:
            member.loop.exchange(exchange.work() if exchange else None)
        except (RuntimeError, MemoryError) as error:  # A script might catch it, and go on alone.
            self._lifecycle.abort()
            lacks_memory = isinstance(error, OutOfMemoryError | MemoryError)
            raise P2PNodeError(
                f"could not exchange updates ({error})",
                *(MEMORY_HINTS if lacks_memory else ["start the script again"]),
                code=ErrorCode.TRAINER_FAILED,
            ) from error

    def _wait_if_needed(self, node: NodeProcess) -> _Next:
        member = self._member
        exchange = member.session.exchange

        def must_wait() -> bool:
            is_ahead = member.planned is not None and member.planned.is_ahead(node)
            return node.is_running and (is_ahead or exchange.owes_fragment)

        exchange.serve()
        if must_wait():
            member.waiting.for_members(lambda: exchange.work() is not None or not must_wait())
            return _Next.EXCHANGE
        return _Next.STOP if node.pace.has_run_ended and node.is_running else _Next.STEP

    def _check_with_others(self) -> None:
        """Raise `ConfigError` for mistakes that spoil a planned run with partners."""
        node = self._member.node
        if node is None or node.pace.members < 2:
            return
        self._averages.on_step(shared_loads=self._swap.loads)
        if node.terms.label_check is LabelCheck.DISPUTED:
            raise disputed_labels('pass config={"sparse.check_labels": False}')

    def mean[T](self, value: T, weight: float, *, caller: str) -> T:
        """See `Swarm.mean`. Only the calls of the same `caller` match."""
        member = self._member
        ranks = member.loop.ranks
        values = MeanValues(value)
        flat = values.flat
        # A trainer would stop at NaN, and has restored its best score anyway.
        unknown = [math.nan] * len(flat) if caller == "script" else flat
        # After a missed end, the model holds the final weights, which fit only the last result.
        is_last = member.planned is not None and member.loop.steps == member.arguments.plan
        if member.was_finished or (member.state is State.STOPPED and not is_last):
            if caller == "script" and not self._has_returned_unknown:
                notify(f"warning: {RESULT_UNKNOWN}")
            self._has_returned_unknown = True
            return values.restore(unknown)  # type: ignore[no-any-return]
        planned = member.require_plan("mean")
        weight = check_weight(weight)
        member.meet("mean")
        if ranks is not None:
            flat, weight = ranks.weighted_mean(flat, weight)
        if member.is_private:
            weight = 0.0
        sent = flat if weight else [0.0] * len(flat)
        with member.model_lock:
            layout = f"{caller} {values.layout}"
            result = planned.mean(layout, sent, weight, unknown=unknown)
            if is_last:  # The others may be gone when a restart repeats this call.
                member.save_progress()
            member.check_node()
        if not result and member.are_all_private():
            raise ConfigError(ALL_ARE_PRIVATE, code=ErrorCode.PRIVACY_UNSUPPORTED, subject="mean")
        return values.restore(result or flat)  # type: ignore[no-any-return]

    def report_evaluation(self, result: LocalEvaluation) -> None:
        """See `Swarm.report_evaluation`."""
        loop = self._member.loop
        if loop.is_evaluating:  # A check evaluates other models too.
            return
        node = self._member.require_node("report_evaluation")
        model = "" if loop.parameters.is_sharded else weights_digest(loop.parameters.view())
        if result.count >= COUNT_MIN:  # The node's status would show the accuracy to all members.
            self._member.log_metrics(result.metrics)
        if not node.settings.share_status:
            return
        statistics = self._disclosure.filter(
            EVALUATION_LABEL, result.sums, count=result.count, about=model
        )
        if statistics is not None and (trainer := self._member.trainer) is not None:
            trainer.metrics.update_statistics(statistics)
            node.call(ReportEvaluation(trainer.metrics.evaluation()))
