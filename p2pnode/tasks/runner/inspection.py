"""Try a task without a node, and collect the findings that `p2pnode check` prints."""

import threading
import time
from dataclasses import dataclass

import torch

from p2pnode.config.privacy import Private
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.privacy.budget import Budget
from p2pnode.protocols.encoding.tensors import HALF_DTYPES, parameters_of
from p2pnode.tasks.adapter import adapt, choose_bases
from p2pnode.tasks.buffer import buffer_of
from p2pnode.tasks.devices import select_device, suggesting_cpu
from p2pnode.tasks.evaluation import mean_loss, resolve_metric, trained_parameters
from p2pnode.tasks.loading import make
from p2pnode.tasks.runner.startup import load_data
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.dp_sgd import DpSgdSteps, resolve_private
from p2pnode.tasks.training.trial import Trial, try_evaluation, try_task


def _try_reward(name: str, task: Task, samples: Samples, test: Samples) -> Trial:
    """Time the two evaluations behind one scalar gradient, and evaluate once."""
    batch = samples.first(task.batch_size)
    started = time.perf_counter()
    loss = mean_loss(task, task.model, [batch, batch])
    return Trial(time.perf_counter() - started, loss, try_evaluation(name, task, test), frozenset())


@dataclass(frozen=True, slots=True, kw_only=True)
class PrivateTrial:
    """The findings of a private step.

    Attributes:
        noise: The noise multiplier.
        rate: The sampling rate.
    """

    settings: Private
    noise: float
    rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """The findings about a task.

    Attributes:
        device: The torch device that the task ran on.
        needed_mode: The mode to set if the default does not suit the task, or else empty.
        tests: Number of test samples.
        has_buffer: Whether the data is a `SampleBuffer`, of which only the example was tried.
        frozen: Number of parameters that are not trained.
        travels: Name and shape of each tensor that peers receive.
        local_tensors: Name and shape of each trained tensor that they do not receive.
        step_s: Duration of a training step, in seconds.
        loss: The untrained model's loss on one batch.
        metric: Its metric on one batch.
    """

    device: str
    needed_mode: str
    samples: int
    has_buffer: bool
    tests: int
    batch_size: int
    parameters: int
    frozen: int
    travels: tuple[str, ...]
    local_tensors: tuple[str, ...]
    step_s: float
    loss: float
    metric_name: str
    metric: float | None
    trouble: str
    private: PrivateTrial | None


def _try_private(task: Task, private: Private, samples: Samples) -> PrivateTrial:
    """Take one step with the noise of the whole budget."""
    local = DpSgdSteps(task, samples, Budget(private), threading.Event(), Heartbeat())
    noise = local.noise
    local.learn(1, 0)
    return PrivateTrial(settings=private, noise=noise, rate=local.rate)


def _needed_mode(task: Task) -> str:
    if task.reward:
        return "scalars"
    dtypes = {value.dtype for value in trained_parameters(task.model)}
    return "" if dtypes <= {torch.float32, *HALF_DTYPES} else "models"


def inspect_task(name: str, shard: Shard, device: str, private: Private | None = None) -> Findings:
    """Try the task called `name`. `private` overrides the task's own privacy budget.

    Raises:
        ConfigError: A node would refuse the task.
    """
    torch_device = select_device(device)
    task = make(name, shard, 0)
    private = resolve_private(task, private)
    with suggesting_cpu(torch_device):
        data = load_data(name, task, shard, torch_device)
        if task.adapter is not None:
            adapt(task, choose_bases(task, is_private=private is not None))
        if task.reward:
            trial = _try_reward(name, task, data.train, data.test)
        else:
            trial = try_task(name, task, shard, data.train, data.test, Heartbeat())
    schema = shared_schema(task, trial.learned)
    parameters = parameters_of(task.model)
    sent = {spec.name for spec in schema.tensors}
    # Tied parameters are sent under one of their names.
    sent_ids = {id(parameters[key]) for key in sent if key in parameters}
    local_tensors = [
        key
        for key, value in parameters.items()
        if value.requires_grad and id(value) not in sent_ids
    ]
    return Findings(
        device=str(torch_device),
        needed_mode=_needed_mode(task),
        samples=len(data.train),
        has_buffer=buffer_of(task) is not None,
        tests=len(data.test),
        batch_size=task.batch_size,
        parameters=sum(value.numel() for value in trained_parameters(task.model)),
        frozen=sum(value.numel() for value in task.model.parameters() if not value.requires_grad),
        travels=schema.outline,
        local_tensors=tuple(
            f"{key} {'x'.join(map(str, parameters[key].shape))}" for key in local_tensors
        ),
        step_s=trial.step_s,
        loss=trial.loss,
        metric_name=resolve_metric(task).name,
        metric=trial.metric,
        private=_try_private(task, private, data.train) if private else None,
        trouble=data.train.trouble or data.test.trouble,
    )
