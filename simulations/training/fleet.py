"""Many models trained as one: the same layer of every node stacked in one tensor.

And those that can't be stacked, one by one.

Owns all models of a simulation, the state of their optimizers, and the order of each node's
samples. A training is queued when it begins in virtual time. When the first queued training is due,
all of them run in one batched call. That changes nothing but speed: a model's steps depend on its
own state, samples and order alone (up to the rounding of batched sums; layers that draw random
numbers draw others). Models that can't be stacked raise `NotBatchable`; `SequentialFleet` trains
them by the daemon's own local steps.

It must never let one model see another's data. Idea: model ensembling with `torch.func` (vmap over
parameters).
"""

from __future__ import annotations

import copy
import math
import threading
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

from p2pnode.errors import ConfigError, first_line
from p2pnode.protocols.encoding.tensors import Model, State, parameters_of, state_of
from p2pnode.simulations.training.data import Pairs, concatenate, concatenate_shards, copy_into
from p2pnode.simulations.training.optimizers import (
    STEPS,
    Memory,
    NotBatchable,
    perceptrons,
    update_rules,
)
from p2pnode.tasks.balanced import BalancedCrossEntropy, shifted_cross_entropy
from p2pnode.tasks.evaluation import autocast, evaluating, holding, mean_loss
from p2pnode.tasks.running_statistics import measure_statistics, measured_layers
from p2pnode.tasks.samples import Batch, Indices, Samples, Shuffled, each_tensor, outputs_for
from p2pnode.tasks.task import Task
from p2pnode.training.local_steps import LocalSteps
from p2pnode.training.watchdog import Heartbeat

K = TypeVar("K")

IGNORED = -100  # the target that torch's cross-entropy leaves out
# Of models, with a batch each, that are trained at a time: while a CPU's cache holds them.
TRAINED_BYTES = 16 << 20
# Models at a time that don't lie side by side and are copied; a larger number is hardly faster
# (measured).
SCATTERED_MAX = 32
# Activations of one evaluation call: 4 MiB in float32, and a few times that for losses.
OUTPUT_VALUES_MAX = 1 << 20


