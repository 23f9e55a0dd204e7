"""Peer-to-peer training for the `Trainer` of Hugging Face transformers.

The merged weights replace the local ones while the model is evaluated or saved, and at the end of
training. Training never waits for the network. In a distributed job (`torchrun`,
`accelerate launch`), rank 0 runs the node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from p2pnode.integrations.callback import LoopCallback


class _LossHook:
    """A forward hook that keeps the last training loss. It is copied and pickled with the model.

    If the `Trainer` computes the loss itself, the outputs hold none, and merges are not validated.
    """

    loss: Tensor | None = None

    def __call__(self, model: nn.Module, inputs: Any, outputs: Any) -> None:
        if not model.training:
            return
        if isinstance(outputs, Mapping):
            loss = outputs.get("loss")
        else:
            loss = getattr(outputs, "loss", None)
        self.loss = None if loss is None else loss.detach()


class SwarmCallback(LoopCallback, TrainerCallback):  # type: ignore[misc]
    """Keeps the model in a swarm while `Trainer.train` runs. Takes the arguments of `p2pnode.join`.

    Example:
        ::

            callback = SwarmCallback("greenhouse")
            trainer = Trainer(model, args, train_dataset=data, callbacks=[callback])
            trainer.train()
    """

    _loss_hook = _LossHook()
    _hook_handle: RemovableHandle | None = None

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        **kwargs: Any,
    ) -> None:
        """Join the swarm. With `resume_from_checkpoint`, that checkpoint's weights are kept."""
        self._remove_hook()  # It may be left over from a run that raised an exception.
        self._join(model, kwargs.get("train_dataloader"), resume=state.global_step == 0)
        self._loss_hook = _LossHook()
        self._hook_handle = model.register_forward_hook(self._loss_hook)

    def _remove_hook(self) -> None:
        if self._hook_handle is not None:
            self._hook_handle.remove()
            self._hook_handle = None

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Exchange updates, and load the merged weights if the trainer evaluates or saves next."""
        if self.swarm is not None:
            self.swarm.step(self._loss_hook.loss)
            self._swap_in_merged_if_due(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Load the merged weights if the trainer evaluates or saves next."""
        self._swap_in_merged_if_due(control)

    def _swap_in_merged_if_due(self, control: TrainerControl) -> None:
        if control.should_evaluate or control.should_save:
            self._swap_in_merged()

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Record the merged model's scalar metrics."""
        if self.swarm is None or self._local_state is None:
            return
        metrics = kwargs.get("metrics") or {}
        scalars = {
            name: float(value) for name, value in metrics.items() if isinstance(value, int | float)
        }
        self.swarm.log_metrics(scalars)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Continue training with the local weights."""
        self._restore_local()

    on_step_begin = on_epoch_begin

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave the swarm with the merged weights, unless the trainer has just loaded its best
        model.
        """
        self._remove_hook()
        is_best = bool(args.load_best_model_at_end and state.best_model_checkpoint)
        if is_best:
            self._local_state = None
        self._restore_local()
        if self.swarm is not None:
            self.swarm.close(keep=is_best)
            self.swarm = None
