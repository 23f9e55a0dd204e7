"""Local optimizer steps, and their state in a checkpoint.

Owns the optimizer and the order of samples: training from a checkpoint goes on as if it had never
stopped, to the bit on a CPU. A step is that of an ordinary loop: gradients first, then clipping,
then `step()`, with all hooks of the optimizer. Rare faults in the data end nothing: a batch without
a finite loss, or with an error, is left out alone, and the sample at fault from then on. Must never
restore half a state: an optimizer is either as it was, or fresh, and a warning says so.
"""

from __future__ import annotations

import copy
import gc
import inspect
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import parameters_of, state_of
from p2pnode.tasks.evaluation import autocast, find_nonfinite_samples
from p2pnode.tasks.hints import failure_hint, label_range_hint, nonfinite_loss_hint
from p2pnode.tasks.running_statistics import (
    has_finite_statistics,
    measure_statistics,
    measured_layers,
)
from p2pnode.tasks.samples import Batch, Samples, call_model
from p2pnode.tasks.task import Task
from p2pnode.tasks.user_errors import failure_location
from p2pnode.training.batch_feed import BatchError, BatchFeed
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.packing import Json, Tensors, UnwritableError, pack_value, unpack_value
from p2pnode.training.watchdog import Heartbeat

LEFT_OUT_MAX = 1000  # samples that are left out from now on; more are no accident of the data
SEARCHES_MAX = 20  # batches that are searched one by one for the sample at fault


