"""Train many models as one batch, with the same layer of every node stacked in one tensor.

Training is queued when it starts in virtual time. When the first queued job is due, all of them run
in one batched call. That affects only speed: a model's steps depend on its own state, samples and
sample order alone, apart from the rounding of batched sums and from random layers such as dropout.
No model sees another's data.

The approach is model ensembling with `torch.func` (vmap over parameters).
"""

from __future__ import annotations

import copy
import math
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.functional import cross_entropy

from p2pnode.errors import first_line
from p2pnode.protocols.encoding.tensors import Model, State, parameters_of, state_of
from p2pnode.simulations.training.data import Pairs, concatenate, concatenate_shards
from p2pnode.simulations.training.optimizers import (
    STEPS,
    NotBatchable,
    OptimizerState,
    update_rules,
)
from p2pnode.simulations.training.perceptrons import perceptrons
from p2pnode.tasks.balanced import BalancedCrossEntropy, shifted_cross_entropy
from p2pnode.tasks.devices import fork_rng
from p2pnode.tasks.evaluation import evaluating, holding
from p2pnode.tasks.running_statistics import measure_statistics, measured_layers
from p2pnode.tasks.samples import Batch, Indices, Shuffled, map_tensors
from p2pnode.tasks.task import Task

K = TypeVar("K")

IGNORED = -100  # The target that torch's cross-entropy ignores.
# Size of the models and batches that are trained at once. They should fit in the CPU's cache.
TRAINED_BYTES = 16 << 20
# Non-adjacent rows are copied for training. More at once is hardly faster (measured).
SCATTERED_MAX = 32
# Activations of one evaluation call: 4 MiB in float32, and a few times that for losses.
OUTPUT_VALUES_MAX = 1 << 20


