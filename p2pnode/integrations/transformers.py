"""Peer-to-peer training for the `Trainer` of Hugging Face transformers.

The shared weights replace the local ones while the model is evaluated or saved. The final model is
loaded before the trainer's last evaluation and checkpoint, so `load_best_model_at_end` considers it
too. In a distributed job (`torchrun`, `accelerate launch`), rank 0 runs the node.
"""

import math
import traceback
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler

from p2pnode.integrations.callback import LoopCallback, TrainerClipping
from p2pnode.integrations.schedule import Schedule
from p2pnode.learning.hooks.unsaved import unsaved
from p2pnode.loop.arguments import count_samples

BY_STEPS_HINT = "use the same max_steps and eval_steps at all sites, and evaluate and save by steps"
SCHEDULE_HINTS = (
    'use the same num_train_epochs at all sites, with eval_strategy and save_strategy "epoch", '
    "and no max_steps",
    f"or {BY_STEPS_HINT}",
)


class _LossHook:
    """A forward hook that keeps the last training loss.

    If the `Trainer` computes the loss itself, the outputs hold none.

    Attributes:
        is_partial: Whether the model has divided `loss` by the items of all accumulated batches.
    """

    loss: Tensor | None = None
    is_partial = False

    def __call__(self, model: nn.Module, args: Any, kwargs: dict[str, Any], outputs: Any) -> None:
        if not model.training:
            return
        self.is_partial = kwargs.get("num_items_in_batch") is not None
        if isinstance(outputs, Mapping):
            loss = outputs.get("loss")
        else:
            loss = getattr(outputs, "loss", None)
        self.loss = None if loss is None else loss.detach()


