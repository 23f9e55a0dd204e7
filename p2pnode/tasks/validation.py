"""Validate the `Task` that a user's function returned, before a node relies on it.

Validation leaves the model unchanged: it runs in evaluation mode and takes no optimizer step. Lazy
layers are initialized here, however, so it must run under the initialization seed.
"""

import math
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.learning.checks import check_model, check_optimizer, describe_outsiders, optimized_by
from p2pnode.learning.forward import call_model
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks.buffer import SampleBuffer
from p2pnode.tasks.combined_optimizer import combined, needs_closure, parts_of
from p2pnode.tasks.devices import CPU
from p2pnode.tasks.evaluation import (
    PRECISIONS,
    autocast,
    evaluation_batch,
    find_nonfinite_samples,
    model_device,
    placed,
    trained_parameters,
)
from p2pnode.tasks.running_statistics import keep_evaluation_modes
from p2pnode.tasks.samples import Batch, SampleError, Samples, leaves, moved, tensors_in
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Metric, SubspaceAdapter, Task
from p2pnode.user_code.errors import RewardError, describe_type, failure_location

NUM_TRIAL_SAMPLES = 2  # Enough for a layer that needs a batch; more would delay every start.
TRIAL_AGES = (0, 1, 1000, 10_000_000)


def validate(name: str, task: Any, first_order: bool, *, is_known: bool = False) -> Task:
    """Return `task` if it can be trained. For a task with a reward, return a completed copy.

    Args:
        name: The task's name, for error messages.
        task: What the task function returned.
        first_order: Whether to validate the optimizer too.
        is_known: Whether the task has passed validation for another shard. If so, only the training
            data is checked.

    Raises:
        ConfigError: The task is invalid. The error's subject is the field at fault.
    """
    if not isinstance(task, Task):
        raise ConfigError(
            f"task '{name}' returned {type(task).__name__}",
            "return a p2pnode.Task",
            code=ErrorCode.INVALID_TASK,
            subject="task",
        )
    with naming_task(name):
        parse_private(task.private)
        if isinstance(task.model, nn.Module):
            keep_evaluation_modes(task.model)  # First, because the checks switch modes.
        if task.reward:
            return _with_reward(task, task.reward, is_known)
        _check(task, first_order=first_order, is_known=is_known)
    return task


@contextmanager
def naming_task(name: str) -> Iterator[None]:
    """Add the task's name to the message of a ConfigError."""
    try:
        yield
    except ConfigError as error:
        message = f"task '{name}': {error}"
        raise ConfigError(message, code=error.code, subject=error.subject) from error.__cause__


def move_to_device(name: str, task: Task, device: torch.device) -> None:
    """Move a validated task to `device`, and on an accelerator compute one loss there.

    Raises:
        ConfigError: The device cannot hold or run the model or the loss.
    """
    if device.type == "cpu":
        placed(task, device)
        return
    samples = Samples.of(task, "train_data", CPU)
    was_training = task.model.training
    try:
        inputs, targets, _ = samples.first(NUM_TRIAL_SAMPLES)
        placed(task, device).eval()
        with autocast(task, device), torch.set_grad_enabled(not task.reward):
            task.loss(call_model(task.model, moved(inputs, device)), moved(targets, device))
    except Exception as error:
        raise ConfigError(
            f"task '{name}': model and loss failed {failure_location(error)}",
            code=ErrorCode.TRIAL_FAILED,
            subject="device",
        ) from error
    finally:
        task.model.train(was_training)


