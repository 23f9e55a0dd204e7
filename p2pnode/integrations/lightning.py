"""Peer-to-peer training for Lightning.

The shared weights replace the local ones between epochs, while the model is validated or saved, and
when training ends. In a distributed job, rank 0 runs the node.
"""

import math
import signal
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.integrations.callback import LoopCallback, TrainerClipping
from p2pnode.integrations.schedule import Schedule
from p2pnode.loop.arguments import count_samples
from p2pnode.loop.gradients import refuse

try:
    from lightning.pytorch import Callback, LightningModule, Trainer, callbacks
except ImportError:  # The same library under its other name.
    from pytorch_lightning import Callback, LightningModule, Trainer, callbacks

SCHEDULE_HINTS = (
    "use the same max_epochs at all sites, and no max_steps or val_check_interval",
    "use the same max_steps and val_check_interval at all sites, with check_val_every_n_epoch=None",
)


class SwarmCallback(LoopCallback, Callback):  # type: ignore[misc]
    """Trains the model in a swarm while Lightning's `Trainer.fit` runs.

    Evaluations and checkpoints use the shared weights, and each epoch ends like `Swarm.epoch`.
    `EarlyStopping`, `ModelCheckpoint` and `ReduceLROnPlateau` get the members' mean of the metric
    that they monitor, so all members stop at one epoch, and keep the same best model. SIGTERM
    suspends the run, and so does `max_time` before the end of the plan. See `LoopCallback`
    for the arguments and attributes.

    Example:
        ```python
        from p2pnode.integrations.lightning import SwarmCallback

        trainer = lightning.Trainer(callbacks=[SwarmCallback("greenhouse")])
        trainer.fit(model, loader)
        ```
    """

    _steps = 0  # The trainer's global step at the last call of `Swarm.step`.

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Run before other callbacks, to preserve weights that they load, such as averages."""
        trainer.callbacks = sorted(trainer.callbacks, key=lambda callback: callback is not self)
        # Lightning calls no callback for a checkpoint with `weights_only`.
        trainer.save_checkpoint = partial(self._save_shared, trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the swarm. A fit that resumes from `ckpt_path` returns to its last run."""
        clips_values = trainer.gradient_clip_val and trainer.gradient_clip_algorithm == "value"
        if self._shares_gradients and clips_values:
            raise refuse(
                "clips the members' mean by its norm", 'use gradient_clip_algorithm="norm"'
            )
        self._steps = trainer.global_step
        estimate = trainer.estimated_stepping_batches
        steps = estimate if 0 < estimate < math.inf else 0
        if self._plan != math.inf:
            _refuse_local_averages(trainer, steps)
        # Unlike `global_step`, this counts a batch once, however many optimizers it has.
        batches = trainer.fit_loop.epoch_loop._batches_that_stepped
        with _thawing(trainer, pl_module):
            swarm = self._join(
                pl_module,
                trainer.train_dataloader,
                steps=steps,
                steps_taken=max(batches, self._steps_by_limit(trainer, steps)),
                decides=bool(_monitored(trainer)),
                clipping=_clipping_of(trainer),
            )
        swarm.hooks.call_while_waiting(partial(self._stop_if_preempted, trainer))
        steps = steps or swarm.hooks.plan
        if self._decides_by_steps(trainer):
            schedule = _step_schedule(trainer, steps)
        else:
            schedule = Schedule(epochs=_count_epochs(trainer, steps))
        setting = "val_check_interval" if schedule.evaluations else "max_steps"
        self._check_same_schedule(schedule, setting=setting, hints=SCHEDULE_HINTS)
        if self._shares_gradients:
            _clipping_of(trainer).take_over()

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Continue training with the local weights."""
        self._release_shared()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Exchange updates, unless this batch has only accumulated gradients."""
        if self.swarm is None or trainer.global_step <= self._steps:
            return
        self._steps = trainer.global_step
        loss = outputs.get("loss") if isinstance(outputs, Mapping) else outputs
        steps_due = self._steps_by_limit(trainer, self.swarm.hooks.plan) - self.swarm.steps
        for _ in range(max(1, steps_due)):
            if self.swarm is not None:  # It may be suspended during a step.
                self.swarm.step(loss)

    def _steps_by_limit(self, trainer: Trainer, plan: int) -> int:
        """Return the progress toward `max_steps`, which counts the steps of all optimizers."""
        limit: int = trainer.max_steps
        if self._plan is not None or limit <= 0:
            return 0
        return min(int(trainer.global_step), limit) * plan // limit

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the shared weights.

        They stay until the next step, so they are also the ones saved.
        """
        self._check_time_limit(trainer)
        ends_epoch = trainer.is_last_batch and _meets_after_epochs(trainer)
        self._hold_shared(wait=self._decides_jointly or ends_epoch)

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Record the shared model's scalar metrics, and pool those that are monitored."""
        if self.swarm is not None:
            metrics = trainer.callback_metrics
            scalars = {name: float(value) for name, value in metrics.items() if value.numel() == 1}
            self.swarm.hooks.log_metrics(scalars)
        if trainer.state.fn == "fit":  # Also after a suspension.
            self._pool_monitored(trainer, trainer.val_dataloaders)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Load the shared weights for the checkpoint that follows the epoch.

        If members validate within epochs, only some may have just done so. So the calls here must
        differ from those of a validation.
        """
        self._check_time_limit(trainer)
        meets = _meets_after_epochs(trainer)
        self._hold_shared(wait=meets and not self._decides_by_steps(trainer))
        if meets:
            self._pool_monitored(trainer, trainer.train_dataloader, prefix="epoch ")

    def _decides_by_steps(self, trainer: Trainer) -> bool:
        """Return True if members wait for validations that don't only follow epochs."""
        is_whole_epoch = trainer.val_check_batch == trainer.num_training_batches
        follows_epochs = is_whole_epoch and _meets_after_epochs(trainer)
        return self._decides_jointly and trainer.enable_validation and not follows_epochs

    def _pool_monitored(self, trainer: Trainer, loader: Any, *, prefix: str = "") -> None:
        metrics = trainer.callback_metrics
        tensors = {prefix + name: metrics[name] for name in _monitored(trainer) if name in metrics}
        own = {name: float(value) for name, value in tensors.items()}
        for name, value in self._pool(own, samples=count_samples(loader)).items():
            tensors[name].data.fill_(value)  # The trainer refills the mapping from these tensors.

    def _save_shared(self, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        """Wrap `Trainer.save_checkpoint`, which may be called at any time."""
        if self._is_preempted:
            _reopen_epoch(trainer)
        is_held = self.swarm is not None and self.swarm.hooks.has_shared_weights
        self._hold_shared()
        try:
            type(trainer).save_checkpoint(trainer, *args, **kwargs)
        finally:
            if not is_held:
                self._release_shared()

    def _is_out_of_time(self, trainer: Trainer, *, intervals: Collection[str]) -> bool:
        """Return True if a `Timer` with one of these intervals ends the fit before its plan.

        An open-ended run has no plan, so its time limit is its regular end.
        """
        if self.swarm is None or self.swarm.steps >= self.swarm.hooks.plan:
            return False
        timers = (each for each in trainer.callbacks if isinstance(each, callbacks.Timer))
        seconds_left = (timer.time_remaining() for timer in timers if timer._interval in intervals)
        has_expired = any(seconds is not None and seconds <= 0 for seconds in seconds_left)
        return has_expired and bool(trainer.fit_loop._can_stop_early)

    def _check_time_limit(self, trainer: Trainer) -> None:
        """Follow the clock of rank 0, as the `Timer` does. All ranks must call this."""
        if trainer.should_stop:
            is_out_of_time = self._is_out_of_time(trainer, intervals=("step", "epoch"))
            self._is_preempted |= trainer.strategy.broadcast(is_out_of_time)

    def _stop_if_preempted(self, trainer: Trainer) -> None:
        """The trainer looks only between steps, but the awaited member may be preempted too."""
        if trainer.received_sigterm:
            raise SystemExit(128 + signal.SIGTERM)
        # Other ranks can't take part while rank 0 waits.
        if trainer.world_size == 1 and self._is_out_of_time(trainer, intervals=("step",)):
            trainer.should_stop = True
            self._is_preempted = True
            self._leave()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the swarm with the final model. Other callbacks may still load their own."""
        _clipping_of(trainer).give_back()
        self._check_time_limit(trainer)
        self._leave()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the swarm with the local weights. Other ranks may be at a different step."""
        _clipping_of(trainer).give_back()
        if trainer.received_sigterm and trainer.world_size == 1:
            self._is_preempted = True
        elif self.swarm is not None:
            self.swarm.__exit__(type(exception), exception, exception.__traceback__)
        self._leave()


@contextmanager
def _thawing(trainer: Trainer, module: LightningModule) -> Iterator[None]:
    """Share the frozen parameters too, if a callback such as `BackboneFinetuning` may unfreeze."""
    frozen = []
    if any(isinstance(callback, callbacks.BaseFinetuning) for callback in trainer.callbacks):
        floats = (value for value in module.parameters() if value.is_floating_point())
        frozen = [value for value in floats if not value.requires_grad]
    try:
        for parameter in frozen:
            parameter.requires_grad_(True)
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)


