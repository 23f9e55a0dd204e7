"""Make local optimizer steps, and keep their state in a checkpoint.

A step is that of an ordinary training loop: backward pass, clipping, then `optimizer.step()` with
all its hooks. Training from a checkpoint continues as if it had never stopped, bit for bit on a
CPU. If the optimizer's state cannot be restored completely, it is reset and a warning is added.

Occasional faults in the data do not stop training. A batch that fails is skipped, and the next one
replaces a batch without a finite loss. The faulty sample is excluded from then on.

On a GPU, a step waits for the device once, just before `optimizer.step()`. Only if it then finds a
fault does it repeat its batches with a check after each pass, as a CPU always does. An index that
is out of range makes a CUDA device unusable, so it ends the training process.
"""

import math
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors, UnwritableError, pack_value, unpack_value
from p2pnode.learning.forward import call_model
from p2pnode.protocols.encoding.frozen import FrozenWatch
from p2pnode.protocols.encoding.tensors import parameters_of, state_of
from p2pnode.tasks.combined_optimizer import combined, needs_closure
from p2pnode.tasks.evaluation import autocast, find_nonfinite_samples, trained_parameters
from p2pnode.tasks.running_statistics import (
    has_finite_statistics,
    measure_statistics,
    measured_layers,
)
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.batch_feed import BatchError, BatchFeed, NoLossError
from p2pnode.tasks.training.optimizers import (
    copy_rate,
    have_same_structure,
    plain_settings,
    qualified_name,
)
from p2pnode.user_code.errors import failure_location

LEFT_OUT_MAX = 1000  # More excluded samples point to a fault in the task, not in the data.
SEARCHES_MAX = 20  # Batches that are searched for a faulty sample.
REPLACED_SAMPLES_MAX = 32  # If more in a row have no loss, the model is at fault.
# A newcomer has missed the schedule's warm-up, and Adam's first steps move every parameter by the
# whole learning rate. See docs/design/learning.md.
NEWCOMER_WARMUP_STEPS = 20