def _with_reward(task: Task, reward: Callable[[Any, Any], float], is_known: bool) -> Task:
    """Return a validated copy with the negated reward as its loss, and a metric."""
    if any((task.loss, task.optimizer)):
        raise _invalid("reward", "pass either a reward, or a loss and an optimizer, but not both")

    def reward_on_cpu(outputs: Any, targets: Any) -> float:
        if model_device(task.model) != CPU:
            # Unlike `moved`, this keeps the type of a Hugging Face model's outputs.
            outputs, targets = tree_map_only(Tensor, Tensor.cpu, (outputs, targets))
        return reward(outputs, targets)

    def loss(outputs: Any, targets: Any) -> Tensor:
        try:
            value = float(reward_on_cpu(outputs, targets))
        except Exception as error:
            raise RewardError(
                with_hints(
                    f"reward failed {failure_location(error)}",
                    "return one finite number for a batch",
                )
            ) from error
        if not math.isfinite(value):
            raise RewardError(
                with_hints(f"reward is {value}", "return one finite number for a batch")
            )
        return torch.tensor(-value, dtype=torch.float64, device="cpu")

    task = replace(
        task, loss=loss, metric=task.metric or Metric(reward_on_cpu, "reward", is_mean=True)
    )
    with torch.no_grad():
        _check(task, first_order=False, is_known=is_known)
    return task


def _invalid(field: str, message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.INVALID_TASK, subject=field)


def _mismatch(field: str, message: str, *hints: str) -> ConfigError:
    return ConfigError(message, *hints, code=ErrorCode.TASK_DATA_MISMATCH, subject=field)


def _check(task: Task, *, first_order: bool, is_known: bool) -> None:
    if is_known:
        _try_data(task, "train_data")
        return
    _check_model(task.model)
    _check_types(task)
    _check_loss(task)
    _check_numbers(task)
    _check_schedule(task.schedule)
    _try_data(task, "train_data", "test_data")
    if first_order:
        _try_optimizer(task)
    _check_tensors(task)


def _check_types(task: Task) -> None:
    def wrong_type(field: str, expected: str) -> ConfigError:
        return _invalid(
            field, f"{field} is {type(getattr(task, field)).__name__}", f"pass {expected}"
        )

    if not task.reward and not callable(task.loss):
        raise wrong_type("loss", "a function, such as loss(outputs, targets), or pass a reward")
    if not task.reward and not callable(task.optimizer):
        example = "lambda parameters: torch.optim.SGD(parameters, 0.1)"
        raise wrong_type("optimizer", f"a function, such as {example}")
    if not (task.metric is None or isinstance(task.metric, Metric) or callable(task.metric)):
        raise wrong_type("metric", "a function, a torchmetrics object, a p2pnode.Metric or None")
    if isinstance(task.metric, type):
        raise _invalid(
            "metric", "metric is a class", f"pass an instance: {task.metric.__name__}(…)"
        )
    if task.scalars is not None and not isinstance(task.scalars, ScalarsConfig):
        raise wrong_type("scalars", "a p2pnode.ScalarsConfig or None")
    if task.adapter is not None and not isinstance(task.adapter, SubspaceAdapter):
        raise wrong_type("adapter", "a p2pnode.SubspaceAdapter(...) or None")
    if task.adapter is not None and task.share is not None:
        raise _invalid("share", "share has no effect with an adapter", "leave one of them out")
    if isinstance(task.schedule, LRScheduler):
        raise _invalid(
            "schedule",
            "schedule is a torch scheduler",
            "pass a function of the model's age",
        )
    for field in ("schedule", "collate"):
        if getattr(task, field) is not None and not callable(getattr(task, field)):
            raise wrong_type(field, "a function or None")


def _check_tensors(task: Task) -> None:
    try:
        tensors.state_of(task.model)  # Checkpoints also hold the tensors that are not shared.
    except tensors.ModelError as error:
        raise _invalid("model", str(error), "make it a buffer with persistent=False") from None
    try:
        schema = shared_schema(task, base=b"")  # Hashing the frozen parameters is not needed here.
        tensors.check(schema, tensors.state_of(task.model, {spec.name for spec in schema.tensors}))
    except tensors.ModelError as error:
        raise _invalid("model", str(error), "keep it local with Task(share=…)") from None


def _check_model(model: object) -> None:
    if isinstance(model, type) and issubclass(model, nn.Module):
        raise _invalid("model", "model is a class", f"pass an instance: {model.__name__}(…)")
    if not isinstance(model, nn.Module):
        raise _invalid("model", f"model is {type(model).__name__}", "pass a torch.nn.Module")
    check_model(model, code=ErrorCode.INVALID_TASK)


