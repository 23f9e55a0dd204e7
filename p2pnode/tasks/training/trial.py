"""Try a task before a node relies on it, with one real training step and one evaluation.

The trial runs on the task's own model, and leaves no trace in it or in any random number generator.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.forward import call_model, evaluating
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.protocols.encoding.tensors import Role, parameters_of, schema_of, state_of
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.evaluation import autocast, evaluation_batch, resolve_metric
from p2pnode.tasks.metrics import NotANumber, make_accumulator
from p2pnode.tasks.samples import Batch, Samples
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.batch_feed import BatchError
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.validation import naming_task
from p2pnode.user_code.errors import describe_type, failure_location

# Frozen parameters up to this size are restored too, because a mean teacher changes in a step.
FROZEN_BYTES_MAX = 1 << 26
BATCHES_TRIED = 3  # One must succeed. A damaged sample is not the task's fault.


@dataclass(frozen=True, slots=True)
class Trial:
    """The findings of a trial.

    Attributes:
        step_s: Duration of a training step, in seconds.
        loss: The untrained model's loss on one batch.
        metric: Its metric on one batch.
        learned: Names of the float buffers outside normalization layers that the step changed.
    """

    step_s: float
    loss: float
    metric: float | None
    learned: frozenset[str]


def try_task(
    name: str,
    task: Task,
    shard: Shard,
    samples: Samples,
    test: Samples,
    heartbeat: Heartbeat,
) -> Trial:
    """Train and evaluate once.

    Args:
        name: The task's name in error messages.

    Raises:
        ConfigError: The task failed. The message names the line in the user's code.
    """
    if task.reward:
        raise ConfigError(
            f"task '{name}' has a reward instead of a differentiable loss",
            "set mode to scalars",
            code=ErrorCode.UNSUITABLE_MODE,
            subject="reward",
        )
    class_names(task)
    with _preserving_model(task.model), keeping_random_state(task.model), _preserving_rng(shard):
        local = LocalSteps(task, samples, np.random.default_rng(0), threading.Event(), heartbeat)
        before = _float_buffers(task.model)
        loss, step_s = _try_step(name, local)
        after = _float_buffers(task.model)
        local.optimizer.zero_grad()
        metric = try_evaluation(name, task, test, heartbeat.beat)
    learned = {
        key
        for key, value in before.items()
        if value.shape == after[key].shape and not torch.equal(value, after[key])
    }
    return Trial(step_s, loss, metric, frozenset(learned))


def _try_step(name: str, local: LocalSteps) -> tuple[float, float]:
    """Return the loss and the duration of one step."""
    local.model.train()
    for attempt in range(1, BATCHES_TRIED + 1):
        began = time.perf_counter()
        try:
            with naming_task(name):
                loss = local.step(0)
            return loss, time.perf_counter() - began
        except BatchError as error:
            if attempt == BATCHES_TRIED:
                raise _untrainable(name, f"a step in training mode: {error}") from error
        except ConfigError:
            raise
        except Exception as error:
            raise _untrainable(name, f"its first step failed {failure_location(error)}") from error
    raise AssertionError("the last try returns or raises")


def _untrainable(name: str, reason: str) -> ConfigError:
    return ConfigError(
        f"task '{name}' can't be trained: {reason}",
        code=ErrorCode.TRIAL_FAILED,
        subject="task",
    )


def try_evaluation(
    name: str, task: Task, test: Samples, beat: Callable[[], None] = lambda: None
) -> float | None:
    """Return the metric of one batch, or of all if it is undefined for that. Raise ConfigError."""
    first = test.first(evaluation_batch(task))
    with suppress(ConfigError):  # For example, the AUC of a batch with a single class.
        value = try_metric(name, task, [first], test.device, beat)
        if value is None or not math.isnan(value):
            return value
    return try_metric(name, task, test.batches(evaluation_batch(task)), test.device, beat)


def try_metric(
    name: str, task: Task, batches: Iterable[Batch], device: torch.device, beat: Callable[[], None]
) -> float | None:
    """Return the metric of `batches`. Raise ConfigError if it fails."""
    try:
        accumulator = make_accumulator(resolve_metric(task), device)
        with evaluating(task.model), autocast(task, device):
            for inputs, targets, size in batches:
                accumulator.add(call_model(task.model, inputs), targets, size)
                beat()
            return accumulator.compute()
    except NotANumber as error:
        raise ConfigError(
            f"task '{name}': metric returns {describe_type(error.value)}",
            "return one number",
            code=ErrorCode.TRIAL_FAILED,
            subject="metric",
        ) from None
    except Exception as error:
        remedy = "let the metric take a batch's outputs and targets"
        if "does not require grad" in str(error):
            remedy = "use torch.enable_grad(), because evaluation runs under torch.no_grad()"
        raise ConfigError(
            f"task '{name}' can't be evaluated: its metric failed {failure_location(error)}",
            remedy,
            code=ErrorCode.TRIAL_FAILED,
            subject="metric",
        ) from error


@contextmanager
def _preserving_model(model: nn.Module) -> Iterator[None]:
    """Restore the model's tensors on exit, as the same objects with the same values."""
    was_training = model.training
    before = [
        (registry, name, value, value.detach().clone())
        for layer in model.modules()
        for registry in (layer._parameters, layer._buffers)
        for name, value in registry.items()
        if value is not None
        and (value.requires_grad or registry is layer._buffers or value.nbytes <= FROZEN_BYTES_MAX)
    ]
    try:
        yield
    finally:
        with torch.no_grad():
            for registry, name, value, values in before:
                registry[name] = value  # type: ignore[assignment]
                value.copy_(values)
        model.train(was_training)


def _preserving_rng(shard: Shard) -> ExitStack:
    """Return a context that restores the shard's generator on exit."""
    undo = ExitStack()
    shard_generator = shard.rng.bit_generator
    undo.callback(setattr, shard_generator, "state", shard_generator.state)
    return undo


def _float_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Copy the persistent float buffers outside normalization layers."""
    parameters = parameters_of(model)
    return {
        spec.name: value.clone()
        for spec, value in zip(schema_of(model).tensors, state_of(model).values(), strict=True)
        if spec.name not in parameters and spec.role in (Role.WEIGHT, Role.NORM)
    }