class LocalSteps:
    """Trains a model on local data, with the task's optimizer.

    Args:
        task: Provides the model, the loss, the optimizer and the batch size.
        samples: Training data.
        rng: Determines the order of `samples`.
        interrupt: Set by another thread to end `learn` after the current step.
        heartbeat: Gets a beat after each step.
    """

    def __init__(
        self,
        task: Task,
        samples: Samples,
        rng: np.random.Generator,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> None:
        self.task = task
        self.model = task.model
        self.samples = samples
        self.interrupt = interrupt
        self._heartbeat = heartbeat
        self.feed = BatchFeed(samples, task.batch_size, rng)
        self.steps = 0
        self._round_losses: list[float] = []
        self._round_failures = 0
        self._failed_batches = 0
        self._last_failure = ""
        self._searches = 0
        self._checks_gradients = False  # Checking the loss is enough until a round diverges.
        self._scaler = torch.amp.GradScaler(samples.device.type, enabled=task.precision == "fp16")
        self._optimizer: Optimizer | None = None
        self._initial_settings: list[dict[str, Json]] = []  # As the task made them.
        self._base_rates: dict[int, Any] = {}  # As the task made them, by group.
        self._wants_closure = False
        self._frozen = {
            key for key, value in parameters_of(self.model).items() if not value.requires_grad
        }
        self._frozen_watch = FrozenWatch(self.model)

    @property
    def trouble(self) -> str:
        """A message about faults in the data, or empty if there were none."""
        faults = self.samples.trouble
        if not self._failed_batches:
            return faults
        skips = (
            f"{self._failed_batches} batches were skipped, the last because {self._last_failure}"
        )
        return f"{faults}; {skips}" if faults else skips

    @property
    def is_exhausted(self) -> bool:
        """See `Steps`."""
        return False

    @property
    def is_interrupted(self) -> bool:
        """True if `advance` returns after one step."""
        return self.interrupt.is_set()

    def reset_optimizer(self) -> None:
        """Discard the optimizer's state."""
        self._optimizer = None

    def give_up_round(self) -> None:
        """Reset the optimizer after a round was rolled back, and check gradients from now on."""
        self._checks_gradients = True
        self.reset_optimizer()

    @property
    def optimizer(self) -> Optimizer:
        """The optimizer. It is created on first use, so never in `scalars` mode."""
        if self._optimizer is None:
            self._optimizer = combined(self.task.optimizer(trained_parameters(self.model)))
            self._initial_settings = plain_settings(self._optimizer)
            self._base_rates = {
                index: copy_rate(group["lr"])
                for index, group in enumerate(self._optimizer.param_groups)
            }
            self._wants_closure = needs_closure(self._optimizer)
            if self._wants_closure and (self.task.accumulate > 1 or self.task.precision == "fp16"):
                raise ConfigError(
                    f"{type(self._optimizer).__name__} can't be used with accumulate or precision "
                    "'fp16'",
                    "remove those options",
                    code=ErrorCode.CONFLICTING_SETTINGS,
                    subject="optimizer",
                )
        return self._optimizer

    def advance(self, steps: int, age: int) -> None:
        """Make `steps` optimizer steps. An interrupt ends them after at least one step.

        Args:
            steps: Number of steps to attempt.
            age: The model's position in the learning-rate schedule.
        """
        self.model.train()
        first_step = self.steps
        for index in range(steps):
            try:
                self._round_losses.append(self.step(age + index))
                self.steps += 1
            except BatchError as error:
                self._round_failures += 1
                self._failed_batches += 1
                self._last_failure = str(error)
            self._heartbeat.beat()
            if self.interrupt.is_set() and self.steps > first_step:
                break

    def skip_to(self, step: int) -> None:
        """Raise `steps` to `step` without training."""
        self.steps = max(self.steps, step)

    def learn(self, steps: int, age: int) -> float:
        """Call `advance`, and return the result of `end_round`."""
        self.advance(steps, age)
        return self.end_round()

    def end_round(self) -> float:
        """Return the round's mean loss, or NaN if most steps failed."""
        losses = self._round_losses
        is_usable = bool(losses) and self._round_failures <= len(losses)
        self._round_losses = []
        self._round_failures = 0
        if not self._wants_closure:  # SAM starts from the last gradient.
            self.optimizer.zero_grad()  # Frees memory for evaluation and merges.
        return sum(losses) / len(losses) if is_usable else math.nan

    def step(self, age: int) -> float:
        """Make one optimizer step and return its loss.

        Raises:
            BatchError: The step could not be made. The model is unchanged.
        """
        optimizer = self.optimizer
        if self.task.schedule is not None:
            self.set_rates(age, min(1.0, (self.steps + 1) / min(age + 1, NEWCOMER_WARMUP_STEPS)))
        if self._wants_closure:
            return self._step_by_closure(optimizer)
        optimizer.zero_grad()
        total = self._compute_gradients()
        if self._scaler.is_enabled():
            # Skips a gradient that isn't finite: then the scale was too large.
            self._scaler.step(optimizer)
            self._scaler.update()
        else:
            try:
                optimizer.step()
            except Exception as error:
                if "closure" not in str(error) or self.task.accumulate > 1:
                    raise
                # SAM's signature makes the closure optional, but its step needs it.
                self._wants_closure = True
                return self._step_by_closure(optimizer)
        return total / self.task.accumulate

    def set_rates(self, age: int, factor: float = 1.0) -> None:
        """Set the learning rates to the task's, times its schedule at `age`, times `factor`."""
        factor *= self.task.schedule(age) if self.task.schedule is not None else 1.0
        for index, group in enumerate(self.optimizer.param_groups):
            # Groups may be added later.
            rate = self._base_rates.setdefault(index, copy_rate(group["lr"]))
            if isinstance(group["lr"], Tensor):
                group["lr"].copy_(rate * factor)
            else:
                group["lr"] = rate * factor

    def _step_by_closure(self, optimizer: Optimizer) -> float:
        """Make a step with an optimizer that evaluates the loss repeatedly, such as L-BFGS."""
        indices, batch = self.feed.next()
        losses: list[float] = []

        def closure() -> Tensor:
            optimizer.zero_grad()
            losses.append(self._backward(indices, batch))
            self._finish_gradients()
            return torch.tensor(losses[-1], device="cpu")

        optimizer.step(closure)  # type: ignore[arg-type]
        return losses[0]

    def _compute_gradients(self) -> float:
        """Compute the gradients of one step, and return the sum of its losses.

        Raises:
            BatchError: A batch or the gradient is unusable.
        """
        batches: Iterable[tuple[Sequence[int], Batch]]
        batches = (self.feed.next() for _ in range(self.task.accumulate))
        if self.samples.device.type != "cpu":
            batches = list(batches)
            if (total := self._try_with_one_wait(batch for _, batch in batches)) is not None:
                return total
            self.optimizer.zero_grad()
        total = sum(self._backward_or_replace(indices, batch) for indices, batch in batches)
        self._finish_gradients()
        return total

    def _try_with_one_wait(self, batches: Iterable[Batch]) -> float | None:
        """Like `_compute_gradients`, but return None after any fault, without its cause."""
        losses = []
        try:
            for batch in batches:
                with autocast(self.task, self.samples.device):
                    outputs = call_model(self.model, batch.inputs)
                    loss = self.task.loss(outputs, batch.targets)
                del outputs  # They may be large, and the backward pass may not need them.
                self._scaler.scale(loss / self.task.accumulate).backward()  # type: ignore[no-untyped-call]
                losses.append(loss.detach().reshape(()))
            # Scaled gradients may overflow, and can be unscaled only once per step.
            norm = 0.0 if self._scaler.is_enabled() else self._clip()
            total = torch.stack(losses).sum(dtype=torch.float32)
            value, checksum = torch.stack([total, total + norm]).tolist()  # The only wait.
        except Exception:
            return None
        if not math.isfinite(checksum):
            return None
        if self._scaler.is_enabled():
            self._finish_gradients()
        return float(value)

    def _finish_gradients(self) -> None:
        """Unscale and clip the gradients. Raises BatchError if their norm is not finite."""
        if self._scaler.is_enabled():
            self._scaler.unscale_(self.optimizer)
            self._clip()
        elif not math.isfinite(self._clip()):
            raise BatchError("the gradient isn't finite, though the loss is")

    def _clip(self) -> Tensor | float:
        """Clip gradients to the task's norm. Return their norm, or 0 if it is not needed."""
        if self.task.clip_norm is None and not self._checks_gradients:
            return 0.0
        parameters = [value for group in self.optimizer.param_groups for value in group["params"]]
        gradients = [value.grad for value in parameters if value.grad is not None]
        norm = nn.utils.get_total_norm(
            [grad.coalesce().values() if grad.is_sparse else grad for grad in gradients]
        )
        if self.task.clip_norm is not None:
            nn.utils.clip_grads_with_norm_(parameters, self.task.clip_norm, norm)
        return norm

    def _backward_or_replace(self, indices: Sequence[int], batch: Batch) -> float:
        """A sample whose labels are all masked has no loss, and may be a whole batch."""
        replacements = REPLACED_SAMPLES_MAX // len(indices)
        for _ in range(replacements):
            try:
                return self._backward(indices, batch)
            except NoLossError as error:
                self._failed_batches += 1
                self._last_failure = str(error)
            indices, batch = self.feed.next()
        return self._backward(indices, batch)

    def _backward(self, indices: Sequence[int], batch: Batch) -> float:
        """Add the gradient of one batch, and return its loss. Raises BatchError."""
        try:
            with autocast(self.task, self.samples.device):
                loss = self.task.loss(call_model(self.model, batch.inputs), batch.targets)
            value = float(loss.detach())
            if math.isfinite(value):
                self._scaler.scale(loss / self.task.accumulate).backward()  # type: ignore[no-untyped-call]
                return value
        except Exception as error:
            raise BatchError(f"failed {failure_location(error)}") from error
        self._exclude_faulty_samples(indices)
        kept = self.samples.kept(indices)
        # If the faulty samples were found, learn from the rest of the batch.
        if 0 < len(kept) < len(indices):
            return self._backward(kept, self.samples.take(kept))
        raise NoLossError(f"the loss is {value}")

    def _exclude_faulty_samples(self, indices: Sequence[int]) -> None:
        """Exclude the samples whose own loss is not finite.

        Skipping the batch is not enough: with little data, every batch has the same samples.
        A NaN in a batch corrupts running statistics, so these are recomputed without it.
        """
        is_corrupted = not has_finite_statistics(self.model)
        if is_corrupted:
            for layer in measured_layers(self.model):
                layer.reset_running_stats()
        if self._searches < SEARCHES_MAX and len(self.samples.left_out) < LEFT_OUT_MAX:
            self._searches += 1
            with suppress(Exception):  # The task may not accept a single sample.
                faulty = find_nonfinite_samples(
                    self.task, self.model, self.samples, indices, self._heartbeat.beat
                )
                self.samples.leave_out(faulty)
        if is_corrupted and (kept := self.samples.kept(indices)):
            measure_statistics(self.model, [self.samples.take(kept)])
        self.model.train()

    def state_dict(self, name: str, tensors: Tensors, warnings: list[str]) -> Json:
        """Return the training state as JSON, and add the model's and optimizer's tensors to
        `tensors`.

        Frozen parameters are left out, because the task provides them.

        Args:
            name: Prefix of the model's tensors.
            tensors: Receives the tensors.
            warnings: Receives a message if the optimizer's state cannot be saved.
        """
        # Keep parameters that changed without a gradient, such as those of a mean teacher.
        frozen = self._frozen - self._frozen_watch.changed()
        tensors |= {
            f"{name}.{key}": value
            for key, value in state_of(self.model).items()
            if key not in frozen
        }
        left_out = {str(index): reason for index, reason in self.samples.left_out.items()}
        optimizer = self._optimizer_state(name, tensors, warnings)
        return {
            "steps": self.steps,
            "order": self.feed.position(),
            "left_out": left_out,
            "optimizer": optimizer,
        }

    def _optimizer_state(self, name: str, tensors: Tensors, warnings: list[str]) -> Json:
        if self._optimizer is None:
            return None
        packed: Tensors = {}
        prefix = "optimizer" if name == "model" else f"{name}_optimizer"
        try:
            state = pack_value(self._optimizer.state_dict(), prefix, packed)
        except UnwritableError as error:
            warnings.append(
                f"the optimizer's state can't be saved ({error}); it will be reset after a restart"
            )
            return None
        tensors |= packed
        scale = self._scaler.state_dict()
        return {
            "kind": qualified_name(self._optimizer),
            "begun": self._initial_settings,
            "state": state,
            "scale": scale,
        }

    def load_state_dict(self, file: CheckpointFile, tree: Json, warnings: list[str]) -> None:
        """Restore the result of `state_dict`, except for the model, which the caller loads.

        If the model is newer than the checkpoint, the batches that it has seen since are skipped.

        Raises:
            ConfigError: The state is damaged.
        """
        self._frozen_watch.add(key for key in self._frozen if f"model.{key}" in file.names)
        try:
            steps = int(tree["steps"])
            order = tree["order"]
            optimizer = tree["optimizer"]
            left_out = tree.get("left_out", {})
            self.samples.leave_out({int(index): str(reason) for index, reason in left_out.items()})
            if self.feed.go_to(order):
                self.feed.skip((self.steps - steps) * self.task.accumulate)
            if optimizer is not None:
                self._load_optimizer(file, optimizer, warnings)
        except (KeyError, TypeError, ValueError) as error:
            raise file.unreadable(error) from None

    def _load_optimizer(self, file: CheckpointFile, tree: Json, warnings: list[str]) -> None:
        if tree["kind"] != qualified_name(self.optimizer):
            warnings.append(
                f"the task's optimizer has changed (it was {tree['kind']}); resetting its state"
            )
            return
        fresh_groups = [dict(group) for group in self.optimizer.param_groups]
        saved_settings = tree["begun"]
        state = unpack_value(tree["state"], file.tensor)
        try:
            self.optimizer.load_state_dict(state)
            if not have_same_structure(state, self.optimizer.state_dict()):
                raise ValueError("loading changed its types or shapes")
            # A setting that the user has edited since overrides the checkpoint's value.
            for group, fresh, new, old in zip(
                self.optimizer.param_groups,
                fresh_groups,
                self._initial_settings,
                saved_settings,
                strict=True,
            ):
                group.update({key: fresh[key] for key in new if old.get(key, new[key]) != new[key]})
            if self._scaler.is_enabled() and tree.get("scale"):
                self._scaler.load_state_dict(tree["scale"])
        except Exception as error:  # This may run the user's code.
            warnings.append(
                f"the optimizer's state can't be loaded ({type(error).__name__}: {error}); "
                "resetting it"
            )
            self.reset_optimizer()