class Fleet:
    """Models of one architecture, stacked.

    `state[name]` has shape (rows, *shape); a row's views are its model.
    """

    def __init__(
        self, tasks: Sequence[Task], data: Sequence[Pairs], orders: Sequence[np.random.Generator]
    ) -> None:
        """`tasks`, `data`: a task and its training data for each row.

        `orders[row]`: draws the order of samples. Raises Apart.
        """
        first = tasks[0]
        if first.precision is not None or first.accumulate > 1:
            raise NotBatchable("it has a precision of its own, or accumulates batches")
        self._model = first.model
        self._losses = [task.loss for task in tasks]
        self._call = partial(functional_call, first.model)  # takes its tensors, and inputs
        self._same_loss = all(loss is first.loss for loss in self._losses)
        try:
            self._twin = copy.deepcopy(first.model)
        except RuntimeError as error:  # weights that are computed at each call
            raise NotBatchable("its model can't be copied") from error
        self.state = _stacked([task.model for task in tasks], _names(first.model))
        self._rules = update_rules(first)
        self._clip_norm = first.clip_norm
        self._memory = {  # (parameter, slot) → the optimizer's state
            (name, slot): _zeros(self.state[name], slot)
            for name, rule in self._rules.items()
            for slot in rule.slots
        }
        self._inputs, self._targets, self._first = concatenate_shards(data)
        self._device = self._inputs.device
        # The samples of one step: with new memory each time it takes twice as long.
        self._drawn = self._inputs.new_empty(0)
        # (rows, classes), where a loss is balanced by each row's labels.
        self._log_shares = _log_shares(tasks, self._inputs)
        if not math.isfinite(float(self._inputs.sum())):
            raise NotBatchable("some of its samples aren't finite")
        # A task may give any larger number for a single batch.
        size = min(first.batch_size, max(len(pairs[0]) for pairs in data))
        self._orders: list[Iterator[Any]] = [
            batches(len(pairs[0]), size, rng) for pairs, rng in zip(data, orders, strict=True)
        ]
        self._schedules = [task.schedule for task in tasks]
        known = len(self.state) == len(first.model.state_dict())  # else some tensors have two names
        known &= self._inputs.dim() == 2 or isinstance(
            next(iter(first.model.children()), None), nn.Flatten
        )
        scheduled = any(self._schedules)
        self._by_hand = (
            perceptrons(first.model, self._rules, scheduled=scheduled)
            if known and not self._clip_norm
            else None
        )
        batch_bytes = size * self._inputs[0].nbytes
        self._together = TRAINED_BYTES // (
            batch_bytes + sum(value[0].nbytes for value in self.state.values())
        )
        self._rows = [select_rows(self.state, row) for row in range(len(tasks))]
        self._waiting: dict[int, tuple[int, int]] = {}  # row → steps, and the model's age
        self._done: dict[int, float] = {}  # row → mean loss, NaN when it diverged
        self.is_measured = bool(measured_layers(first.model))
        self._rehearse(*(part[[0, -1]] for part in data[0]))

    def _rehearse(self, inputs: Tensor, targets: Tensor) -> None:
        """Train and test a copy of the first model on these samples.

        Raises Apart when torch can't do so with stacked models.
        """
        buffers = dict(self._twin.train().named_buffers())
        state = {name: value[:1].clone() for name, value in self.state.items()}
        trainable = {name: state.pop(name) for name in self._rules}
        try:
            devices = [self._device] if self._device.type == "cuda" else []
            with torch.random.fork_rng(devices), warnings.catch_warnings():
                # torch then runs the models one after the other.
                warnings.filterwarnings("error", ".*performance drop.*")
                self._twin(inputs)
                self._gradients([0], trainable, state, inputs[None], targets[None])
            next(self.outputs([self.row(0)], inputs))
        except Exception as error:
            text = first_line(error)
            raise NotBatchable(
                f"torch can't run several of its models as one ({type(error).__name__}: "
                f"{text[:100]})"
            ) from error
        if any(value is not buffers.get(name) for name, value in self._twin.named_buffers()):
            raise NotBatchable("its model puts new tensors in the place of its buffers")

    # --- training ---------------------------------------------------------------------------------

    def ask(self, row: int, steps: int, age: int = 0) -> None:
        """Queue `steps` of training for `row`, whose state mustn't change before `trained`.

        `age`: the model's, for schedules.
        """
        assert row not in self._waiting, "one training at a time"
        self._waiting[row] = steps, age

    def trained(self, row: int) -> float:
        """Finish the queued training of `row`, and return the mean loss of its steps; NaN when the
        model is no longer finite.
        """
        if row not in self._done:
            groups = defaultdict[int, list[int]](list)  # rows, by their number of steps
            for waiting, (steps, _) in sorted(self._waiting.items()):
                groups[steps].append(waiting)
            for steps, rows in groups.items():
                for part in chunked(
                    rows,
                    self._together if _are_in_line(rows) else min(self._together, SCATTERED_MAX),
                ):
                    self._done.update(zip(part, self._train(list(part), steps), strict=True))
            self._waiting.clear()
        return self._done.pop(row)

    def cancel(self, row: int) -> None:
        """Forget the queued training of `row`."""
        self._waiting.pop(row, None)
        self._done.pop(row, None)

    def _train(self, rows: list[int], steps: int) -> list[float]:
        """Make `steps` optimizer steps of all these rows together; return their mean losses."""
        self._model.train()
        in_line = _are_in_line(rows)  # then their models are trained where they lie
        at = slice(rows[0], rows[-1] + 1) if in_line else torch.tensor(rows, device=self._device)
        state = select_rows(self.state, at)
        memory = select_rows(self._memory, at)
        trainable = {name: state[name] for name in self._rules}
        rest = {name: value for name, value in state.items() if name not in trainable}
        drawn = np.stack(
            [
                np.stack([next(self._orders[row]) for _ in range(steps)]) + self._first[row]
                for row in rows
            ],
            1,
        )
        total = torch.zeros(len(rows), device=self._device)
        for step, samples in enumerate(torch.from_numpy(drawn).to(self._device)):
            # `[samples]` takes longer
            inputs = torch.index_select(
                self._inputs, 0, samples.flatten(), out=self._drawn.resize_(0)
            )
            inputs = inputs.view(*samples.shape, *inputs.shape[1:])
            targets = self._targets[samples]
            factors = self._factors(rows, step)
            if self._by_hand is not None:
                losses = self._by_hand.step(
                    state, memory, inputs, partial(self._losses_of, rows, targets=targets), factors
                )
            else:
                gradients, losses = self._gradients(rows, trainable, rest, inputs, targets)
                self._step(trainable, gradients, memory, factors)
            total += losses.float()
        if not in_line:
            for name, value in state.items():
                self.state[name][at] = value
            for key, value in memory.items():
                self._memory[key][at] = value
        return torch.where(finite_rows(trainable), total / steps, torch.nan).tolist()

    def _gradients(
        self, rows: list[int], trainable: State, rest: State, inputs: Tensor, targets: Tensor
    ) -> tuple[State, Tensor]:
        """Return gradients (rows, *shape) and losses (rows,) of one batch a row.

        Buffers in `rest` change in place.
        """
        parameters = {name: value.detach().requires_grad_() for name, value in trainable.items()}
        with _plain_attention():
            made = vmap(self._call, randomness="different")(parameters | rest, inputs)
        losses = self._losses_of(rows, made, targets)
        # No model has a part in another's loss. `torch.func.grad` would do as well, but takes 5 s
        # to import torch's compiler
        gradients = torch.autograd.grad(losses.sum(), list(parameters.values()))
        return dict(zip(parameters, gradients, strict=True)), losses.detach()

    def _losses_of(self, rows: list[int], outputs: Any, targets: Tensor) -> Tensor:
        """Return each row's own loss (rows,): all at once where they are one function."""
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
            [self._losses[row](_at(outputs, at), targets[at]) for at, row in enumerate(rows)]
        )

    def _factors(self, rows: list[int], step: int) -> Tensor | None:
        """Return the schedules' factors of the learning rate, `step` steps into these rows'
        trainings (rows,).
        """
        factors = [
            1.0
            if (schedule := self._schedules[row]) is None
            else schedule(self._waiting[row][1] + step)
            for row in rows
        ]
        return (
            None
            if all(factor == 1 for factor in factors)
            else torch.tensor(factors, device=self._device)
        )

    def _step(
        self, parameters: State, gradients: State, memory: Memory, factors: Tensor | None
    ) -> None:
        """Make an optimizer step, in place, each row at `factors` times the learning rate.

        Overwrites `gradients`.
        """
        # Each row's gradients together, as `torch.nn.utils.clip_grad_norm_`.
        if self._clip_norm is not None:
            norms = torch.stack(
                [one.reshape(len(one), -1).norm(dim=1) for one in gradients.values()]
            ).norm(dim=0)
            scales = (self._clip_norm / (norms + 1e-6)).clamp(max=1.0)
            for gradient in gradients.values():
                gradient.mul_(by_row(scales, gradient))
        for name, rule in self._rules.items():
            parameter = parameters[name]
            slots = {slot: memory[name, slot] for slot in rule.slots}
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
        for value in self._memory.values():
            value[row] = 0

    # --- evaluation -------------------------------------------------------------------------------

    def loss_of(self, row: int, state: Model, batch: Batch) -> float:
        """Return the loss on one batch of a model for `row`."""
        with evaluating(self._model):
            here = {name: value.to(self._device) for name, value in state.items()}
            if self._by_hand is None:
                outputs = self._call(here, batch.inputs)
            else:  # `functional_call` takes several times as long
                outputs = self._by_hand.outputs(
                    {name: value[None] for name, value in here.items()}, batch.inputs
                )[0]
            return float(self._losses[row](outputs, batch.targets))

    def statistics(self, row: int, state: Model, batch: Batch) -> State:
        """Measure the running statistics of a model for `row` again, as daemons do after a
        merge.
        """
        return measured(self._twin, state, batch)

    def outputs(self, states: Sequence[State], inputs: Tensor) -> Iterator[Any]:
        """Yield the outputs of each of these models for the same inputs, in evaluation mode, some
        models at a time.
        """
        self._drawn = self._inputs.new_empty(0)  # frees memory for the test
        # Outputs of a layer.
        widest = max(
            (value.shape[1] for value in self.state.values() if value.dim() > 1), default=1
        )
        several = OUTPUT_VALUES_MAX // max(1, len(inputs) * widest)

        with evaluating(self._model):
            for part in chunked(states, several):
                stacked = {
                    name: torch.stack([state[name] for state in part]).to(self._device)
                    for name in self.state
                }
                if self._by_hand is not None:
                    yield from self._by_hand.outputs(stacked, inputs)
                    continue
                with _plain_attention():
                    found = vmap(self._call, in_dims=(0, None))(stacked, inputs)
                yield from (_at(found, index) for index in range(len(part)))


