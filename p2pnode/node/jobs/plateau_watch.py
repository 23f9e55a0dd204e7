"""Pass a daemon's evaluations to its `DaemonBursts`, and report when it is satisfied.

`sample_intake` does the same for a `SampleBuffer`.
"""

import asyncio
import logging
import time
from collections.abc import Callable

from p2pnode.config.config import CUSTOM_LOOP, Config
from p2pnode.ipc.messages import Evaluation, Ready
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.protocols.resting.bursts import Reading
from p2pnode.protocols.resting.daemon import DaemonBursts
from p2pnode.status.node import TrainerState

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.5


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
        self._bursts = DaemonBursts(ready.steps, uses_optimizer=config.mode_spec.uses_optimizer)
        self._has_changed = asyncio.Event()

    def start_burst(self) -> None:
        """Train until the next plateau."""
        self._bursts.start_burst(self._steps())
        self._has_changed.set()

    def needs_evaluation(self) -> bool:
        """Return True if the patience calls for an evaluation before the regular one."""
        return self._bursts.needs_evaluation(self._steps())

    def on_evaluated(self, result: Evaluation) -> None:
        """Record an evaluation, which may end the burst or the rest."""
        reading = Reading(loss=result.test_loss, samples=result.samples, steps=self._steps())
        self._bursts.record(reading, time.monotonic())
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
