"""Decide when a daemon of an open-ended run is satisfied, by the rule in `bursts`.

Training data that is in memory never has new samples, so such a daemon has another burst only if
its loss rises clearly. A `Dataset` may have new samples at any time. `sample_intake` does the same
for a `SampleBuffer`.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.ipc.messages import Evaluation, Ready
from p2pnode.node.jobs.bursts import BurstSchedule, Reading
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.status.node import TrainerState

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5
# A daemon may have no second burst, so it is more patient than a device.
PATIENCE_STEPS_MIN = 1000
PATIENCE_GRADIENTS_MIN = 10_000  # A step along a random direction gains far less.
PATIENCE_FRACTION_MIN = 0.5  # Of the steps before a burst, because an old model improves slowly.
EVALUATIONS_PER_PATIENCE = 4  # A fast model would otherwise overfit between two evaluations.


def may_be_satisfied(config: Config, ready: Ready) -> bool:
    """Return False if something else ends the training, or peers may not learn of its losses."""
    has_other_end = config.task == CUSTOM_LOOP or config.steps > 0 or config.evaluate_only
    is_wanted = config.on_plateau != "continue" and config.mode in LEARNING_MODES
    return is_wanted and not (has_other_end or ready.is_private)


class PlateauWatch:
    """Follows the evaluations of one daemon.

    Args:
        config: The node's settings.
        ready: The trainer's startup report.
        steps: Returns the local steps that may have improved the shared model.

    Attributes:
        state: WORKING or IDLE.
    """

    def __init__(self, config: Config, ready: Ready, steps: Callable[[], int]) -> None:
        self.state = TrainerState.WORKING
        self._steps = steps
        self._has_fixed_data = ready.has_fixed_data
        uses_optimizer = config.mode_spec.uses_optimizer
        self._patience_min = PATIENCE_STEPS_MIN if uses_optimizer else PATIENCE_GRADIENTS_MIN
        self._bursts = BurstSchedule()
        self._evaluated_step = ready.steps
        self._has_changed = asyncio.Event()
        self._start_burst(ready.steps)

    def start_burst(self) -> None:
        """Train until the next plateau."""
        self._start_burst(self._steps())

    def _start_burst(self, steps: int) -> None:
        patience = max(self._patience_min, int(PATIENCE_FRACTION_MIN * steps))
        self._bursts.start(patience_steps_min=patience)
        self._has_changed.set()

    def needs_evaluation(self) -> bool:
        """Return True if the patience calls for an evaluation before the regular one."""
        steps = self._steps()
        interval = self._bursts.patience(steps) // EVALUATIONS_PER_PATIENCE
        return self._bursts.is_training and steps - self._evaluated_step >= interval

    def on_evaluated(self, result: Evaluation) -> None:
        """Record an evaluation, which may end the burst or the rest."""
        steps = self._evaluated_step = self._steps()
        if math.isfinite(result.test_loss):
            reading = Reading(loss=result.test_loss, samples=result.samples, steps=steps)
            was_resting = not self._bursts.is_training
            self._bursts.record(reading, time.monotonic())
            if was_resting and self._bursts.has_news:
                self.start_burst()
            self._has_changed.set()

    async def run(self, on_state_changed: Callable[[], None]) -> None:
        """Keep `state` up to date, until canceled."""
        while True:
            if self._has_fixed_data or self._bursts.is_training:
                await self._has_changed.wait()
            elif self._bursts.wants_samples(time.monotonic()):
                self.start_burst()
            else:
                await asyncio.sleep(CHECK_INTERVAL_S)
            self._has_changed.clear()
            state = TrainerState.WORKING if self._bursts.is_training else TrainerState.IDLE
            if state is not self.state:
                self.state = state
                _log_state(state)
                on_state_changed()


def _log_state(state: TrainerState) -> None:
    if state is TrainerState.IDLE:
        log.info(
            "the validation loss no longer improves, so this node trains only while another member "
            "needs that (see the setting on_plateau)"
        )
    else:
        log.info("training resumes")
