"""Validation of the `Task` that a user's function returned, before a node relies on it.

Owns the checks of a `Task`. Must never change the model it tries: everything runs in evaluation
mode and no step is taken. Lazy layers get their shapes here, though, so it runs under the
initialisation seed.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset

from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.tasks.evaluation import (
    PRECISIONS,
    autocast,
    evaluation_batch,
    find_nonfinite_samples,
    model_device,
)
from p2pnode.tasks.hints import failure_hint
from p2pnode.tasks.samples import SampleError, Samples, call_model, leaves, tensors_in
from p2pnode.tasks.sharing import shared_schema
from p2pnode.tasks.task import Metric, Task
from p2pnode.tasks.user_errors import RewardError, describe_type, failure_location

TRIED_SAMPLES = 2  # enough for a layer that needs a batch; more would delay each start
AGES_TRIED = (0, 1, 1000, 10_000_000)

# Of a reward's recipe: chosen on digits with seeds from 100 on, for 650 and 2,410 weights
# (`tests/support/rewards.toml`).
STEP = 2  # length of the largest entry, in root mean squares of the initial weights
HORIZON = 4  # entries of an author for each parameter, over which steps shrink to a tenth
# Taken as the root mean square of weights that are all zero (guess: as torch draws those of 33
# inputs).
SIZE_OF_ZEROS = 0.1


def validate(name: str, task: Any, first_order: bool, *, is_known: bool = False) -> Task:
    """Return `task` itself if it can be trained, by its optimizer if `first_order`; for a reward, a
    completed copy.

    `is_known`: the same function's task for another shard was good, so only this one's training
    data are tried. Raises ConfigError with one sentence that names the task and the field.
    """
    if not isinstance(task, Task):
        raise ConfigError(f"task '{name}' returned {type(task).__name__}; return a p2pnode.Task.")
    try:
        parse_private(task.private)
        if task.reward:
            return _with_reward(task, task.reward, is_known)
        _check(task, first_order, is_known)
    except ConfigError as error:
        raise ConfigError(f"task '{name}': {error}") from error.__cause__
    return task


def _with_reward(task: Task, reward: Callable[[Any, Any], float], is_known: bool) -> Task:
    """Return a checked copy whose loss is minus the reward, with a metric and a recipe.

    Raises ConfigError, as does its loss.
    """
    if any((task.loss, task.optimizer)):
        raise ConfigError("a reward needs no loss and no optimizer; leave them out, or the reward.")

    def loss(outputs: Any, targets: Any) -> Tensor:
        try:
            value = float(reward(outputs, targets))
        except Exception as error:
            raise RewardError(
                f"reward failed {failure_location(error)}; return one finite number for a batch."
            ) from error
        if not math.isfinite(value):
            raise RewardError(f"reward is {value}; return one finite number for a batch.")
        return torch.tensor(-value, dtype=torch.float64)

    task = replace(task, loss=loss, metric=task.metric or Metric(reward, "reward"))
    with torch.no_grad():
        _check(task, False, is_known)
    try:
        return replace(task, scalars=task.scalars or _reward_recipe(task.model))
    except ValueError:
        raise ConfigError(
            "the initial weights are too large or too small for a recipe; give one as "
            "scalars=Recipe(…)."
        ) from None


def _reward_recipe(model: nn.Module) -> Recipe:
    """Return a recipe that depends on the initial weights alone, so that members with different
    data agree.

    Raises ValueError.
    """
    weights = torch.cat(
        [value.detach().flatten() for value in model.parameters() if value.requires_grad]
    )
    root = math.sqrt(len(weights))
    # A sum's last bits differ between machines.
    size = float(f"{weights.double().norm() / root:.2g}") or SIZE_OF_ZEROS
    return Recipe(STEP * size / root, size, 1, schedule="linear", horizon=HORIZON * len(weights))


def _check(task: Task, first_order: bool, is_known: bool) -> None:
    """Raise ConfigError, whose text names the field."""
    if is_known:
        _try_data(task, "train_data")
        return
    _check_model(task.model)
    if type(task.batch_size) is not int or task.batch_size < 1:
        raise ConfigError(f"batch_size is {task.batch_size!r}; give a whole number above zero.")
    for field, example in (
        ("loss", "loss(outputs, targets), or give a reward"),
        ("optimizer", "lambda parameters: torch.optim.SGD(parameters, 0.1)"),
    ):
        if not task.reward and not callable(getattr(task, field)):
            raise ConfigError(
                f"{field} is {type(getattr(task, field)).__name__}; give a function, as {example}."
            )
    _check_loss(task)
    if not (task.metric is None or isinstance(task.metric, Metric) or callable(task.metric)):
        raise ConfigError(
            f"metric is {type(task.metric).__name__}; give a function, a p2pnode.Metric or None."
        )
    if task.scalars is not None and not isinstance(task.scalars, Recipe):
        raise ConfigError(
            f"scalars is {type(task.scalars).__name__}; give a p2pnode.Recipe or None."
        )
    _check_numbers(task)
    _try_data(task, "train_data", "test_data")
    _try_optimizer(task, first_order)
    try:
        tensors.state_of(task.model)
    except tensors.ModelError as error:
        # Tensors that peers don't get must be saved in checkpoints too.
        raise ConfigError(f"{error}; make it a buffer with persistent=False.") from None
    try:
        # The frozen part is hashed once, where the digest is needed.
        schema = shared_schema(task, base=b"")
        tensors.check(schema, tensors.state_of(task.model, {spec.name for spec in schema.tensors}))
    except tensors.ModelError as error:
        raise ConfigError(f"{error}; keep it at home by Task(share=…).") from None


def _check_model(model: object) -> None:
    if isinstance(model, type) and issubclass(model, nn.Module):
        raise ConfigError(f"model is a class; make one of it: {model.__name__}(…).")
    if not isinstance(model, nn.Module):
        raise ConfigError(f"model is {type(model).__name__}; give a torch.nn.Module.")
    for key, value in chain(model.named_parameters(), model.named_buffers()):
        if value.is_meta:
            raise ConfigError(
                f"'{key}' is on the meta device, without values; load the model's weights first."
            )
        if not is_lazy(value) and value.is_inference():
            raise ConfigError(
                f"'{key}' can't be trained; make the model outside of torch.inference_mode()."
            )


def _check_loss(task: Task) -> None:
    """Raise ConfigError for a loss that is a class, or that has parameters of its own to train."""
    if isinstance(task.loss, type):
        raise ConfigError(f"loss is a class; make one of it: {task.loss.__name__}(…).")
    if isinstance(task.loss, nn.Module):
        models = {id(value) for value in task.model.parameters()}
        for key, value in task.loss.named_parameters():
            if value.requires_grad and id(value) not in models:
                raise ConfigError(
                    f"the loss has its own '{key}', which isn't trained; make the loss a part of "
                    "the model."
                )


def _check_numbers(task: Task) -> None:
    """Raise ConfigError for an invalid setting of the training."""
    wrong = None
    if task.precision is not None and task.precision not in PRECISIONS:
        wrong = f"precision is {task.precision!r}; give 'bf16', 'fp16' or None"
    for field, least in (("accumulate", 1), ("workers", 0), ("eval_batch_size", 1)):
        value = getattr(task, field)
        if not (value is None and field == "eval_batch_size") and (
            type(value) is not int or value < least
        ):
            wrong = f"{field} is {value!r}; give a whole number from {least} on"
    if task.clip_norm is not None and not (
        isinstance(task.clip_norm, int | float) and 0 < task.clip_norm < math.inf
    ):
        wrong = f"clip_norm is {task.clip_norm!r}; give a number above zero, or None"
    for field in ("schedule", "collate"):
        if getattr(task, field) is not None and not callable(getattr(task, field)):
            wrong = f"{field} is {type(getattr(task, field)).__name__}; give a function or None"
    if isinstance(task.schedule, LRScheduler):
        wrong = (
            "schedule is a scheduler of torch's; make it in the optimizer's function, or give a "
            "function of the model's age"
        )
    if task.schedule is not None and wrong is None:
        wrong = _wrong_schedule(task.schedule)
    if wrong is not None:
        raise ConfigError(f"{wrong}.")


def _wrong_schedule(schedule: Callable[[int], float]) -> str | None:
    for age in AGES_TRIED:
        try:
            factor = float(schedule(age))
        except Exception as error:
            return (
                f"schedule({age}) failed {failure_location(error)}; it gets the model's age in "
                "steps and returns a factor"
            )
        if not 0 <= factor < math.inf:
            return (
                f"schedule({age}) is {factor}; return a factor for the learning rate, from 0 on, "
                "for every age"
            )
    return None


def _wrong_pair(data: tuple[Any, ...]) -> str | None:
    """Return what is wrong with data that should be a pair of tensors, or of tuples or dicts of
    them, and the remedy.
    """
    if len(data) != 2:
        return f"is a tuple of {len(data)}; give a pair (inputs, targets)"
    for part in leaves(data):
        if not isinstance(part, Tensor):
            return (
                f"has {type(part).__name__} where tensors belong; torch.as_tensor makes one of an "
                "array or a list"
            )
        if part.layout != torch.strided or part.is_nested or part.is_meta:
            return (
                "has a tensor that is sparse, nested or without values; give dense ones, or a "
                "Dataset that makes them"
            )
        if not part.dim():
            return (
                "has single values where a tensor's first dimension should count samples; "
                "torch.stack makes one of a list"
            )
    counts = [[len(part) for part in tensors_in(side)] for side in data]
    if not all(counts):
        return "lacks inputs or targets; give samples and their targets"
    if len(set(counts[0] + counts[1])) > 1:
        return f"has {counts[0][0]} inputs but {counts[1][0]} targets; give each sample its target"
    return None if counts[0][0] else "is empty; give samples and their targets"


def _wrong_dataset(data: object) -> str | None:
    """Return what is wrong with data that should be a map-style Dataset, and the remedy."""
    if isinstance(data, DataLoader):
        return (
            "is a DataLoader; give its dataset, and its batch_size, collate_fn and num_workers to "
            "Task"
        )
    if isinstance(data, IterableDataset):
        return (
            "is an IterableDataset, which has no order to draw from; give list(dataset), or a "
            "Dataset that reads by index"
        )
    if isinstance(data, Mapping) or not (hasattr(data, "__len__") and hasattr(data, "__getitem__")):
        return (
            f"is {type(data).__name__}, neither a pair of tensors nor a map-style Dataset; give "
            "samples and their targets"
        )
    if isinstance(data, list) and len(data) == 2 and all(isinstance(part, Tensor) for part in data):
        return "is a list; give a tuple (inputs, targets)"
    return None if len(data) else "is empty; give samples and their targets"


def _try_data(task: Task, *fields: str) -> None:
    """Check the form of these data, and make one forward pass and one loss for each, in evaluation
    mode.
    """
    for field in fields:
        data = getattr(task, field)
        if wrong := _wrong_pair(data) if isinstance(data, tuple) else _wrong_dataset(data):
            raise ConfigError(f"{field} {wrong}.")
    was_training = task.model.training
    task.model.eval()
    try:
        for field in fields:
            samples = Samples.of(task, field, model_device(task.model))
            size = evaluation_batch(task)
            indices = _tried(getattr(task, field), len(samples))
            for at in range(0, len(indices), size):
                _try_batch(field, task, samples, indices[at : at + size])
    finally:
        task.model.train(was_training)


def _try_batch(field: str, task: Task, samples: Samples, indices: list[int]) -> None:
    outputs = None
    batch = None
    try:
        batch = samples.take(indices)
        with autocast(task, samples.device):
            outputs = call_model(task.model, batch.inputs)
            loss = task.loss(outputs, batch.targets)
    except RewardError:
        raise
    except SampleError as error:
        raise ConfigError(f"{field}: {error}.") from error
    except Exception as error:
        hint = "" if batch is None else failure_hint(task.model, outputs, batch, is_training=False)
        raise ConfigError(
            f"model and loss don't fit {field}: failed "
            f"{failure_location(error)}{hint or '; correct it'}."
        ) from error
    if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
        raise ConfigError(
            f"loss returns {describe_type(loss)}; return a tensor of one floating-point number, "
            "the mean over the batch."
        )
    if remedy := _wrong_shape(task.loss, outputs, batch.targets):
        raise ConfigError(
            f"outputs have shape {tuple(outputs.shape)} and targets {tuple(batch.targets.shape)}, "
            f"so every output is compared with every target; give {remedy}."
        )
    if not torch.isfinite(loss) and not find_nonfinite_samples(task, task.model, samples, indices):
        if any(
            value.is_floating_point() and value.isnan().any() for value in tensors_in(batch.inputs)
        ):
            raise ConfigError(
                f"{field} has values that are missing (NaN), and so its loss is NaN; fill them in."
            )
        raise ConfigError(
            f"the loss of the untrained model on {field} is {loss.item()}; normalise the inputs."
        )
    if (
        not task.reward
        and not loss.requires_grad
        and any(p.requires_grad for p in task.model.parameters())
    ):
        raise ConfigError(
            "the loss doesn't depend on the model's parameters; is there a no_grad() or detach() "
            "on the way?"
        )


def _wrong_shape(loss: Callable[[Any, Any], Tensor], outputs: Any, targets: Any) -> str:
    """Return the remedy if the loss compares each output with the targets of all samples, as torch
    broadcasts (n, 1) with (n,).

    It does if the loss stays the same when two samples swap their targets, but changes with the
    targets' values.
    """
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor)) or {
        outputs.dim(),
        targets.dim(),
    } != {1, 2}:
        return ""
    if outputs.numel() != targets.numel():
        return ""
    made, wanted = (
        torch.tensor([0, 1]).to(part).reshape(2, *part.shape[1:]) for part in (outputs, targets)
    )
    # A loss may need more than two samples.
    with suppress(Exception), warnings.catch_warnings(action="ignore"):
        own, swapped, others = (
            float(loss(made, given)) for given in (wanted, wanted.flip(0), wanted + 2)
        )
        if math.isclose(own, swapped, rel_tol=1e-4) and not math.isclose(own, others, rel_tol=1e-4):
            return "targets.unsqueeze(-1)" if outputs.dim() == 2 else "targets.squeeze(-1)"
    return ""


def _tried(data: object, count: int) -> list[int]:
    """Return the first samples, and if labels are known the lowest and the highest: an invalid
    label is among these.
    """
    labels = data[1] if isinstance(data, tuple) else getattr(data, "targets", None)
    found = list(range(min(TRIED_SAMPLES, count)))
    if (
        isinstance(labels, Tensor)
        and labels.dim() == 1
        and len(labels) == count
        and not labels.is_floating_point()
    ):
        found = sorted({*found, int(labels.long().argmin()), int(labels.long().argmax())})
    return found


def _try_optimizer(task: Task, first_order: bool) -> None:
    """Check that there is something to train; if `first_order`, make an optimizer that is
    discarded.
    """
    parameters = [p for p in task.model.parameters() if p.requires_grad]
    if not parameters:
        raise ConfigError(
            "the model has no parameters to train; are all frozen, or its layers in a plain list?"
        )
    if not first_order:
        return
    try:
        optimizer = task.optimizer(parameters)
    except Exception as error:
        raise ConfigError(f"optimizer failed {failure_location(error)}; correct it.") from error
    if not isinstance(optimizer, torch.optim.Optimizer):
        has_scheduler = any(isinstance(part, LRScheduler) for part in leaves(optimizer))
        hint = (
            " alone, whose hooks step its schedulers, or give Task a schedule"
            if has_scheduler
            else ""
        )
        raise ConfigError(
            f"optimizer returns {type(optimizer).__name__}; return a torch.optim.Optimizer{hint}."
        )