def _clipping_of(trainer: Trainer) -> TrainerClipping:
    return TrainerClipping(trainer, "gradient_clip_val")


def _meets_after_epochs(trainer: Trainer) -> bool:
    """Return False if the trainer validates by steps alone. Members' epochs may then differ."""
    return trainer.check_val_every_n_epoch is not None


def _count_epochs(trainer: Trainer, steps: int) -> float:
    """Return the number of epochs after which members meet, or 0 if that is unknown."""
    if not _meets_after_epochs(trainer):
        return 0.0
    if trainer.num_training_batches == math.inf:
        return float(max(0, trainer.max_epochs or 0))
    epoch_steps: int = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    return steps / epoch_steps


def _step_schedule(trainer: Trainer, steps: int) -> Schedule:
    """Return the schedule of a trainer that validates after a number of batches."""
    epochs = _count_epochs(trainer, steps)
    interval = trainer.val_check_batch or 1  # None if it is a duration.
    accumulation = trainer.accumulate_grad_batches
    total_batches = steps * accumulation
    # The interval starts again after this many batches.
    period = trainer.num_training_batches if _meets_after_epochs(trainer) else total_batches
    if not steps or math.inf in (period, interval):
        return Schedule(epochs=epochs, evaluations=total_batches / interval)
    period_steps = math.ceil(period / accumulation)
    periods, remaining_steps = divmod(steps, period_steps)
    validations = periods * (period // interval) + remaining_steps * accumulation // interval
    last_batch = min(period, total_batches) // interval * interval
    last_step = period_steps if last_batch == period else last_batch // accumulation
    return Schedule(
        epochs=epochs,
        evaluations=validations,
        position=last_step / steps,
        interval=max(1, interval // accumulation) / steps,
    )


def _refuse_local_averages(trainer: Trainer, steps: int) -> None:
    for callback in trainer.callbacks:
        if not isinstance(callback, callbacks.WeightAveraging):
            continue
        if any(callback.should_update(step_idx=step) for step in range(steps or 1)):
            raise ConfigError(
                f"{type(callback).__name__} averages this member's local weights after its steps, "
                "so each site would save another model, and a worse one",
                "let its should_update() return `epoch_idx is not None`, which averages the shared "
                "model after each epoch",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="AveragedModel",
            )


def _reopen_epoch(trainer: Trainer) -> None:
    """Lightning takes an epoch that a time limit has cut short for complete, and skips its rest."""
    loop = trainer.fit_loop
    if not loop.epoch_loop._num_ready_batches_reached():
        for counts in (loop.epoch_progress.total, loop.epoch_progress.current):
            counts.processed = counts.started - 1
            counts.completed = counts.started - 1


def _monitored(trainer: Trainer) -> list[str]:
    """Return the names of the metrics on which callbacks and schedulers decide."""
    plateaus = [each for each in trainer.lr_scheduler_configs if each.reduce_on_plateau]
    names = {getattr(each, "monitor", None) for each in (*trainer.callbacks, *plateaus)}
    return sorted(name for name in names if isinstance(name, str))
