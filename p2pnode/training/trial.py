"""Trial of a task before a node relies on it: one real training step and one test, on the model
itself, which is then restored.

Owns the steps of the trial, the sentence when it fails, and the findings for `p2pnode check`, which
tries a task without a node. Must leave no trace in the model, nor in any generator of random
numbers.
"""

from __future__ import annotations

import random
import resource
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.config.privacy import Private, private_of
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT
from p2pnode.protocols.encoding import encoding_named, settled
from p2pnode.protocols.encoding.tensors import Role, parameters_of, schema_of, state_of
from p2pnode.tasks.classes import class_names
from p2pnode.tasks.evaluation import (
    autocast,
    device_named,
    evaluate_module,
    evaluating,
    evaluation_batch,
    mean_loss,
    metric_of,
    over_all,
    placed,
)
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples, outputs_for
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.user_errors import failure_location, kind_of
from p2pnode.training.budget import Budget
from p2pnode.training.local_steps import BatchError, LocalSteps
from p2pnode.training.model_files import CheckpointFile
from p2pnode.training.private_steps import PrivateSteps, check_private
from p2pnode.training.watchdog import Heartbeat

# Of a frozen parameter that is copied all the same: a teacher that follows the model changes too.
FROZEN_BYTES_MAX = 1 << 26
TRIAL_S = 10.0  # of private training in `p2pnode check`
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
    with _restored(task.model), torch.random.fork_rng(devices), _same_random_numbers(shard):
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
        metric = _try_test(name, task, test)
        if fault := local.scheduler_fault():
            raise ConfigError(f"task '{name}': {fault}.")
    learned = {
        key
        for key, value in before.items()
        if value.shape == after[key].shape and not torch.equal(value, after[key])
    }
    return Trial(step_s, loss, metric, frozenset(learned))


def _try_reward(name: str, task: Task, samples: Samples, test: Samples) -> Trial:
    """Time the two sides of a probe, and test once. Raises ConfigError."""
    batch = samples.take(range(min(task.batch_size, len(samples))))
    began = time.perf_counter()
    loss = mean_loss(task, task.model, [batch, batch])
    return Trial(time.perf_counter() - began, loss, _try_test(name, task, test), frozenset())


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


def _try_test(name: str, task: Task, test: Samples) -> float | None:
    """Return the metric of a batch."""
    inputs, targets, _ = test.take(range(min(evaluation_batch(task), len(test))))
    metric = metric_of(task)
    try:
        with evaluating(task.model), autocast(task, test.device):
            value = metric.function(outputs_for(task.model, inputs), targets)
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
        return over_all(metric, float(value))
    except (TypeError, ValueError, RuntimeError):
        raise ConfigError(
            f"task '{name}': metric returns {kind_of(value)}; return one number, the mean over "
            "the batch."
        ) from None


@contextmanager
def _restored(model: nn.Module) -> Iterator[None]:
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


@dataclass(frozen=True, slots=True)
class PrivateTrial:
    """Findings of private training.

    `noise`: its multiplier; `rate`: of sampling; `slower`: than a step without privacy.

    `with_privacy`, `without`: the test's `metric` after `steps` steps.
    """

    settings: Private
    noise: float
    rate: float
    lr_factor: float
    in_batches: bool
    step_s: float
    slower: float
    steps: int
    metric: str
    with_privacy: float
    without: float


@dataclass(frozen=True, slots=True)
class Findings:
    """Findings about a task.

    Sizes in bytes; `memory`: the most that this process took, torch included.

    `travels`: the tensors that peers get, `at_home`: trained tensors that they don't get, each a
    name and a shape. `frozen`: number of parameters that aren't trained. `step_s`: seconds of a
    training step; `loss`, `metric`: the untrained model's.
    """

    samples: int
    tests: int
    batch_size: int
    parameters: int
    frozen: int
    size: int
    travels: tuple[str, ...]
    at_home: tuple[str, ...]
    step_s: float
    loss: float
    metric_name: str
    metric: float | None
    memory: int
    trouble: str
    private: PrivateTrial | None


def _try_private(task: Task, private: Private, samples: Samples, tests: Samples) -> PrivateTrial:
    """Train for a few seconds with the noise of the whole budget, then as many steps without."""
    beat = Heartbeat()
    with _restored(task.model):
        local = PrivateSteps(task, samples, Budget(private), threading.Event(), beat)
        rate = local.rate
        factor = local.lr_factor()
        noise = local.budget.noise_for(local.rate)
        began = time.perf_counter()
        while local.steps < private.steps and time.perf_counter() < began + TRIAL_S:
            local.learn(1 + local.steps // 4, local.steps)
        step_s = (time.perf_counter() - began) / local.steps
        steps = local.steps
        scores = [evaluate_module(task, task.model, tests)]
    with _restored(task.model):
        plain = LocalSteps(
            task, task.model, samples, np.random.default_rng(0), threading.Event(), beat
        )
        began = time.perf_counter()
        plain.learn(steps, 0)
        slower = step_s * steps / (time.perf_counter() - began)
        scores.append(evaluate_module(task, task.model, tests))
    with_, without = (loss if metric is None else metric for loss, metric in scores)
    kind = "loss" if scores[0][1] is None else metric_of(task).name
    return PrivateTrial(
        private,
        noise / NOISE_UNIT,
        rate / RATE_UNIT,
        factor,
        local.in_batches,
        step_s,
        slower,
        steps,
        kind,
        with_,
        without,
    )


def inspect_task(
    name: str, shard: Shard, encoding: str, device: str, private: Private | None = None
) -> Findings:
    """Try the task called `name`, with `private` in place of its own.

    Raises ConfigError when a node would refuse it.
    """
    on = device_named(device)
    task = make(name, shard, 0)
    if private := private or private_of(task.private):
        check_private(task)
    placed(task, on)
    samples = Samples.of(task, "train_data", on)
    tests = Samples.of(task, "test_data", on)
    tried = (
        _try_reward(name, task, samples, tests)
        if task.reward
        else try_task(name, task, shard, samples, tests, Heartbeat())
    )
    schema = shared_schema(task, tried.learned)
    parameters = parameters_of(task.model)
    sent = {spec.name for spec in schema.tensors}
    # Tied parameters are sent under one of their names.
    known = {id(parameters[key]) for key in sent if key in parameters}
    at_home = [
        key for key, value in parameters.items() if value.requires_grad and id(value) not in known
    ]
    trained = {id(value): value for value in parameters.values() if value.requires_grad}
    return Findings(
        samples=len(samples),
        tests=len(tests),
        batch_size=task.batch_size,
        parameters=sum(value.numel() for value in trained.values()),
        frozen=sum(value.numel() for value in task.model.parameters() if not value.requires_grad),
        size=encoding_named(settled(encoding, "models")).size_max(schema),
        travels=schema.outline,
        at_home=tuple(f"{key} {'x'.join(map(str, parameters[key].shape))}" for key in at_home),
        step_s=tried.step_s,
        loss=tried.loss,
        metric_name=metric_of(task).name,
        metric=tried.metric,
        memory=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        * (1 if sys.platform == "darwin" else 1024),
        private=_try_private(task, private, samples, tests) if private else None,
        trouble=samples.trouble or tests.trouble,
    )