@contextmanager
def _plain_attention() -> Iterator[None]:
    """Replace torch's fast attention by plain operations while the block runs, since vmap has rules
    only for these.
    """
    before = torch.backends.mha.get_fastpath_enabled()
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH):
            yield
    finally:
        torch.backends.mha.set_fastpath_enabled(before)


def _are_in_line(rows: Sequence[int]) -> bool:
    """Return True if these sorted rows lie side by side."""
    return rows[-1] - rows[0] == len(rows) - 1


def chunked(whole: Sequence[K], several: int) -> Iterator[Sequence[K]]:
    """Yield `whole` in pieces of `several`, or of one."""
    for start in range(0, len(whole), max(1, several)):
        yield whole[start : start + max(1, several)]


def _names(model: nn.Module) -> list[str]:
    """Return the names of a model's tensors; a shared tensor has the first of its names.

    Raises Apart for others.
    """
    found: dict[int, str] = {}
    for name, tensor in model.state_dict(keep_vars=True).items():
        found.setdefault(id(tensor), name)
    if set(found.values()) != state_of(model).keys():
        raise NotBatchable("its model is wrapped, or keeps more than tensors")
    return list(found.values())


def _stacked(models: Sequence[nn.Module], names: Sequence[str]) -> State:
    """Stack these tensors of all models, (rows, *shape) by name.

    The models' own tensors become views of them: in memory once.
    """
    tensors = [model.state_dict(keep_vars=True) for model in models]
    found: State = {}
    for name in names:
        found[name] = concatenate([one[name].detach()[None] for one in tensors])
        for row, one in enumerate(tensors):
            one[name].data = found[name][row]
    return found