class SwarmCallback(LoopCallback, TrainerCallback):  # type: ignore[misc]
    """Trains the model in a swarm while Hugging Face's `Trainer.train` runs.

    Evaluations and checkpoints use the shared weights. `metric_for_best_model` is replaced by its
    mean over the members, so that early stopping, a plateau scheduler and `load_best_model_at_end`
    decide alike for all. With `enable_jit_checkpoint`, SIGTERM suspends the run. See `LoopCallback`
    for the arguments and attributes.

    Example:
        ```python
        from p2pnode.integrations.transformers import SwarmCallback

        callback = SwarmCallback("greenhouse")
        trainer = Trainer(model, args, train_dataset=data, callbacks=[callback])
        trainer.train()
        ```
    """

    _loss_hook = _LossHook()
    _losses: tuple[Tensor, ...] = ()  # Of the batches of this step.
    _hook_handle: RemovableHandle | None = None
    _waits_after_epochs = False

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        **kwargs: Any,
    ) -> None:
        """Join the swarm. With `resume_from_checkpoint`, it returns to its last run."""
        self._remove_hook()  # It may be left over from a run that raised an exception.
        loader = kwargs.get("train_dataloader")
        swarm = self._join(
            model,
            loader,
            steps=state.max_steps,
            steps_taken=state.global_step,
            decides=args.metric_for_best_model is not None and args.eval_strategy != "no",
            clipping=_clipping_of(args),
        )
        if (manager := _find_checkpoint_manager()) is not None:
            manager.execute_jit_checkpoint = partial(self._save_and_suspend, manager)
            if args.world_size == 1:  # Other ranks can't take part while rank 0 waits.
                swarm.hooks.call_while_waiting(partial(_save_if_requested, manager))
        decides_by_steps = self._decides_jointly and args.eval_strategy == "steps"
        decides_by_epochs = self._decides_jointly and not decides_by_steps
        self._waits_after_epochs = decides_by_epochs or args.save_strategy == "epoch"
        if decides_by_steps or self._waits_after_epochs:
            epochs = _count_epochs(args, state, loader) if self._waits_after_epochs else 0.0
            self._check_same_schedule(
                self._step_schedule(state, epochs) if decides_by_steps else Schedule(epochs=epochs),
                setting="eval_steps" if decides_by_steps else "max_steps",
                hints=[BY_STEPS_HINT] if self._shares_gradients else SCHEDULE_HINTS,
            )
        self._loss_hook = _LossHook()
        self._losses = ()
        handle = model.register_forward_hook(self._loss_hook, with_kwargs=True)
        self._hook_handle = unsaved(handle)

    def _save_and_suspend(self, manager: Any) -> None:
        """Wrap the checkpoint after SIGTERM, of which the trainer notifies no callback."""
        self._is_preempted = True
        manager.trainer.control.should_training_stop = True
        _clipping_of(manager.trainer.args).give_back()
        with nullcontext() if self.swarm is None else self.swarm.shared():
            type(manager).execute_jit_checkpoint(manager)
        self._leave()

    def _step_schedule(self, state: TrainerState, epochs: float) -> Schedule:
        ratio = state.max_steps / state.eval_steps
        if self._waits_after_epochs:  # Rounding could move an evaluation past the end of an epoch.
            return Schedule(epochs=epochs, evaluations=ratio)
        evaluations = math.ceil(ratio)  # The last evaluation is at the end of every member's plan.
        return Schedule(
            epochs=epochs,
            evaluations=evaluations,
            position=(evaluations - 1) / ratio,
            interval=1 / ratio,
        )

    def _remove_hook(self) -> None:
        if self._hook_handle is not None:
            self._hook_handle.remove()
            self._hook_handle = None

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Keep the loss of a batch whose gradients are accumulated."""
        self._keep_loss()

    def _keep_loss(self) -> None:
        if self._loss_hook.loss is not None:
            self._losses += (self._loss_hook.loss.clone(),)  # The next batch may overwrite it.

    def _take_step_loss(self) -> Tensor | None:
        self._keep_loss()
        losses = self._losses
        self._losses = ()
        if not losses:
            return None
        return torch.stack(losses).sum(0) / (1 if self._loss_hook.is_partial else len(losses))

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Exchange updates, and load the shared weights if the trainer evaluates or saves next."""
        _clipping_of(args).give_back()  # A checkpoint holds the arguments.
        loss = self._take_step_loss()
        if self.swarm is not None:
            self.swarm.step(loss)
        self._prepare_model(control, wait=control.should_evaluate and self._decides_jointly)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Load the shared weights if the trainer evaluates or saves next."""
        self._prepare_model(control, wait=self._waits_after_epochs)

    def _prepare_model(self, control: TrainerControl, *, wait: bool) -> None:
        if self.swarm is not None and control.should_training_stop:
            self._remove_hook()
            self.swarm.hooks.finish()
        elif control.should_evaluate or control.should_save:
            self._hold_shared(wait=wait)
        if self._is_preempted:  # The next job must resume from the checkpoint that exists.
            control.should_evaluate = False
            control.should_save = False

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        logs: dict[str, Any],
        **kwargs: Any,
    ) -> None:
        """Pool the deciding metric. The trainer and all callbacks then read it from `logs`."""
        name = "eval_" + (args.metric_for_best_model or "").removeprefix("eval_")
        if name in logs:
            samples = count_samples(kwargs.get("eval_dataloader"))
            logs.update(self._pool({name: logs[name]}, samples=samples))

    def on_evaluate(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Record the shared model's scalar metrics."""
        if self.swarm is None:
            return
        metrics = kwargs.get("metrics") or {}
        scalars = {
            name: float(value) for name, value in metrics.items() if isinstance(value, int | float)
        }
        self.swarm.hooks.log_metrics(scalars)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Continue training with the local weights."""
        self._release_shared()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Like `on_epoch_begin`. With shared gradients, this step's own must not be clipped."""
        self._release_shared()
        if self._shares_gradients:
            _clipping_of(args).take_over()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave the swarm. The trainer may have just loaded its best model."""
        self._remove_hook()
        self._leave()


def _find_checkpoint_manager() -> Any:
    """Return the calling trainer's `CheckpointManager`, if it has `enable_jit_checkpoint`.

    A callback receives neither the trainer nor the other callbacks.
    """
    for frame, _ in traceback.walk_stack(None):
        if isinstance(handler := frame.f_locals.get("self"), CallbackHandler):
            managers = (getattr(each, "jit_manager", None) for each in handler.callbacks)
            return next(filter(None, managers), None)
    return None


def _save_if_requested(manager: Any) -> None:
    """The trainer looks only between steps, but the awaited member may be preempted too."""
    if manager.is_checkpoint_requested:
        manager.execute_jit_checkpoint()


def _clipping_of(args: TrainingArguments) -> TrainerClipping:
    return TrainerClipping(args, "max_grad_norm")


def _count_epochs(args: TrainingArguments, state: TrainerState, loader: Any) -> float:
    """Return the number of epochs in the plan, or 0 if they have no known length."""
    if args.max_steps <= 0:
        return float(args.num_train_epochs)
    try:
        return float(state.max_steps / math.ceil(len(loader) / args.gradient_accumulation_steps))
    except TypeError:
        return 0.0
