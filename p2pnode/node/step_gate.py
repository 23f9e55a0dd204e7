"""Tell a node's core whether it may take local steps, and if not, why."""

from collections.abc import Callable

from p2pnode.config.config import Config
from p2pnode.node.jobs.plateau_watch import PlateauWatch
from p2pnode.node.jobs.progress import TrainingProgress
from p2pnode.node.jobs.sample_intake import SampleIntake
from p2pnode.protocols.api.events import Activity, ActivityChanged, Event, Pause, PauseReason
from p2pnode.status.node import TrainerState


class StepGate:
    """Combines all reasons for which a node takes no steps into the core's one `Pause`.

    Args:
        config: The node's settings.
        progress: Its `is_paused` is kept up to date.
        bursts: None if the node is never satisfied.
        post_event: Passes an event to the core.
    """

    def __init__(
        self,
        config: Config,
        progress: TrainingProgress,
        bursts: SampleIntake | PlateauWatch | None,
        post_event: Callable[[Event], None],
    ) -> None:
        self._config = config
        self._progress = progress
        self._bursts = bursts
        self._post_event = post_event
        self.awaits_weights = False  # True until a training loop has the run's weights.

    def pause(self, is_paused: bool) -> None:
        """Follow the user's wish."""
        self._progress.is_paused = is_paused
        self.update()

    def wait_for_weights(self, awaits_weights: bool) -> None:
        """Begin or end a training loop's wait for the run's weights."""
        self.awaits_weights = awaits_weights
        self.update()

    def follow_bursts(self) -> None:
        """An idle member stands by, so it wakes nobody, and nobody reports it as absent."""
        activity = Activity.SATISFIED if self.is_idle() else Activity.TRAINING
        self._post_event(ActivityChanged(activity))
        self.update()

    def is_idle(self) -> bool:
        """Return True if this node needs no training."""
        if self._config.evaluate_only:
            return True
        return self._bursts is not None and self._bursts.state is not TrainerState.WORKING

    def update(self) -> None:
        """Stop or resume local steps."""
        reason = self._reason()
        is_serving = isinstance(self._bursts, SampleIntake)
        self._post_event(
            Pause(reason is not None, reason or PauseReason.IDLE, is_serving=is_serving)
        )

    def _reason(self) -> PauseReason | None:
        is_paused = self._progress.is_paused
        if is_paused and self._config.mode_spec.exchanges_models:
            return PauseReason.USER  # That also ends the merging of models.
        if self._is_waiting():
            return PauseReason.WAITING  # Even if paused, it must follow the ledger.
        if is_paused:
            return PauseReason.USER
        return PauseReason.IDLE if self.is_idle() else None

    def _is_waiting(self) -> bool:
        has_no_samples = self._bursts is not None and self._bursts.state is TrainerState.NO_SAMPLES
        return self._config.evaluate_only or has_no_samples or self.awaits_weights