class LocalSteps:
    """Model with its optimizer and its order of samples: the node's own, or the copy that never
    merges.

    `interrupt`: set by another thread to end local steps after the present one. `heartbeat`: gets a
    beat after each step.
    """

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        samples: Samples,
        rng: np.random.Generator,
        interrupt: threading.Event,
        heartbeat: Heartbeat,
    ) -> None:
        self.task = task
        self.model = model
        self.samples = samples
        self.interrupt = interrupt
        self._heartbeat = heartbeat
        self.feed = BatchFeed(samples, task.batch_size, rng)
        self.steps = 0
        self._failed = 0
        self._why = ""
        self._searches = 0
        self._checks_gradients = False  # until a gradient has spoilt a round, the loss tells enough
        self._scaler = torch.amp.GradScaler(samples.device.type, enabled=task.precision == "fp16")
        self._optimizer: Optimizer | None = None
        self._schedulers: list[LRScheduler] = []  # that the task attached to its optimizer
        # Of a discarded optimizer, and its schedulers' states.
        self._rates: tuple[list[Any], list[Json]] | None = None
        self._begun: list[dict[str, Json]] = []  # the optimizer's settings as the task made them
        self._base_rates: dict[int, Any] = {}  # learning rates as the task made them, by group
        self._wants_closure = False
        self._frozen = {
            key: value._version
            for key, value in parameters_of(model).items()
            if not value.requires_grad
        }

    @property
    def trouble(self) -> str:
        """Faults of the data, for people; empty if there are none."""
        failed = (
            f"{self._failed} batches were left out, the last because {self._why}"
            if self._failed
            else ""
        )
        return self.samples.trouble or failed

    def reset_optimizer(self) -> None:
        """Discard the optimizer for a fresh one; schedules go on."""
        if self._optimizer is not None and self._schedulers:
            groups = self._optimizer.param_groups
            self._rates = (
                [group["lr"] for group in groups],
                [scheduler.state_dict() for scheduler in self._schedulers],
            )
        self._optimizer = None

    def give_up_round(self) -> None:
        """Discard the optimizer after a round that isn't kept, and check gradients from now on."""
        self._checks_gradients = True
        self.reset_optimizer()

    @property
    def optimizer(self) -> Optimizer:
        """Optimizer, made on first use: in ledger mode never."""
        if self._optimizer is None:
            trained = [value for value in self.model.parameters() if value.requires_grad]
            self._optimizer, self._schedulers = _with_schedulers(
                lambda: self.task.optimizer(trained)
            )
            self._begun = _settings(self._optimizer)
            self._base_rates = {
                index: _copied(group["lr"])
                for index, group in enumerate(self._optimizer.param_groups)
            }
            closure = inspect.signature(self._optimizer.step).parameters.get("closure")
            self._wants_closure = closure is not None and closure.default is inspect.Parameter.empty
            if self._wants_closure and (self.task.accumulate > 1 or self.task.precision == "fp16"):
                raise ConfigError(
                    f"{type(self._optimizer).__name__} can't be had with accumulate or precision "
                    "'fp16'; leave them out."
                )
            if self._rates is not None and len(self._rates[1]) == len(self._schedulers):
                for group, rate in zip(self._optimizer.param_groups, self._rates[0], strict=False):
                    group["lr"] = rate
                for scheduler, state in zip(self._schedulers, self._rates[1], strict=True):
                    scheduler.load_state_dict(state)
        return self._optimizer

    def scheduler_fault(self) -> str:
        """Return what is wrong with the task's schedulers after the first step; empty if nothing
        is.
        """
        for scheduler in self._schedulers:
            if isinstance(scheduler, OneCycleLR):
                return (
                    "OneCycleLR fails once its total_steps are over, and a node trains on; give "
                    "Task a schedule of the age"
                )
        optimizer = self.optimizer
        if not type(optimizer).__module__.startswith("torch."):
            return ""  # a user's own step may count epochs, and may have no hooks
        if optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
            return ""
        # It may be gone already.
        made = self._schedulers or any("initial_lr" in group for group in optimizer.param_groups)
        if not made or any(
            getattr(scheduler, "last_epoch", 1) > 0 for scheduler in self._schedulers
        ):
            return ""
        stepped = "optimizer.register_step_post_hook(lambda *_: scheduler.step())"
        return (
            f"nothing steps the scheduler that its optimizer gets; add {stepped} where it is made"
        )

    def learn(self, steps: int, age: int) -> float:
        """Do `steps` optimizer steps, or fewer when interrupted, but at least one.

        Return the mean of their losses.

        `age`: the model's, for the schedule. NaN when most steps failed: then the model isn't worth
        keeping, or the data isn't.
        """
        self.model.train()
        total = 0.0
        before = self.steps
        failed = 0
        for index in range(steps):
            try:
                total += self.step(age + index)
                self.steps += 1
            except BatchError as error:
                failed += 1
                self._failed = self._failed + 1
                self._why = str(error)
            self._heartbeat.beat()
            if self.interrupt.is_set():
                break
        if not self._wants_closure:  # SAM begins with the last gradient
            self.optimizer.zero_grad()  # tests and merges use the memory of the gradients
        made = self.steps - before
        return total / made if made and failed <= made else math.nan

    def step(self, age: int) -> float:
        """Make one optimizer step and return its loss.

        Raises BatchError when it can't be made, with the model as it was.
        """
        optimizer = self.optimizer
        if self.task.schedule is not None:
            self.set_rates(age)
        if self._wants_closure:
            return self._step_by_closure(optimizer)
        optimizer.zero_grad()
        total = 0.0
        for _ in range(self.task.accumulate):
            indices, batch = self.feed.next()
            total += self._backward(indices, batch)
        if self._scaler.is_enabled():
            self._scaler.unscale_(optimizer)
            self._clip()
            # Skips a gradient that isn't finite: then the scale was too large.
            self._scaler.step(optimizer)
            self._scaler.update()
        else:
            self._clip()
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
            rate = self._base_rates.setdefault(index, _copied(group["lr"]))
            if isinstance(group["lr"], Tensor):
                group["lr"].copy_(rate * factor)
            else:
                group["lr"] = rate * factor

    def _step_by_closure(self, optimizer: Optimizer) -> float:
        """Make a step of an optimizer that needs loss and gradient several times, such as
        L-BFGS.
        """
        indices, batch = self.feed.next()
        losses: list[float] = []

        def closure() -> Tensor:
            optimizer.zero_grad()
            losses.append(self._backward(indices, batch))
            self._clip()
            return torch.tensor(losses[-1])

        optimizer.step(closure)  # type: ignore[arg-type]
        return losses[0]

    def _clip(self) -> None:
        """Scale gradients down to the task's norm.

        Raises BatchError when one isn't finite, if gradients are checked.
        """
        if self.task.clip_norm is None and not self._checks_gradients:
            return
        mine = [value for group in self.optimizer.param_groups for value in group["params"]]
        gradients = [value.grad for value in mine if value.grad is not None]
        norm = nn.utils.get_total_norm(
            [one.coalesce().values() if one.is_sparse else one for one in gradients]
        )
        if not bool(torch.isfinite(norm)) and not self._scaler.is_enabled():
            raise BatchError("the gradient isn't finite, though the loss is")
        if self.task.clip_norm is not None:
            nn.utils.clip_grads_with_norm_(mine, self.task.clip_norm, norm)

    def _backward(self, indices: Sequence[int], batch: Batch) -> float:
        """Add the gradient of one batch, and return its loss. Raises BatchError."""
        outputs: Any = None
        device = self.samples.device.type
        try:
            with autocast(self.task, self.samples.device):
                outputs = call_model(self.model, batch.inputs)
                if device == "cuda" and label_range_hint(outputs, batch.targets):
                    on_cpu = (
                        copy.deepcopy(self.task.loss).cpu()
                        if isinstance(self.task.loss, nn.Module)
                        else self.task.loss
                    )
                    # Raises an error there; on the device it ends the process.
                    on_cpu(outputs.cpu(), batch.targets.cpu())
                loss = self.task.loss(outputs, batch.targets)
            value = float(loss.detach())
            if math.isfinite(value):
                self._scaler.scale(loss / self.task.accumulate).backward()  # type: ignore[no-untyped-call]
                return value
        except Exception as error:
            raise BatchError(
                f"failed {failure_location(error)}{failure_hint(self.model, outputs, batch)}"
            ) from error
        self._search(indices)
        kept = self.samples.kept(indices)
        # The samples at fault are known: the rest of the batch can be used.
        if 0 < len(kept) < len(indices):
            return self._backward(kept, self.samples.take(kept))
        raise BatchError(f"the loss is {value}{nonfinite_loss_hint(batch)}")

    def _search(self, indices: Sequence[int]) -> None:
        """Find the samples that alone make the loss infinite or NaN, and leave them out from now
        on.

        A batch with a NaN in it spoils running statistics: they are measured again, without it.
        """
        spoilt = not has_finite_statistics(self.model)
        if spoilt:
            for layer in measured_layers(self.model):
                layer.reset_running_stats()
        if self._searches < SEARCHES_MAX and len(self.samples.left_out) < LEFT_OUT_MAX:
            self._searches += 1
            with suppress(Exception):  # the task may not accept a single sample
                self.samples.left_out |= find_nonfinite_samples(
                    self.task, self.model, self.samples, indices, self._heartbeat.beat
                )
        if spoilt and (kept := self.samples.kept(indices)):
            measure_statistics(self.model, [self.samples.take(kept)])
        self.model.train()

    # --- checkpoints ------------------------------------------------------------------------------

    def state_dict(self, name: str, tensors: Tensors, warnings: list[str]) -> Json:
        """Return the whole state but for the model, which goes into `tensors` under `name`, with
        the optimizer's tensors.

        Frozen parameters aren't kept: the task has them.
        """
        parameters = parameters_of(self.model)
        # A teacher isn't frozen.
        frozen = {
            key for key, version in self._frozen.items() if parameters[key]._version == version
        }
        tensors |= {
            f"{name}.{key}": value
            for key, value in state_of(self.model).items()
            if key not in frozen
        }
        left_out = {str(index): why for index, why in self.samples.left_out.items()}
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
        own: Tensors = {}
        prefix = "optimizer" if name == "model" else f"{name}_optimizer"
        try:
            state = pack_value(self._optimizer.state_dict(), prefix, own)
            schedulers = pack_value(
                [scheduler.state_dict() for scheduler in self._schedulers], prefix, own
            )
        except UnwritableError as error:
            warnings.append(
                f"the optimizer's state can't be kept ({error}): after a restart it begins again"
            )
            return None
        tensors |= own
        scale = self._scaler.state_dict()
        return {
            "kind": _kind(self._optimizer),
            "begun": self._begun,
            "state": state,
            "schedulers": schedulers,
            "scale": scale,
        }

    def load_state_dict(self, file: CheckpointFile, tree: Json, warnings: list[str]) -> None:
        """Restore the state of `state_dict`, except for the model, which the caller loads.

        Raises ConfigError when it is damaged.

        If the model is of another step than the checkpoint, as many batches are skipped as the
        steps differ.
        """
        try:
            steps = int(tree["steps"])
            order = tree["order"]
            optimizer = tree["optimizer"]
            self.samples.left_out |= {
                int(index): str(why) for index, why in tree.get("left_out", {}).items()
            }
            if self.feed.go_to(order):
                self.feed.skip((self.steps - steps) * self.task.accumulate)
            if optimizer is not None:
                self._load_optimizer(file, optimizer, warnings)
        except (KeyError, TypeError, ValueError) as error:
            raise file.unreadable(error) from None

    def _load_optimizer(self, file: CheckpointFile, tree: Json, warnings: list[str]) -> None:
        if tree["kind"] != _kind(self.optimizer):
            warnings.append(
                f"the task has another optimizer than before ({tree['kind']}): it begins again"
            )
            return
        made = [dict(group) for group in self.optimizer.param_groups]
        now = self._begun
        begun = tree["begun"]
        state = unpack_value(tree["state"], file.tensor)
        try:
            self.optimizer.load_state_dict(state)
            if not _alike(state, self.optimizer.state_dict()):
                raise ValueError("it takes it for something else")
            for group, own, new, old in zip(
                self.optimizer.param_groups, made, now, begun, strict=True
            ):
                group.update({key: own[key] for key in new if old.get(key, new[key]) != new[key]})
            kept = unpack_value(tree.get("schedulers", ["list"]), file.tensor)
            if len(kept) == len(self._schedulers):
                for scheduler, its in zip(self._schedulers, kept, strict=True):
                    scheduler.load_state_dict(its)
            if self._scaler.is_enabled() and tree.get("scale"):
                self._scaler.load_state_dict(tree["scale"])
        except Exception as error:  # may be the user's code
            warnings.append(
                f"the optimizer doesn't take its state back ({type(error).__name__}: {error}): it "
                "begins again"
            )
            self.reset_optimizer()


