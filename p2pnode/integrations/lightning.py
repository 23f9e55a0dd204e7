"""`SwarmCallback` makes a script with Lightning peer-to-peer: `Trainer(…,
callbacks=[SwarmCallback("greenhouse")])`.

Owns when the merged model replaces the one that is trained: while it is validated or saved, and at
the end. Training never waits for the network. In a job of several processes the first process is
the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnode.integrations.callback import LoopCallback

try:
    from lightning.pytorch import Callback, LightningModule, Trainer, callbacks
except ImportError:  # the same under its other name
    from pytorch_lightning import Callback, LightningModule, Trainer, callbacks

AVERAGING = tuple(
    getattr(callbacks, name)
    for name in ("StochasticWeightAveraging", "WeightAveraging")
    if hasattr(callbacks, name)
)


class SwarmCallback(LoopCallback, Callback):  # type: ignore[misc]
    """Takes part in a swarm while `Trainer.fit` runs. Arguments: see `LoopCallback`."""

    # Optimizer steps done, so that a batch with accumulated gradients doesn't count as a step.
    _steps = 0

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Become the first callback, so that weights which others put into the model stay, such as
        averaged ones.
        """
        trainer.callbacks = sorted(trainer.callbacks, key=lambda one: one is not self)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Join the swarm.

        Raises ConfigError, one sentence, when that fails. A fit with `ckpt_path` keeps that model.
        """
        self._steps = trainer.global_step
        self._join(pl_module, trainer.train_dataloader, resume=self._steps == 0)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Continue with the model that is trained."""
        self._show_own()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Exchange models when it is time. Batches with accumulated gradients are no steps."""
        if self.swarm is not None and trainer.global_step > self._steps:
            self._steps = trainer.global_step
            self.swarm.step(outputs.get("loss") if isinstance(outputs, Mapping) else outputs)
            every = (
                getattr(one, "_every_n_train_steps", 0) for one in trainer.checkpoint_callbacks
            )
            if any(steps and self._steps % steps == 0 for steps in every):
                self._show_merged()  # it is about to be saved

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Validate the merged model; it stays until the next step, so that it is also the one that
        is saved.
        """
        self._show_merged()

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Pass the merged model's metrics to `swarm.report` and to the node's status."""
        if self.swarm is not None:
            self.swarm.log_metrics(
                {
                    name: float(value)
                    for name, value in trainer.callback_metrics.items()
                    if value.numel() == 1
                }
            )

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Show the merged model, which is then saved after the epoch."""
        self._show_merged()

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Save the merged model, at any other time and with more than the weights."""
        if self.swarm is not None and self._own is None:
            self._show_merged()
            checkpoint["state_dict"] = {
                name: value.detach().clone() for name, value in pl_module.state_dict().items()
            }
            self._show_own()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the swarm with the merged model, or with the averaged one if another callback
        averages weights.
        """
        is_averaged = any(isinstance(one, AVERAGING) for one in trainer.callbacks)
        self._show_own()
        if self.swarm is not None:
            self.swarm.close(keep=is_averaged)
            self.swarm = None

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Leave the swarm with the model as it is: other processes of this job may be at another
        step.
        """
        self._show_own()
        if self.swarm is not None:
            self.swarm._abort()
            self.swarm = None
