"""`SwarmCallback` makes a script with Hugging Face's Trainer peer-to-peer: `Trainer(…,
callbacks=[SwarmCallback("greenhouse")])`.

Owns when the merged model replaces the one that is trained: while it is evaluated or saved, and at
the end. Training never waits for the network. In a job of several processes (`torchrun`,
`accelerate launch`) the first process is the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pnode.integrations.callback import LoopCallback


class _LossHook:
    """Forward hook that keeps the loss of a step. It is copied and pickled with the model."""

    loss: Tensor | None = None

    def __call__(self, model: nn.Module, inputs: Any, outputs: Any) -> None:
        """Keep the loss.

        A Trainer with its own loss has none in the outputs; then merges aren't judged by it.
        """
        if model.training:
            loss = (
                outputs.get("loss")
                if isinstance(outputs, Mapping)
                else getattr(outputs, "loss", None)
            )
            self.loss = None if loss is None else loss.detach()


class SwarmCallback(LoopCallback, TrainerCallback):  # type: ignore[misc]
    """Takes part in a swarm while `Trainer.train` runs. Arguments: see `LoopCallback`."""

    _losses = _LossHook()
    _hook: RemovableHandle | None = None

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        **others: Any,
    ) -> None:
        """Join the swarm.

        Raises ConfigError, one sentence, when that fails. `resume_from_checkpoint` keeps that
        model.
        """
        self._remove_hook()  # left over from a run that an exception has ended
        self._join(model, others.get("train_dataloader"), resume=state.global_step == 0)
        self._losses = _LossHook()
        self._hook = model.register_forward_hook(self._losses)

    def _remove_hook(self) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Exchange models when it is time; then show the merged model if the Trainer evaluates or
        saves next.
        """
        if self.swarm is not None:
            self.swarm.step(self._losses.loss)
            self._show_merged_if_due(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Show the merged model if the Trainer evaluates or saves after the epoch."""
        self._show_merged_if_due(control)

    def _show_merged_if_due(self, control: TrainerControl) -> None:
        if control.should_evaluate or control.should_save:
            self._show_merged()

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Pass the merged model's metrics to `swarm.report` and to the node's status."""
        if self.swarm is not None and self._own is not None:
            figures = others.get("metrics") or {}
            self.swarm.log_metrics(
                {
                    name: float(value)
                    for name, value in figures.items()
                    if isinstance(value, int | float)
                }
            )

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Continue with the model that is trained."""
        self._show_own()

    on_step_begin = on_epoch_begin

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Leave the swarm with the merged model, or with the best one if the Trainer has just
        loaded that.
        """
        self._remove_hook()
        is_best = bool(args.load_best_model_at_end and state.best_model_checkpoint)
        if is_best:
            self._own = None
        self._show_own()
        if self.swarm is not None:
            self.swarm.close(keep=is_best)
            self.swarm = None
