"""Evaluation of models: mean loss and metric over samples, for daemon and simulator alike.

Owns the order of evaluation, the definition of accuracy, and the choice of samples that a merged
model is judged by. Must never change a parameter, nor hold more than a batch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import Model, state_of
from p2pnode.tasks.partition import Indices
from p2pnode.tasks.running_statistics import remember
from p2pnode.tasks.samples import Batch, SampleError, Samples, call_model
from p2pnode.tasks.task import Metric, Task
from p2pnode.tasks.user_errors import failure_location

VALIDATION_SAMPLES_MAX = 256  # of the local training data, for the gate: a few milliseconds

PRECISIONS = {"bf16": torch.bfloat16, "fp16": torch.float16}

Score = tuple[float, float | None]  # mean loss and metric; None where the task has no metric


def evaluate(
    task: Task,
    outputs: Callable[[object], Iterable[object]],
    samples: Samples,
    beat: Callable[[], None] = lambda: None,
    complain: Callable[[str], None] = lambda text: None,
    *,
    with_losses: bool = True,
) -> list[Score]:
    """Return the scores of one or more models over all `samples`. `outputs`: returns the outputs of
    all models for a batch, in a fixed order.

    `beat` is called after each batch. `complain` is called when the metric fails for a model, which
    then has none. `with_losses`: compute losses; else they are zero.
    """
    metric = resolve_metric(task)
    losses = dict[int, float]()
    sums = dict[int, float | None]()
    counted = 0
    for inputs, targets, count in samples.batches(evaluation_batch(task)):
        for index, out in enumerate(outputs(inputs)):
            loss = float(task.loss(out, targets)) if with_losses else 0.0
            losses[index] = losses.get(index, 0.0) + loss * count
            before = sums.get(index, 0.0)
            if before is None:
                continue
            sums[index] = None
            try:
                value = metric.function(out, targets)
            except Exception as error:  # such as an AUC for a batch of one class
                complain(f"the metric failed {failure_location(error)}")
                continue
            if value is None:
                continue
            if math.isnan(value):
                complain("the metric of a batch is not a number (NaN)")
            else:
                sums[index] = before + float(value) * count
        counted += count
        beat()
    return [
        (
            losses[index] / counted,
            None if total is None else finalize_metric(metric, total / counted),
        )
        for index, total in sums.items()
    ]


def finalize_metric(metric: Metric, mean: float) -> float:
    """Return the metric over all test data, given the mean of its batches; infinite where that is
    too large for a float.
    """
    try:
        return (metric.of_mean or float)(mean)
    except OverflowError:  # the perplexity of a model that has diverged
        return math.inf


def evaluate_module(
    task: Task,
    model: nn.Module,
    samples: Samples,
    beat: Callable[[], None] = lambda: None,
    complain: Callable[[str], None] = lambda text: None,
) -> Score:
    """Return the score of one model."""
    with evaluating(model), autocast(task, samples.device):
        [score] = evaluate(
            task, lambda inputs: [call_model(model, inputs)], samples, beat, complain
        )
    return score


def autocast(task: Task, device: torch.device) -> torch.autocast:
    """Return a context in which forward passes and losses have the task's precision."""
    return torch.autocast(
        device.type, PRECISIONS.get(task.precision or ""), enabled=task.precision is not None
    )


def resolve_device(name: str) -> torch.device:
    """Return the device for the setting `device`: auto, cpu or cuda. Raises ConfigError."""
    if name == "auto":
        return torch.device("cuda" if torch.cuda.is_available() else "cpu")
    if name == "cuda" and not torch.cuda.is_available():
        raise ConfigError("device is 'cuda' but torch finds no CUDA device; use 'auto' or 'cpu'.")
    if name not in ("cpu", "cuda"):
        raise ConfigError(f"device is '{name}'; use 'auto', 'cpu' or 'cuda'.")
    return torch.device(name)


def placed(task: Task, device: torch.device) -> nn.Module:
    """Move the task's model to `device`, and its loss, which may hold weights of classes.

    Return the model.
    """
    if isinstance(task.loss, nn.Module):
        task.loss.to(device)
    return task.model.to(device)


