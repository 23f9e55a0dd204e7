"""Common parts of merge rules.

Owns the walk through models tensor by tensor, the checks of received models, and the weights. Must
never change or hand out a tensor it was given, or load a received tensor before its turn: received
models may be mappings that read from a disk.

A rule that works on one tensor at a time is a function for `merge_tensors`; `mean.py` is the
shortest example. A rule that needs whole models first (distances, say) has a `merge` of its own and
calls `merge_tensors` for the rest.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from fractions import Fraction
from itertools import accumulate
from typing import Protocol

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    ModelError,
    ModelFault,
    Role,
    Schema,
    State,
    TensorSpec,
    blocks,
    check_block,
    check_form,
    check_names,
    check_values,
    working_dtype,
)

Received = Sequence[tuple[float, Model]]  # Models with their weights.
ModelReader = Callable[[], Model]  # Reads a stored model.

# (spec, tensor, streams) -> merged. `tensor` is a private, contiguous copy of the local tensor; it
# may be overwritten and returned. `streams` has one iterator per received model, which yields the
# flat blocks that correspond to `blocks(tensor)`. Blocks are checked as they are read, can be read
# only once, and must not be written. All values are float32, or float64 if the model's are.
Combine = Callable[[TensorSpec, Tensor, Sequence[Iterator[Tensor]]], Tensor]

# Averaged running statistics fit no model when data differ between nodes. Averages of counters and
# indices mean nothing.
LOCAL_ROLES = frozenset({Role.STATISTIC, Role.INTEGER})


class InvalidReceivedModel(ModelError):
    """Refusal of a received model.

    `index` is its place, and the text names the tensor and the reason. No model was changed.
    """

    def __init__(
        self, index: int, reason: str, *, code: ModelFault, tensor: str | None = None
    ) -> None:
        super().__init__(f"received model {index}: {reason}", code=code, tensor=tensor)
        self.index = index
        self.reason = reason


class MergeRule(Protocol):
    """Rule that merges several models into one."""

    @property
    def name(self) -> str:
        """Return the name that users configure: that of its paper."""

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """Return a new model, on the own model's device, from the own one and at least one other,
        each with a weight.

        Weights: positive finite numbers of any scale, else ValueError. Raise BadInput for the first
        received model without the schema's form or with values that can't be averaged, and
        ModelError if that is the own one. No input is changed, and none shares memory with the
        result. Identical models give that model, bit for bit: a swarm that agrees stays as it is.
        """


@torch.no_grad()
def merge_tensors(
    schema: Schema, local: Model, received: Sequence[Model], combine: Combine
) -> State:
    """Merge every tensor of the schema by `combine`; statistics and integers stay the own model's.

    Errors as `MergeRule.merge`.

    Each tensor of each model is read exactly once, also unused ones: a model is sound as a whole or
    refused. Beyond the inputs this takes the memory of the result and of one tensor at a time.
    """
    check_names(schema, local)
    for index, model in enumerate(received):
        with attribute_errors_to(index):
            check_names(schema, model)
    return {spec.name: _merge_tensor(spec, local, received, combine) for spec in schema.tensors}


def shares(weights: Sequence[float]) -> tuple[float, ...]:
    """Scale weights to a sum of one. Raise ValueError unless all are positive and finite."""
    exact = _exact(weights)
    total = sum(exact)
    return tuple(float(weight / total) for weight in exact)


def running_shares(local_weight: float, weights: Sequence[float]) -> tuple[float, ...]:
    """Return each received model's share in the mean of all models up to it, the own one being the
    first.

    Moving from the own model towards each in turn, by its share of the way, ends at the weighted
    mean. Unlike a weighted sum this is exact when all models are the same. Raise ValueError unless
    there is a model and all weights are positive and finite.
    """
    if not weights:
        raise ValueError("a merge needs at least one received model")
    return steps_to_mean([local_weight, *weights])[1:]


def steps_to_mean(weights: Sequence[float]) -> tuple[float, ...]:
    """Return each model's share in the mean of all models up to it; the first is 1.

    Errors as `shares`.
    """
    exact = _exact(weights)
    return tuple(
        float(weight / total) for weight, total in zip(exact, accumulate(exact), strict=True)
    )


def _exact(weights: Sequence[float]) -> list[Fraction]:
    """Return the weights as fractions, which neither overflow nor vanish at any scale."""
    for weight in weights:
        if not (math.isfinite(weight) and weight > 0):
            raise ValueError(f"a weight must be a positive finite number, not {weight!r}")
    return [Fraction(float(weight)) for weight in weights]


def _merge_tensor(
    spec: TensorSpec, local: Model, received: Sequence[Model], combine: Combine
) -> Tensor:
    tensor = local[spec.name]
    check_form(spec, tensor)
    check_values(spec, tensor)
    streams = [
        _checked_blocks(spec, index, model, tensor.device) for index, model in enumerate(received)
    ]
    if spec.role in LOCAL_ROLES:
        merged = tensor.clone(memory_format=torch.contiguous_format)
    else:
        working = torch.empty(
            spec.shape, dtype=working_dtype(spec.dtype), device=tensor.device
        ).copy_(tensor)
        merged = combine(spec, working, streams).to(spec.dtype)
        assert tuple(merged.shape) == spec.shape, f"a merge rule changed the shape of {spec.name}"
    for stream in streams:
        for _ in stream:
            pass  # pieces that the rule left over are checked, too
    return merged


def _checked_blocks(
    spec: TensorSpec, index: int, model: Model, device: torch.device
) -> Iterator[Tensor]:
    """Yield the pieces of one tensor of received model `index`.

    The tensor is loaded with the first piece.
    """
    with attribute_errors_to(index):
        value = model[spec.name]
        check_form(spec, value)
    for piece in blocks(value):
        block = piece.to(device=device, dtype=working_dtype(spec.dtype))
        with attribute_errors_to(index):
            check_block(spec, block)
        yield block


@contextmanager
def attribute_errors_to(index: int) -> Iterator[None]:
    """Raise BadInput for received model `index` in place of a ModelError."""
    try:
        yield
    except ModelError as error:
        raise InvalidReceivedModel(
            index, str(error), code=error.code, tensor=error.tensor
        ) from None
