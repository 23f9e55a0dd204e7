"""Try a task without a node, and collect the findings that `p2pnode check` prints."""

from __future__ import annotations

import resource
import sys
import threading
import time
from dataclasses import dataclass

import numpy as np

from p2pnode.config.privacy import Private, parse_private
from p2pnode.protocols.api.jobs import NOISE_UNIT, RATE_UNIT
from p2pnode.protocols.encoding import encoding_named, settled
from p2pnode.protocols.encoding.tensors import parameters_of
from p2pnode.tasks.evaluation import (
    evaluate_module,
    mean_loss,
    placed,
    resolve_device,
    resolve_metric,
)
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Shard, Task
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.privacy.budget import Budget
from p2pnode.training.privacy.dp_sgd import PrivateSteps, check_private
from p2pnode.training.trial import Trial, preserving_model, try_evaluation, try_task
from p2pnode.training.watchdog import Heartbeat

TRIAL_S = 10.0  # of private training in `p2pnode check`


def _try_reward(name: str, task: Task, samples: Samples, test: Samples) -> Trial:
    """Time the two sides of a probe, and test once. Raises ConfigError."""
    batch = samples.take(range(min(task.batch_size, len(samples))))
    began = time.perf_counter()
    loss = mean_loss(task, task.model, [batch, batch])
    return Trial(time.perf_counter() - began, loss, try_evaluation(name, task, test), frozenset())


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
    with preserving_model(task.model):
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
    with preserving_model(task.model):
        plain = LocalSteps(
            task, task.model, samples, np.random.default_rng(0), threading.Event(), beat
        )
        began = time.perf_counter()
        plain.learn(steps, 0)
        slower = step_s * steps / (time.perf_counter() - began)
        scores.append(evaluate_module(task, task.model, tests))
    with_, without = (loss if metric is None else metric for loss, metric in scores)
    kind = "loss" if scores[0][1] is None else resolve_metric(task).name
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
    on = resolve_device(device)
    task = make(name, shard, 0)
    if private := private or parse_private(task.private):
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
        metric_name=resolve_metric(task).name,
        metric=tried.metric,
        memory=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        * (1 if sys.platform == "darwin" else 1024),
        private=_try_private(task, private, samples, tests) if private else None,
        trouble=samples.trouble or tests.trouble,
    )