def _with_schedulers(make: Callable[[], Optimizer]) -> tuple[Optimizer, list[LRScheduler]]:
    """Return a new optimizer, and the schedulers attached to it meanwhile, in the order they were
    made.

    Neither torch nor the task lists these schedulers, so the garbage collector is asked for
    referrers of the optimizer. Asking it for all objects would spoil tuples that other threads are
    just making (SystemError).
    """
    was_enabled = gc.isenabled()
    gc.disable()  # else new objects would be in several places
    try:
        optimizer = make()
        found = gc.get_referrers(optimizer)  # a scheduler, or the dictionary of its attributes
        found += [
            owner
            for one in found
            if type(one) is dict and one.get("optimizer") is optimizer
            for owner in gc.get_referrers(one)
        ]
        return optimizer, list(
            {id(one): one for one in found if issubclass(type(one), LRScheduler)}.values()
        )
    finally:
        if was_enabled:
            gc.enable()


def _copied(rate: Any) -> Any:
    return rate.clone() if isinstance(rate, Tensor) else rate


def _kind(optimizer: Optimizer) -> str:
    return f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"


def _settings(optimizer: Optimizer) -> list[dict[str, Json]]:
    """Return the settings that may change in a task's code between two runs; a changed setting
    overrides the checkpoint's.
    """
    return [dict(_plain(group)) for group in optimizer.param_groups]


def _plain(group: dict[str, Any]) -> Iterator[tuple[str, Json]]:
    for key, value in group.items():
        held: Tensors = {}
        with suppress(UnwritableError):
            tree = pack_value(value, "", held)
            if not held:
                yield key, tree


def _alike(one: Any, other: Any) -> bool:
    """Return True if two states have tensors of the same shapes and dtypes in the same places;
    loading may have narrowed them.
    """
    if isinstance(one, Tensor):
        return isinstance(other, Tensor) and (one.shape, one.dtype) == (other.shape, other.dtype)
    if isinstance(one, dict):
        return (
            isinstance(other, dict)
            and one.keys() == other.keys()
            and all(_alike(one[key], other[key]) for key in one)
        )
    if isinstance(one, list | tuple):
        return (
            isinstance(other, list | tuple)
            and len(one) == len(other)
            and all(map(_alike, one, other))
        )
    return True