class Fleet:
    """Stacked models of one architecture.

    Args:
        tasks: Each row's task.
        data: Each row's training data.
        orders: Each row's generator for shuffling samples.

    Attributes:
        state: Tensors of shape (rows, *shape), by name. A row's model consists of views of them.
        has_running_stats: Whether the models have running statistics, as BatchNorm does.

    Raises:
        NotBatchable: The models can't be trained as a batch.
    """

    def __init__(
        self, tasks: Sequence[Task], data: Sequence[Pairs], orders: Sequence[np.random.Generator]
    ) -> None:
        first = tasks[0]
        if first.precision is not None or first.accumulate > 1:
            raise NotBatchable("it has its own precision, or accumulates batches")
        self._model = first.model
        self._losses = [task.loss for task in tasks]
        self._call = partial(functional_call, first.model)
        self._same_loss = all(loss is first.loss for loss in self._losses)
        try:
            self._scratch_model = copy.deepcopy(first.model)
        except RuntimeError as error:  # Some weights are computed in each call.
            raise NotBatchable("its model can't be copied") from error
        self.state = _stacked([task.model for task in tasks], _names(first.model))
        self._rules = update_rules(first)
        self._clip_norm = first.clip_norm
        self._optimizer_state = {  # (parameter, slot) → the optimizer's state
            (name, slot): _zeros(self.state[name], slot)
            for name, rule in self._rules.items()
            for slot in rule.slots
        }
        self._inputs, self._targets, self._offsets = concatenate_shards(data)
        self._device = self._inputs.device
        # Reused in every step; allocating new memory takes twice as long.
        self._input_buffer = self._inputs.new_empty(0)
        # (rows, classes), where a loss is balanced by each row's labels.
        self._log_shares = _log_shares(tasks, self._inputs)
        if not math.isfinite(float(self._inputs.sum())):
            raise NotBatchable("some of its samples aren't finite")
        # A task may set an arbitrarily large batch size to get a single batch.
        size = min(first.batch_size, max(len(pairs[0]) for pairs in data))
        self._orders: list[Iterator[Any]] = [
            batches(len(pairs[0]), size, rng) for pairs, rng in zip(data, orders, strict=True)
        ]
        self._schedules = [task.schedule for task in tasks]
        has_tied_tensors = len(self.state) != len(first.model.state_dict())
        first_layer = next(iter(first.model.children()), None)
        has_flat_inputs = self._inputs.dim() == 2 or isinstance(first_layer, nn.Flatten)
        scheduled = any(self._schedules)
        self._perceptrons = (
            perceptrons(first.model, self._rules, scheduled=scheduled)
            if has_flat_inputs and not has_tied_tensors and not self._clip_norm
            else None
        )
        batch_bytes = size * self._inputs[0].nbytes
        self._chunk_rows = TRAINED_BYTES // (
            batch_bytes + sum(value[0].nbytes for value in self.state.values())
        )
        self._rows = [select_rows(self.state, row) for row in range(len(tasks))]
        self._waiting: dict[int, tuple[int, int]] = {}  # row → steps, and the model's age
        self._done: dict[int, float] = {}  # row → mean loss, NaN when it diverged
        self.has_running_stats = bool(measured_layers(first.model))
        self._check_batchable(*(part[[0, -1]] for part in data[0]))

    def _check_batchable(self, inputs: Tensor, targets: Tensor) -> None:
        """Train and evaluate a copy of the first model, and raise `NotBatchable` if that fails."""
        buffers = dict(self._scratch_model.train().named_buffers())
        state = {name: value[:1].clone() for name, value in self.state.items()}
        trainable = {name: state.pop(name) for name in self._rules}
        try:
            with fork_rng(self._device), warnings.catch_warnings():
                # torch then runs the models one after the other.
                warnings.filterwarnings("error", ".*performance drop.*")
                self._scratch_model(inputs)
                self._gradients([0], trainable, state, inputs[None], targets[None])
            next(self.outputs([self.row(0)], inputs))
        except Exception as error:
            text = first_line(error)
            raise NotBatchable(
                f"torch cannot batch its models ({type(error).__name__}: {text[:100]})"
            ) from error
        if any(
            value is not buffers.get(name) for name, value in self._scratch_model.named_buffers()
        ):
            raise NotBatchable("its model replaces its buffers")

    # --- training ---------------------------------------------------------------------------------

    def enqueue(self, row: int, steps: int, age: int = 0) -> None:
        """Queue training steps for `row`, whose state must not change until `trained` is called.

        `age` is the model's age, for the learning rate schedule.
        """
        assert row not in self._waiting, "one training at a time"
        self._waiting[row] = steps, age

    def trained(self, row: int) -> float:
        """Finish the queued steps of `row`.

        Return their mean loss, or NaN if the model diverged.
        """
        if row not in self._done:
            groups = defaultdict[int, list[int]](list)  # rows, by their number of steps
            for waiting, (steps, _) in sorted(self._waiting.items()):
                groups[steps].append(waiting)
            for steps, rows in groups.items():
                for part in chunked(
                    rows,
                    self._chunk_rows
                    if _are_adjacent(rows)
                    else min(self._chunk_rows, SCATTERED_MAX),
                ):
                    self._done.update(zip(part, self._train(list(part), steps), strict=True))
            self._waiting.clear()
        return self._done.pop(row)

    def cancel(self, row: int) -> None:
        """Forget the queued training of `row`."""
        self._waiting.pop(row, None)
        self._done.pop(row, None)

    def _train(self, rows: list[int], steps: int) -> list[float]:
        """Take `steps` optimizer steps for these rows as a batch, and return their mean losses."""
        self._model.train()
        are_adjacent = _are_adjacent(rows)  # Adjacent rows are trained in place.
        selection = (
            slice(rows[0], rows[-1] + 1)
            if are_adjacent
            else torch.tensor(rows, device=self._device)
        )
        state = select_rows(self.state, selection)
        optimizer_state = select_rows(self._optimizer_state, selection)
        trainable = {name: state[name] for name in self._rules}
        rest = {name: value for name, value in state.items() if name not in trainable}
        sample_indices = np.stack(
            [
                np.stack([next(self._orders[row]) for _ in range(steps)]) + self._offsets[row]
                for row in rows
            ],
            1,
        )
        total = torch.zeros(len(rows), device=self._device)
        for step, samples in enumerate(torch.from_numpy(sample_indices).to(self._device)):
            # Indexing with `[samples]` is slower.
            inputs = torch.index_select(
                self._inputs, 0, samples.flatten(), out=self._input_buffer.resize_(0)
            )
            inputs = inputs.view(*samples.shape, *inputs.shape[1:])
            targets = self._targets[samples]
            factors = self._factors(rows, step)
            if self._perceptrons is not None:
                losses = self._perceptrons.step(
                    state,
                    optimizer_state,
                    inputs,
                    partial(self._row_losses, rows, targets=targets),
                    factors,
                )
            else:
                gradients, losses = self._gradients(rows, trainable, rest, inputs, targets)
                self._step(trainable, gradients, optimizer_state, factors)
            total += losses.float()
        if not are_adjacent:
            for name, value in state.items():
                self.state[name][selection] = value
            for key, value in optimizer_state.items():
                self._optimizer_state[key][selection] = value
        return torch.where(finite_rows(trainable), total / steps, torch.nan).tolist()

    def _gradients(
        self, rows: list[int], trainable: State, rest: State, inputs: Tensor, targets: Tensor
    ) -> tuple[State, Tensor]:
        """Return gradients (rows, *shape) and losses (rows,) for one batch per row.

        Buffers in `rest` change in place.
        """
        parameters = {name: value.detach().requires_grad_() for name, value in trainable.items()}
        with _plain_attention():
            outputs = vmap(self._call, randomness="different")(parameters | rest, inputs)
        losses = self._row_losses(rows, outputs, targets)
        # The losses are independent, so their sum gives each model's gradient. `torch.func.grad`
        # would import torch's compiler, which takes 5 s.
        gradients = torch.autograd.grad(losses.sum(), list(parameters.values()))
        return dict(zip(parameters, gradients, strict=True)), losses.detach()

    def _row_losses(self, rows: list[int], outputs: Any, targets: Tensor) -> Tensor:
        """Return each row's loss (rows,), in one call if all rows use the same function."""
        is_plain = isinstance(outputs, Tensor) and outputs.dim() == 3 and targets.dim() == 2
        if self._log_shares is not None:
            shares = self._log_shares[rows]
            if is_plain:
                return _cross_entropies(outputs + shares[:, None], targets)
            return vmap(shifted_cross_entropy)(outputs, targets, shares)
        if self._same_loss:
            return (
                _cross_entropies(outputs, targets)
                if is_plain and self._losses[0] is cross_entropy
                else vmap(self._losses[0])(outputs, targets)
            )
        return torch.stack(
            [
                self._losses[row](_row_outputs(outputs, index), targets[index])
                for index, row in enumerate(rows)
            ]
        )

    def _factors(self, rows: list[int], step: int) -> Tensor | None:
        """Return each row's learning rate multiplier at this step, or None if all are 1."""
        factors = []
        for row in rows:
            schedule = self._schedules[row]
            _, age = self._waiting[row]
            factors.append(1.0 if schedule is None else schedule(age + step))
        if all(factor == 1 for factor in factors):
            return None
        return torch.tensor(factors, device=self._device)

    def _step(
        self,
        parameters: State,
        gradients: State,
        optimizer_state: OptimizerState,
        factors: Tensor | None,
    ) -> None:
        """Take an optimizer step, in place, each row at `factors` times the learning rate.

        Overwrites `gradients`.
        """
        # Clip each row as `torch.nn.utils.clip_grad_norm_` does.
        if self._clip_norm is not None:
            norms = torch.stack(
                [value.reshape(len(value), -1).norm(dim=1) for value in gradients.values()]
            ).norm(dim=0)
            scales = (self._clip_norm / (norms + 1e-6)).clamp(max=1.0)
            for gradient in gradients.values():
                gradient.mul_(by_row(scales, gradient))
        for name, rule in self._rules.items():
            parameter = parameters[name]
            slots = {slot: optimizer_state[name, slot] for slot in rule.slots}
            direction = rule.direction(parameter, gradients[name], slots)
            if factors is not None:
                direction = direction * by_row(factors, direction)
            parameter.add_(direction, alpha=-rule.lr)

    # --- models -----------------------------------------------------------------------------------

    def row(self, row: int) -> State:
        """Return views of one model's tensors."""
        return self._rows[row]

    def put(self, row: int, state: Model) -> None:
        """Replace one model's tensors; its optimizer stays as it is."""
        for name, value in state.items():
            self.state[name][row] = value

    def reset_optimizer(self, row: int) -> None:
        """Give `row` a fresh optimizer."""
        for value in self._optimizer_state.values():
            value[row] = 0

    # --- evaluation -------------------------------------------------------------------------------

    def loss_of(self, row: int, state: Model, batch: Batch) -> float:
        """Return the loss on one batch of a model for `row`."""
        with evaluating(self._model):
            on_device = {name: value.to(self._device) for name, value in state.items()}
            if self._perceptrons is None:
                outputs = self._call(on_device, batch.inputs)
            else:  # `functional_call` takes several times as long
                outputs = self._perceptrons.outputs(
                    {name: value[None] for name, value in on_device.items()}, batch.inputs
                )[0]
            return float(self._losses[row](outputs, batch.targets))

    def statistics(self, row: int, state: Model, batch: Batch) -> State:
        """Remeasure a model's running statistics, as a daemon does after a merge."""
        return measured(self._scratch_model, state, batch)

    def outputs(self, states: Sequence[State], inputs: Tensor) -> Iterator[Any]:
        """Yield each model's outputs for the same inputs, in evaluation mode."""
        self._input_buffer = self._inputs.new_empty(0)  # Free memory for the evaluation.
        widest = max(
            (value.shape[1] for value in self.state.values() if value.dim() > 1), default=1
        )
        chunk_rows = OUTPUT_VALUES_MAX // max(1, len(inputs) * widest)

        with evaluating(self._model):
            for part in chunked(states, chunk_rows):
                stacked = {
                    name: torch.stack([state[name] for state in part]).to(self._device)
                    for name in self.state
                }
                if self._perceptrons is not None:
                    yield from self._perceptrons.outputs(stacked, inputs)
                    continue
                with _plain_attention():
                    batched = vmap(self._call, in_dims=(0, None))(stacked, inputs)
                yield from (_row_outputs(batched, index) for index in range(len(part)))