def model_device(model: nn.Module) -> torch.device:
    """Return the device of the model's parameters; the CPU if it has none."""
    return next((value.device for value in model.parameters()), torch.device("cpu"))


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
    """Return the samples whose loss alone isn't finite, with the reason.

    Empty if most aren't: then the model is at fault.
    """
    indices = list(indices)
    found = dict[int, str]()
    with evaluating(model), autocast(task, model_device(model)):
        for index in indices:
            try:
                inputs, targets, _ = samples.take([index])
            except SampleError:
                continue  # its fault is known already
            loss = float(task.loss(call_model(model, inputs), targets))
            if not math.isfinite(loss):
                found[index] = f"has a loss of {loss}"
            beat()
    return found if 2 * len(found) <= len(indices) else {}


def evaluation_batch(task: Task) -> int:
    """Return the number of samples in a batch where no gradient is needed."""
    return task.eval_batch_size or task.batch_size


def resolve_metric(task: Task) -> Metric:
    """Return the task's metric, by default the accuracy.

    A plain function's metric has the function's name.
    """
    if isinstance(task.metric, Metric):
        return task.metric
    if task.metric is None:
        return Metric(accuracy, "accuracy", percent=True)  # type: ignore[arg-type]  # None if targets aren't classes
    name = (
        getattr(task.metric, "__name__", "metric")
        .strip("<>")
        .replace("lambda", "metric")
        .replace("_", " ")
    )
    return Metric(task.metric, name, percent="accuracy" in name)


def validation_indices(
    count: int, rng: np.random.Generator, most: int = VALIDATION_SAMPLES_MAX
) -> Indices:
    """Draw, of `count` local training samples, those that judge merged models: at random, since
    data may be sorted by class.
    """
    return np.sort(rng.permutation(count)[: min(most, VALIDATION_SAMPLES_MAX)])


@contextmanager
def evaluating(model: nn.Module) -> Iterator[None]:
    """Put the model into evaluation mode, without autograd in this context."""
    model.eval()
    with torch.no_grad():
        yield


@contextmanager
def holding(model: nn.Module, state: Model) -> Iterator[None]:
    """Give `model` these values while the block runs.

    A buffer whose shape follows the last batch keeps its own.
    """
    live = {
        name: value
        for name, value in state_of(model, state).items()
        if value.shape == state[name].shape
    }
    restore = remember(live.values())
    try:
        for name, value in live.items():
            value.copy_(state[name])
        yield
    finally:
        restore()


def make_forward(model: nn.Module, inputs: object) -> Callable[[Model], object]:
    """Return a function that computes `model`'s outputs for `inputs` with other values in its
    tensors, and restores them.
    """

    def outputs(state: Model) -> object:
        with evaluating(model), holding(model, state):
            return call_model(model, inputs)

    return outputs


def accuracy(outputs: object, targets: object) -> Tensor | None:
    """Return the share of right answers; None if targets aren't class numbers, or outputs haven't
    one value for each class.

    Classes are in dimension 1, as in torch's losses, or in the last, as in language models. Hugging
    Face's classifiers return a dict with them as `logits`. Its language models do too, but their
    logits may be shifted or not, so they have no accuracy here.
    """
    if (
        isinstance(outputs, dict)
        and isinstance(logits := outputs.get("logits"), Tensor)
        and logits.dim() == 2
    ):
        outputs = logits
    if (
        not (isinstance(outputs, Tensor) and isinstance(targets, Tensor))
        or outputs.dim() != targets.dim() + 1
    ):
        return None
    if (
        targets.is_floating_point()
        or targets.is_complex()
        or targets.dtype == torch.bool
        or not outputs.is_floating_point()
    ):
        return None
    dims = [
        dim
        for dim in sorted({1, outputs.dim() - 1})
        if outputs.shape[:dim] + outputs.shape[dim + 1 :] == targets.shape
    ]
    if len(dims) != 1:  # as many classes as words in a sentence: the two dimensions look the same
        return None
    right = outputs.argmax(dims[0]) == targets
    # A loss ignores labels that are no class, such as -100 or 255.
    known = (targets >= 0) & (targets < outputs.shape[dims[0]])
    return (right & known).sum() / known.sum().clamp(min=1)