def _check_loss(task: Task) -> None:
    if isinstance(task.loss, type):
        raise _invalid("loss", "loss is a class", f"pass an instance: {task.loss.__name__}(…)")
    if isinstance(task.loss, nn.Module):
        model_ids = {id(value) for value in task.model.parameters()}
        for key, value in task.loss.named_parameters():
            if value.requires_grad and id(value) not in model_ids:
                raise _invalid(
                    "loss",
                    f"the loss has its own '{key}', which isn't trained",
                    "make the loss a part of the model",
                )


def _check_numbers(task: Task) -> None:
    if task.precision is not None and task.precision not in PRECISIONS:
        raise _invalid(
            "precision", f"precision is {task.precision!r}", "pass 'bf16', 'fp16' or None"
        )
    minimums = {"batch_size": 1, "accumulate": 1, "workers": 0}
    if task.eval_batch_size is not None:
        minimums["eval_batch_size"] = 1
    for field, minimum in minimums.items():
        value = getattr(task, field)
        if type(value) is not int or value < minimum:
            raise _invalid(field, f"{field} is {value!r}; expected an integer >= {minimum}")
    norm = task.clip_norm
    if norm is not None and not (isinstance(norm, int | float) and 0 < norm < math.inf):
        raise _invalid("clip_norm", f"clip_norm is {norm!r}; expected a positive number, or None")


def _check_schedule(schedule: Callable[[int], float] | None) -> None:
    if schedule is None:
        return
    for age in TRIAL_AGES:
        try:
            factor = float(schedule(age))
        except Exception as error:
            raise _invalid(
                "schedule",
                f"schedule({age}) failed {failure_location(error)}; it gets the model's age in "
                "steps and returns a factor",
            ) from error
        if not 0 <= factor < math.inf:
            raise _invalid(
                "schedule",
                f"schedule({age}) is {factor}",
                "return a non-negative learning rate factor for every age",
            )


def _find_pair_problem(data: tuple[Any, ...]) -> str | None:
    """Return the problem and its remedy if `data` is not a valid pair of nested tensors."""
    if len(data) != 2:
        return with_hints(f"is a tuple of {len(data)}", "pass a pair (inputs, targets)")
    for part in leaves(data):
        if not isinstance(part, Tensor):
            return with_hints(
                f"has {type(part).__name__} instead of a tensor",
                "convert arrays and lists with torch.as_tensor",
            )
        if part.layout != torch.strided or part.is_nested or part.is_meta:
            return with_hints(
                "has a tensor that is sparse, nested or without values",
                "pass dense tensors, or a Dataset that returns them",
            )
        if not part.dim():
            return with_hints(
                "has scalars, but needs tensors with one row per sample",
                "combine a list with torch.stack",
            )
    counts = [[len(part) for part in tensors_in(side)] for side in data]
    if not all(counts):
        return with_hints("lacks inputs or targets", "pass samples and their targets")
    for side, name in zip(counts, ("inputs", "targets"), strict=True):
        if len(set(side)) > 1:
            return with_hints(
                f"has {name} of different lengths: {', '.join(map(str, side))}",
                "give each tensor one row per sample",
                "for a graph, pass a list with one (inputs, targets) per graph, and collate",
            )
    if counts[0][0] != counts[1][0]:
        return with_hints(
            f"has {counts[0][0]} inputs but {counts[1][0]} targets", "pass one target per sample"
        )
    return None if counts[0][0] else with_hints("is empty", "pass samples and their targets")


def _find_dataset_problem(data: object) -> str | None:
    """Return the problem and its remedy if `data` is not a valid map-style `Dataset`."""
    if isinstance(data, DataLoader):
        return with_hints(
            "is a DataLoader",
            "pass its dataset, and its batch_size, collate_fn and num_workers to Task",
        )
    if isinstance(data, SampleBuffer):
        return with_hints(
            "is a SampleBuffer", "pass its train as train_data, and its test as test_data"
        )
    if isinstance(data, IterableDataset):
        return with_hints(
            "is an IterableDataset, which cannot be shuffled",
            "pass list(dataset), or a Dataset that reads by index",
        )
    if isinstance(data, Mapping) or not (hasattr(data, "__len__") and hasattr(data, "__getitem__")):
        return with_hints(
            f"is {type(data).__name__}, neither a pair of tensors nor a map-style Dataset",
            "pass samples and their targets",
        )
    if isinstance(data, list) and len(data) == 2 and all(isinstance(part, Tensor) for part in data):
        return with_hints("is a list", "pass a tuple (inputs, targets)")
    if isinstance(data, list) and not data:
        return with_hints(
            "is empty", "pass samples, or a p2pnode.SampleBuffer for samples that arrive later"
        )
    return None if len(data) else with_hints("is empty", "pass samples and their targets")