@contextmanager
def _plain_attention() -> Iterator[None]:
    """Disable torch's fused attention kernels, for which vmap has no batching rules."""
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)


def _are_adjacent(rows: Sequence[int]) -> bool:
    """Return True if these sorted rows are consecutive."""
    return rows[-1] - rows[0] == len(rows) - 1


def chunked(items: Sequence[K], size: int) -> Iterator[Sequence[K]]:
    """Yield `items` in chunks of `size`, or one at a time if `size` is less than 1."""
    for start in range(0, len(items), max(1, size)):
        yield items[start : start + max(1, size)]


def _names(model: nn.Module) -> list[str]:
    """Return the names of a model's tensors. A tied tensor is listed under its first name."""
    names: dict[int, str] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        names.setdefault(id(tensor), name)
    if set(names.values()) != state_of(model).keys():
        raise NotBatchable("its model is wrapped, or keeps more than tensors")
    return list(names.values())


def _stacked(models: Sequence[nn.Module], names: Sequence[str]) -> State:
    """Stack the named tensors of all models, and replace the originals with views of the stack."""
    tensors = [model.state_dict(keep_vars=True) for model in models]
    stacked: State = {}
    for name in names:
        stacked[name] = concatenate(
            [model_tensors[name].detach()[None] for model_tensors in tensors]
        )
        for row, model_tensors in enumerate(tensors):
            model_tensors[name].data = stacked[name][row]
    return stacked


