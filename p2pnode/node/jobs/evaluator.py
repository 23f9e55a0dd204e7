"""Evaluate the model periodically, within a small share of the time.

The results go to the status and the history. In `sparse` mode they also set the pace: rounds run
back to back while the test loss is falling. Afterwards that would only cost traffic.
"""

import logging
import time
from collections.abc import Callable

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.config.learning import CYCLE_S
from p2pnode.ipc.errors import log_level_for
from p2pnode.ipc.messages import EvaluateModel, Evaluation
from p2pnode.node.jobs.ledger_jobs import LedgerJobs
from p2pnode.node.jobs.plateau_watch import PlateauWatch
from p2pnode.node.jobs.progress import TrainingProgress
from p2pnode.node.scheduling import next_due_time
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.api.events import Event, ModelImproving
from p2pnode.protocols.resting.plateau import PlateauDetector

log = logging.getLogger(__name__)

# With more, evaluation becomes the largest cost of a large model.
EVALUATION_TIME_SHARE_MAX = 0.03
IDLE_S = 2.0  # After this long without a job, an evaluation delays nothing.


class Evaluator:
    """Schedules and runs the evaluations of one node's model.

    Attributes:
        on_evaluated: Called after each evaluation, once `progress.metrics` is up to date.
        plateau_watch: Gets each result, and may ask for further evaluations.
        last_duration_s: Duration of the last evaluation.
    """

    def __init__(
        self,
        config: Config,
        trainer: TrainerClient,
        *,
        progress: TrainingProgress,
        ledger_jobs: LedgerJobs,
        post_event: Callable[[Event], None],
    ) -> None:
        self.on_evaluated: Callable[[], None] = lambda: None
        self.plateau_watch: PlateauWatch | None = None
        self.last_duration_s = 0.0
        self._config = config
        self._trainer = trainer
        self._progress = progress
        self._ledger_jobs = ledger_jobs
        self._post_event = post_event
        self._reports = 0
        self._due_at = time.monotonic()
        self._due_if_idle_at = self._due_at  # An idle trainer is exempt from the time share.
        self._sets_pace = config.mode == "sparse" and config.cycle_s == CYCLE_S
        has_test_loss = self._sets_pace and config.task != CUSTOM_LOOP and not config.steps
        self._plateau = PlateauDetector(progress.initial_steps) if has_test_loss else None

    def idle_timeout_s(self) -> float:
        """Return how long to wait for a job before evaluating instead."""
        now = time.monotonic()
        due_at = min(self._due_at, max(self._due_if_idle_at, now + IDLE_S))
        return max(0.0, due_at - now)

    def make_due(self) -> None:
        self._due_at = min(self._due_at, time.monotonic())

    def on_local_steps(self) -> None:
        """Bring the next evaluation forward if the pace or early stopping depends on it."""
        steps = self._ledger_jobs.last_round.steps
        is_needed = self.plateau_watch is not None and self.plateau_watch.needs_evaluation()
        if is_needed or (self._plateau is not None and self._plateau.is_overdue(steps)):
            self.make_due()

    async def evaluate_if_due(self) -> None:
        """Evaluate the model if that is due. Errors are only logged."""
        started = time.monotonic()
        if started < self._due_at:
            return
        duration_s = None
        try:
            duration_s = (await self.evaluate()).seconds
            self.last_duration_s = duration_s
        except Exception as error:
            reason = str(error) or repr(error)
            log.log(log_level_for(error), "the model can't be evaluated: %s", reason)
        interval_s = self._config.evaluate_every_s
        # With `evaluate_alone`, an evaluation includes training the copy.
        time_share = 1.0 if self._config.evaluate_alone else EVALUATION_TIME_SHARE_MAX
        self._due_at = next_due_time(
            started, interval_s=interval_s, time_share=time_share, duration_s=duration_s
        )
        self._due_if_idle_at = started + interval_s

    async def evaluate(self) -> Evaluation:
        """Evaluate the model now, and record the result. Raises `TrainerError`."""
        reports = self._reports
        result = await self._trainer.ask(EvaluateModel())
        if self._reports == reports:  # Otherwise a newer result has overtaken this answer.
            self._record(result)
        return result

    def on_reported(self, result: Evaluation) -> None:
        """Record a result that a training loop has sent unasked."""
        self._reports += 1
        self._record(result)

    def _record(self, result: Evaluation) -> None:
        self._progress.metrics.record_evaluation(result)
        self.on_evaluated()
        if self.plateau_watch is not None:
            self.plateau_watch.on_evaluated(result)
        loss = None if self._progress.is_private else result.test_loss
        if self._plateau is not None and loss is not None:
            steps = self._ledger_jobs.last_round.steps
            is_improving = self._plateau.update(loss=loss, steps=steps)
            self._post_event(ModelImproving(is_improving))
        elif self._sets_pace and self._plateau is None:
            # A later round would only hold more steps of a loop, or delay the end of a plan.
            self._post_event(ModelImproving(on=True))