def _try_data(task: Task, *fields: str) -> None:
    """Check the format of the data in `fields`, and compute a loss on a few samples of each."""
    for field in fields:
        data = getattr(task, field)
        problem = (
            _find_pair_problem(data) if isinstance(data, tuple) else _find_dataset_problem(data)
        )
        if problem:
            raise _invalid(field, f"{field} {problem}")
    was_training = task.model.training
    task.model.eval()
    try:
        for field in fields:
            samples = Samples.of(task, field, model_device(task.model))
            size = evaluation_batch(task)
            indices = _trial_indices(getattr(task, field), len(samples))
            for start in range(0, len(indices), size):
                _try_evaluating(field, task, samples, indices[start : start + size])
    finally:
        task.model.train(was_training)


def _try_evaluating(field: str, task: Task, samples: Samples, indices: list[int]) -> None:
    """Name the mode as the cause if a batch fails only in evaluation mode, as a detector's does."""
    try:
        _try_batch(field, task, samples, indices)
    except ConfigError as error:
        task.model.train()  # The task is refused in any case.
        try:
            _try_batch(field, task, samples, indices)
        except ConfigError:
            raise error from error.__cause__
        raise _invalid(
            "model",
            "the model yields a loss only in training mode, but a node also needs one in "
            f"evaluation mode, where {error.headline}",
            "let forward() compute the loss in both modes",
            "or train it in a training loop, with p2pnode.join",
        ) from error.__cause__


def _try_batch(field: str, task: Task, samples: Samples, indices: list[int]) -> None:
    batch = None
    try:
        batch = samples.take(indices)
        with autocast(task, samples.device):
            outputs = call_model(task.model, batch.inputs)
            loss = task.loss(outputs, batch.targets)
    except RewardError:
        raise
    except SampleError as error:
        raise _invalid(field, f"{field}: {error}") from error
    except Exception as error:
        line = f"model and loss don't fit {field}: failed {failure_location(error)}"
        raise _mismatch(field, line, *_hints_for_dtypes(task.model, batch)) from error
    _check_loss_value(field, task, loss, outputs, batch)
    if not torch.isfinite(loss) and not find_nonfinite_samples(task, task.model, samples, indices):
        raise _nonfinite_loss(field, loss, batch)
    # In evaluation mode, a model may use a frozen average of its weights.
    has_frozen = any(not value.requires_grad for value in task.model.parameters())
    if not (task.reward or loss.requires_grad or has_frozen) and trained_parameters(task.model):
        raise _invalid(
            "loss",
            "the loss doesn't depend on the model's parameters",
            "look for a no_grad() or detach() in between",
        )


def _hints_for_dtypes(model: nn.Module, batch: Batch | None) -> list[str]:
    data = tensors_in((batch.inputs, batch.targets)) if batch else ()
    has_float64 = any(value.dtype == torch.float64 for value in data)
    if has_float64 and all(value.dtype != torch.float64 for value in model.parameters()):
        return ["the data are float64, as NumPy makes them, so convert them with .float()"]
    return []


def _check_loss_value(field: str, task: Task, loss: object, outputs: Any, batch: Batch) -> None:
    if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
        raise _invalid(
            "loss",
            f"loss returns {describe_type(loss)}",
            "return a tensor of one floating-point number, the mean over the batch",
        )
    if remedy := _broadcasting_remedy(task.loss, outputs, batch.targets):
        raise _mismatch(
            field,
            f"outputs have shape {tuple(outputs.shape)} and targets {tuple(batch.targets.shape)}, "
            "so every output is compared with every target",
            f"pass {remedy}",
        )


