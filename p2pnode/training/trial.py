"""Trial of a task before a node relies on it: one real training step and one test, on the model
itself, which is then restored.

Owns the steps of the trial, the sentence when it fails, and the findings for `p2pnode check`, which
tries a task without a node. Must leave no trace in the model, nor in any generator of random
numbers.
"""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import Role, parameters_of, schema_of, state_of
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.evaluation import (
    autocast,
    evaluating,
    evaluation_batch,
    finalize_metric,
    resolve_metric,
)
from p2pnode.tasks.samples import Samples, call_model
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.user_errors import describe_type, failure_location
from p2pnode.training.batch_feed import BatchError
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.watchdog import Heartbeat

# Of a frozen parameter that is copied all the same: a teacher that follows the model changes too.
FROZEN_BYTES_MAX = 1 << 26
BATCHES_TRIED = 3  # of which one must succeed: a damaged sample is no fault of the task


@dataclass(frozen=True, slots=True)
class Trial:
    """Findings of a trial.

    `step_s`: seconds that a training step took; `loss`, `metric`: the untrained model's, on a
    batch.

    `learned`: names of the float buffers outside normalisation layers that the step changed.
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
    resume: Path | None = None,
) -> Trial:
    """Train and test once. Raises ConfigError, one sentence with the user's line, when that fails.

    `resume`: a checkpoint whose optimizer and schedules make that step, so that their hooks see no
    outdated learning rate.
    """
    if task.reward:
        raise ConfigError(
            f"task '{name}' has a reward, and no gradient for another mode; set mode to scalars."
        )
    class_names(task)
    devices = [samples.device] if samples.device.type == "cuda" else []
    with preserving_model(task.model), torch.random.fork_rng(devices), _same_random_numbers(shard):
        local = LocalSteps(
            task, task.model, samples, np.random.default_rng(0), threading.Event(), heartbeat
        )
        if resume is not None:
            with suppress(ConfigError):  # the code that needs this file reports its faults
                file = CheckpointFile(resume)
                local.load_state_dict(file, file.state.get("model"), [])
        before = _float_buffers(task.model)
        loss, step_s = _try_step(name, local)
        after = _float_buffers(task.model)
        local.optimizer.zero_grad()
        metric = try_evaluation(name, task, test)
        if fault := local.scheduler_fault():
            raise ConfigError(f"task '{name}': {fault}.")
    learned = {
        key
        for key, value in before.items()
        if value.shape == after[key].shape and not torch.equal(value, after[key])
    }
    return Trial(step_s, loss, metric, frozenset(learned))


def _try_step(name: str, local: LocalSteps) -> tuple[float, float]:
    """Return loss and seconds of one step."""
    local.model.train()
    for tried in range(1, BATCHES_TRIED + 1):
        began = time.perf_counter()
        try:
            loss = local.step(0)
            return loss, time.perf_counter() - began
        except BatchError as error:
            if tried == BATCHES_TRIED:
                raise ConfigError(
                    f"task '{name}' can't be trained: a step in training mode: {error}; correct it."
                ) from error
        except ConfigError as error:
            raise ConfigError(f"task '{name}': {error}") from None
        except Exception as error:
            raise ConfigError(
                f"task '{name}' can't be trained: its first step failed "
                f"{failure_location(error)}; correct it."
            ) from error
    raise AssertionError("the last try returns or raises")


def try_evaluation(name: str, task: Task, test: Samples) -> float | None:
    """Return the metric of a batch."""
    inputs, targets, _ = test.take(range(min(evaluation_batch(task), len(test))))
    metric = resolve_metric(task)
    try:
        with evaluating(task.model), autocast(task, test.device):
            value = metric.function(call_model(task.model, inputs), targets)
    except Exception as error:
        graph = (
            "; tests run under torch.no_grad(): where a gradient is needed, say torch.enable_grad()"
        )
        hint = graph if "does not require grad" in str(error) else ""
        raise ConfigError(
            f"task '{name}' can't be tested: its metric failed {failure_location(error)}{hint}; "
            "correct it."
        ) from error
    if value is None:
        return None
    try:
        return finalize_metric(metric, float(value))
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(
            f"task '{name}': metric returns {describe_type(value)}; return one number, the mean "
            "over the batch."
        ) from None


@contextmanager
def preserving_model(model: nn.Module) -> Iterator[None]:
    """Restore the tensors of `model` at the end of this context: the same objects with the same
    values.
    """
    was_training = model.training
    before = [
        (place, name, value, value.detach().clone())
        for layer in model.modules()
        for place in (layer._parameters, layer._buffers)
        for name, value in place.items()
        if value is not None
        and (value.requires_grad or place is layer._buffers or value.nbytes <= FROZEN_BYTES_MAX)
    ]
    try:
        yield
    finally:
        with torch.no_grad():
            for place, name, value, values in before:
                place[name] = value  # type: ignore[assignment]  # where it was
                value.copy_(values)
        model.train(was_training)


def _same_random_numbers(shard: Shard) -> ExitStack:
    """Return a context that restores Python's, numpy's and the shard's generators at its end."""
    undo = ExitStack()
    drawn = shard.rng.bit_generator
    undo.callback(setattr, drawn, "state", drawn.state)
    undo.callback(random.setstate, random.getstate())
    undo.callback(np.random.set_state, np.random.get_state())
    return undo


def _float_buffers(model: nn.Module) -> dict[str, Tensor]:
    """Copy the float buffers outside normalisation layers, by schema name, if they are saved with
    the model.
    """
    parameters = parameters_of(model)
    return {
        spec.name: value.clone()
        for spec, value in zip(schema_of(model).tensors, state_of(model).values(), strict=True)
        if spec.name not in parameters and spec.role in (Role.WEIGHT, Role.NORM)
    }
