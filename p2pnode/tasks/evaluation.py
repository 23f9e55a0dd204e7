"""Evaluate models: the loss and the metric over all samples, for the daemon and the simulator.

Evaluation leaves the parameters unchanged, and runs one batch at a time.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import numpy as np
import torch
from torch import nn

from p2pnode.errors import first_line
from p2pnode.learning.forward import call_model, evaluating
from p2pnode.tasks.metrics import (
    Accumulator,
    accuracy,
    describe_torchmetric,
    is_torchmetric,
    make_accumulator,
)
from p2pnode.tasks.partition import Indices
from p2pnode.tasks.samples import Batch, SampleError, Samples
from p2pnode.tasks.task import Metric, Task
from p2pnode.user_code.errors import failure_location

VALIDATION_SAMPLES_MAX = 256  # For the validation check of a merge, which then takes milliseconds.

WITNESSES = 16  # Samples that show whether a model can have a finite loss.
PRECISIONS = {"bf16": torch.bfloat16, "fp16": torch.float16}

Score = tuple[float, float | None]  # The mean loss, and the metric if the task has one.


def evaluate_module(
    task: Task,
    model: nn.Module,
    samples: Samples,
    beat: Callable[[], None] = lambda: None,
    complain: Callable[[str], None] = lambda text: None,
    *,
    report: Callable[[dict[str, float]], None] = lambda values: None,
    observe: Callable[[object, object], None] = lambda outputs, targets: None,
) -> Score:
    """Return the score of a model over all `samples`.

    Args:
        task: Provides the loss, the metric and the batch size.
        model: The model to evaluate.
        samples: The data to evaluate on.
        beat: Called after each batch.
        complain: Called with a message if the metric fails. The metric is then None.
        report: Called with all values by name, if the metric has several.
        observe: Called with the outputs and the targets of each batch.
    """
    metric = resolve_metric(task)
    accumulator: Accumulator | None = None  # Also None once the metric has failed.
    loss_sum = 0.0
    num_samples = 0
    with evaluating(model), autocast(task, samples.device):
        for inputs, targets, size in samples.batches(evaluation_batch(task)):
            outputs = call_model(model, inputs)
            loss_sum += float(task.loss(outputs, targets)) * size
            observe(outputs, targets)
            try:
                if not num_samples:
                    accumulator = make_accumulator(metric, samples.device)
                if accumulator is not None:
                    accumulator.add(outputs, targets, size)
            except Exception as error:
                complain(f"the metric failed {failure_location(error)}")
                accumulator = None
            num_samples += size
            beat()

        value = None
        if accumulator is not None:
            value = _compute_metric(accumulator, complain)
            report(accumulator.named)
    return loss_sum / num_samples, value


def _compute_metric(accumulator: Accumulator, complain: Callable[[str], None]) -> float | None:
    try:
        value = accumulator.compute()
    except Exception as error:  # For example, the AUC of data with a single class.
        complain(f"the metric failed {failure_location(error)}")
        return None
    if value is not None and math.isnan(value):
        complain("the metric is not a number (NaN)")
        return None
    return value


def autocast(task: Task, device: torch.device) -> torch.autocast:
    """Return a context in which forward passes and losses use the task's precision."""
    return torch.autocast(
        device.type, PRECISIONS.get(task.precision or ""), enabled=task.precision is not None
    )


def placed(task: Task, device: torch.device) -> nn.Module:
    """Move the task's model and its loss, which may hold class weights, and return the model."""
    if isinstance(task.loss, nn.Module):
        task.loss.to(device)
    elif type(task.loss) is partial:
        tensors = {
            name: value.to(device)
            for name, value in task.loss.keywords.items()
            if isinstance(value, torch.Tensor)
        }
        task.loss = partial(task.loss, **tensors)
    return task.model.to(device)


def model_device(model: nn.Module) -> torch.device:
    """Return the device of the model's parameters, or the CPU if it has none."""
    return next((value.device for value in model.parameters()), torch.device("cpu"))


def trained_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that require a gradient, once each."""
    return [value for value in model.parameters() if value.requires_grad]


def mean_loss(task: Task, model: nn.Module, batches: Sequence[Batch]) -> float:
    """Return the mean loss of a model over a few batches."""
    with evaluating(model), autocast(task, model_device(model)):
        total = sum(
            float(task.loss(call_model(model, inputs), targets)) * count
            for inputs, targets, count in batches
        )
    return total / sum(batch.size for batch in batches)


def find_nonfinite_samples(
    task: Task,
    model: nn.Module,
    samples: Samples,
    indices: Iterable[int],
    beat: Callable[[], None] = lambda: None,
) -> dict[int, str]:
    """Return the samples whose individual loss is not finite, with a description of each.

    A label or a token id that is out of range leaves a sample without a loss, and counts too.
    If that applies to most samples, the model is at fault and the result is empty. A few samples
    can't show that, so others are tried too.
    """
    indices = list(indices)
    problems = _find_problems(task, model, samples, indices, beat)
    if 2 * len(problems) <= len(indices):
        return problems
    if len(indices) >= WITNESSES:
        return {}
    others = range(0, len(samples), max(1, len(samples) // WITNESSES))[:WITNESSES]
    is_model_sound = 2 * len(_find_problems(task, model, samples, others, beat)) <= len(others)
    return problems if is_model_sound else {}


def _find_problems(
    task: Task, model: nn.Module, samples: Samples, indices: Iterable[int], beat: Callable[[], None]
) -> dict[int, str]:
    problems = dict[int, str]()
    device = model_device(model)
    with evaluating(model), autocast(task, device):
        for index in indices:
            try:
                inputs, targets, _ = samples.take([index])
                loss = float(task.loss(call_model(model, inputs), targets))
            except SampleError:
                continue  # Already recorded in `samples.unreadable`.
            except IndexError as error:
                problems[index] = f"has a value that is out of range: {first_line(error)}"
            else:
                if not math.isfinite(loss):
                    problems[index] = f"has a loss of {loss}"
            beat()
    return problems


def evaluation_batch(task: Task) -> int:
    """Return the batch size for forward passes without gradients."""
    return task.eval_batch_size or task.batch_size


def resolve_metric(task: Task) -> Metric:
    """Return the task's metric. The default is accuracy, and a function provides its own name."""
    if isinstance(task.metric, Metric):
        return task.metric
    if task.metric is None:
        # Unlike a user's metric, `accuracy` returns None if the targets are not classes.
        return Metric(accuracy, "accuracy", percent=True, is_mean=True)  # type: ignore[arg-type]
    if is_torchmetric(task.metric):
        return describe_torchmetric(task.metric)
    name = getattr(task.metric, "__name__", "metric")
    name = name.strip("<>").replace("lambda", "metric").replace("_", " ")
    return Metric(task.metric, name, percent="accuracy" in name)


def validation_indices(
    count: int, rng: np.random.Generator, most: int = VALIDATION_SAMPLES_MAX
) -> Indices:
    """Draw the training samples on which merges are validated.

    They are drawn at random, because the data may be sorted by class.
    """
    return np.sort(rng.permutation(count)[: min(most, VALIDATION_SAMPLES_MAX)])