def _nonfinite_loss(field: str, loss: Tensor, batch: Batch) -> ConfigError:
    if any(value.is_floating_point() and value.isnan().any() for value in tensors_in(batch.inputs)):
        message = with_hints(
            f"{field} has missing values (NaN), so its loss is NaN", "impute or remove them"
        )
        return _invalid(field, message)
    message = with_hints(
        f"the loss of the untrained model on {field} is {loss.item()}",
        "normalize the inputs",
        "if most samples have only masked labels, remove those",
    )
    return _mismatch(field, message)


def _broadcasting_remedy(loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> str:
    """Return a remedy if the loss broadcasts (n, 1) against (n,), and otherwise nothing.

    Such a loss compares every output with every target. It therefore stays the same when two
    samples swap their targets, although it changes with the targets' values.
    """
    if not isinstance(outputs, Tensor) or not isinstance(targets, Tensor):
        return ""
    if {outputs.dim(), targets.dim()} != {1, 2} or outputs.numel() != targets.numel():
        return ""
    trial_outputs = torch.tensor([0, 1], device="cpu").to(outputs).reshape(2, *outputs.shape[1:])
    trial_targets = torch.tensor([0, 1], device="cpu").to(targets).reshape(2, *targets.shape[1:])
    # A loss may need more than two samples.
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        baseline = float(loss(trial_outputs, trial_targets))
        swapped = float(loss(trial_outputs, trial_targets.flip(0)))
        shifted = float(loss(trial_outputs, trial_targets + 2))
        ignores_order = math.isclose(baseline, swapped, rel_tol=1e-4)
        if ignores_order and not math.isclose(baseline, shifted, rel_tol=1e-4):
            return "targets.unsqueeze(-1)" if outputs.dim() == 2 else "targets.squeeze(-1)"
    return ""


def _trial_indices(data: object, count: int) -> list[int]:
    """Return the first indices, and those of the lowest and highest label, which may be invalid."""
    labels = data[1] if isinstance(data, tuple) else getattr(data, "targets", None)
    indices = list(range(min(NUM_TRIAL_SAMPLES, count)))
    if (
        isinstance(labels, Tensor)
        and labels.dim() == 1
        and len(labels) == count
        and not labels.is_floating_point()
    ):
        indices = sorted({*indices, int(labels.long().argmin()), int(labels.long().argmax())})
    return indices


def _check_parts(parts: Sequence[torch.optim.Optimizer]) -> None:
    """Check that several optimizers can step in turn, on one gradient."""
    owners = Counter(key for part in parts for key in set(map(id, optimized_by(part))))
    if max(owners.values()) > 1:
        raise _invalid(
            "optimizer",
            "optimizer returns several optimizers that train the same parameter",
            "give each parameter to one of them",
        )
    for part in parts:
        if needs_closure(part):
            raise _invalid(
                "optimizer",
                f"{type(part).__name__} evaluates the loss itself, so it can't be combined",
                "return it alone",
            )


def _try_optimizer(task: Task) -> None:
    """Create and check a throwaway optimizer."""
    try:
        optimizer = combined(task.optimizer(trained_parameters(task.model)))
    except Exception as error:
        raise _invalid("optimizer", f"optimizer failed {failure_location(error)}") from error
    if not isinstance(optimizer, torch.optim.Optimizer):
        has_scheduler = any(isinstance(part, LRScheduler) for part in leaves(optimizer))
        hint = " alone, and pass Task a schedule instead of schedulers" if has_scheduler else ""
        raise _invalid(
            "optimizer",
            f"optimizer returns {type(optimizer).__name__}",
            f"return a torch.optim.Optimizer{hint}",
        )
    check_optimizer(optimizer)
    if len(parts := parts_of(optimizer)) > 1:
        _check_parts(parts)
    if problem := describe_outsiders(optimized_by(optimizer), task.model):
        raise _invalid("optimizer", problem, "make them a part of the model")
    if any("initial_lr" in group for group in optimizer.param_groups):
        raise _invalid(
            "optimizer",
            "optimizer has a torch scheduler (it sets initial_lr), which would start over at "
            "each restart",
            "pass Task a schedule instead, such as schedule=lambda age: 0.999**age",
        )