def _at(outputs: Any, index: int) -> Any:
    """Return the outputs of one of several models."""
    return each_tensor(outputs, lambda value: value[index])


def _zeros(parameter: Tensor, slot: str) -> Tensor:
    """Return the state that an optimizer without any step keeps of a stacked parameter."""
    if slot == STEPS:
        return by_row(torch.zeros(len(parameter), device=parameter.device), parameter)
    return torch.zeros_like(parameter)


def select_rows(every: Mapping[K, Tensor], rows: int | slice | Tensor) -> dict[K, Tensor]:
    """Return these rows of each tensor: views for a number or a slice, else copies."""
    if not isinstance(rows, Tensor):
        return {key: value[rows] for key, value in every.items()}
    # `value[rows]` takes four times as long.
    return {key: value.index_select(0, rows) for key, value in every.items()}


def finite_rows(models: State) -> Tensor:
    """Tell for each model whether all of it is finite (rows,).

    `models` has (rows, *shape) by name.
    """
    flat = [value.unsqueeze(1).flatten(1) for value in models.values()]
    # Proves it ten times as fast, except for huge elements.
    sums = torch.stack([rows.sum(1) for rows in flat]).isfinite().all(0)
    return sums if sums.all() else torch.cat(flat, 1).isfinite().all(1)


def by_row(values: Tensor, like: Tensor) -> Tensor:
    """Return one value a row in a shape that multiplies `like` (rows, ...)."""
    return values.view(-1, *[1] * (like.dim() - 1))