def _row_outputs(outputs: Any, index: int) -> Any:
    """Return the outputs of one of several models."""
    return map_tensors(outputs, lambda value: value[index])


def _zeros(parameter: Tensor, slot: str) -> Tensor:
    """Return the initial value of an optimizer slot for a stacked parameter."""
    if slot == STEPS:
        return by_row(torch.zeros(len(parameter), device=parameter.device), parameter)
    return torch.zeros_like(parameter)


def select_rows(tensors: Mapping[K, Tensor], rows: int | slice | Tensor) -> dict[K, Tensor]:
    """Return these rows of each tensor: views for an int or a slice, and copies for a tensor."""
    if not isinstance(rows, Tensor):
        return {key: value[rows] for key, value in tensors.items()}
    # `value[rows]` takes four times as long.
    return {key: value.index_select(0, rows) for key, value in tensors.items()}


def finite_rows(models: State) -> Tensor:
    """Return whether each of the stacked models is finite, as a tensor of shape (rows,)."""
    flat = [value.unsqueeze(1).flatten(1) for value in models.values()]
    # A finite sum proves it ten times as fast, unless huge elements overflow.
    sums = torch.stack([rows.sum(1) for rows in flat]).isfinite().all(0)
    return sums if sums.all() else torch.cat(flat, 1).isfinite().all(1)


def by_row(values: Tensor, like: Tensor) -> Tensor:
    """Reshape one value per row so that it broadcasts against `like`."""
    return values.view(-1, *[1] * (like.dim() - 1))


def _cross_entropies(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return each row's mean loss. Under vmap, this would import torch's compiler (4 s)."""
    losses = cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="none").view(
        targets.shape
    )
    return losses.sum(1) / (targets != IGNORED).sum(1)


def _log_shares(tasks: Sequence[Task], inputs: Tensor) -> Tensor | None:
    """Return the terms that each row's balanced loss adds to its outputs; None for another loss."""
    if not isinstance(tasks[0].loss, BalancedCrossEntropy):
        return None
    with torch.no_grad():
        classes = tasks[0].model.eval()(inputs[:1]).shape[1]
    log_shares = [
        task.loss.log_shares(classes)
        for task in tasks
        if isinstance(task.loss, BalancedCrossEntropy)
    ]
    return torch.stack(log_shares).to(inputs.device)


def batches(count: int, size: int, rng: np.random.Generator) -> Iterator[Indices]:
    """Yield batches of exactly `size` indices forever, reshuffled in every epoch.

    Unlike in the daemon, a shard that is smaller than a batch is repeated to fill it, because
    batched training needs equal sizes.
    """
    if count >= size:
        yield from Shuffled(count, size, rng)
    while True:
        yield np.concatenate([rng.permutation(count) for _ in range(0, size, count)])[:size]


def measured(model: nn.Module, state: Model, batch: Batch) -> State:
    """Return the buffers of `model` with `state` loaded and its statistics measured on `batch`."""
    if not measured_layers(model):
        return {}
    with holding(model, state):
        measure_statistics(model, [batch])
        parameters = parameters_of(model)
        return {
            name: value.clone() for name, value in state_of(model).items() if name not in parameters
        }