def _cross_entropies(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean of each row (rows,). vmap has no kernel for cross-entropy, and would load
    torch's compiler: 4 s.
    """
    each = cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="none").view(
        targets.shape
    )
    return each.sum(1) / (targets != IGNORED).sum(1)


def _log_shares(tasks: Sequence[Task], inputs: Tensor) -> Tensor | None:
    """Return the terms that each row's balanced loss adds to its outputs; None for another loss."""
    if not isinstance(tasks[0].loss, BalancedCrossEntropy):
        return None
    with torch.no_grad():
        classes = tasks[0].model.eval()(inputs[:1]).shape[1]
    found = [
        task.loss.log_shares(classes)
        for task in tasks
        if isinstance(task.loss, BalancedCrossEntropy)
    ]
    return torch.stack(found).to(inputs.device)


def batches(count: int, size: int, rng: np.random.Generator) -> Iterator[Indices]:
    """Yield indices of batches for ever, each of exactly `size`: epochs in fresh random order, as
    the daemon's.

    A shard smaller than a batch is repeated within the batch (the daemon's batches are smaller
    then), since only batches of one size let models train together.
    """
    if count >= size:
        yield from Shuffled(count, size, rng)
    while True:
        yield np.concatenate([rng.permutation(count) for _ in range(0, size, count)])[:size]


# --- one node after the other ---------------------------------------------------------------------


class SequentialFleet:
    """Models of one task, one a row.

    `orders[row]` decides the order of samples. Raises ConfigError.

    `is_measured`: whether they have running statistics.
    """

    def __init__(
        self, tasks: Sequence[Task], data: Sequence[Samples], orders: Sequence[np.random.Generator]
    ) -> None:
        if len({id(task.model) for task in tasks}) < len(tasks):
            raise ConfigError(
                "the task gives several nodes one model; have its function make a new one at each "
                "call."
            )
        self.is_measured = bool(measured_layers(tasks[0].model))
        self._rows = [
            LocalSteps(task, task.model, samples, order, threading.Event(), Heartbeat())
            for task, samples, order in zip(tasks, data, orders, strict=True)
        ]
        self._waiting: dict[int, tuple[int, int]] = {}  # row → steps, and the model's age

    def ask(self, row: int, steps: int, age: int = 0) -> None:
        """See `Fleet.ask`."""
        self._waiting[row] = steps, age

    def trained(self, row: int) -> float:
        """See `Fleet.trained`."""
        return self._rows[row].learn(*self._waiting.pop(row))

    def cancel(self, row: int) -> None:
        """See `Fleet.cancel`."""
        self._waiting.pop(row, None)

    def row(self, row: int) -> State:
        """See `Fleet.row`."""
        return state_of(self._rows[row].model)

    def put(self, row: int, state: Model) -> None:
        """See `Fleet.put`."""
        copy_into(self._rows[row].model, state)

    def reset_optimizer(self, row: int) -> None:
        """See `Fleet.reset_optimizer`."""
        self._rows[row].reset_optimizer()

    def loss_of(self, row: int, state: Model, batch: Batch) -> float:
        """See `Fleet.loss_of`."""
        local = self._rows[row]
        with holding(local.model, state):
            return mean_loss(local.task, local.model, [batch])

    def statistics(self, row: int, state: Model, batch: Batch) -> State:
        """See `Fleet.statistics`."""
        return measured(self._rows[row].model, state, batch)

    def outputs(self, states: Sequence[State], inputs: Any) -> Iterator[Any]:
        """See `Fleet.outputs`."""
        first = self._rows[0]
        for state in states:
            with (
                holding(first.model, state),
                evaluating(first.model),
                autocast(first.task, first.samples.device),
            ):
                found = outputs_for(first.model, inputs)
            yield found


def measured(model: nn.Module, state: Model, batch: Batch) -> State:
    """Return the buffers that `model` would have with `state` in it, its running statistics
    measured again on a batch.
    """
    if not measured_layers(model):
        return {}
    with holding(model, state):
        measure_statistics(model, [batch])
        parameters = parameters_of(model)
        return {
            name: value.clone() for name, value in state_of(model).items() if name not in parameters
        }
