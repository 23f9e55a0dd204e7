"""The interface of merge rules, and the helpers that they share.

A model's *weight* here is its coefficient in the average, not one of its parameters.

Input tensors are never modified or returned. A received model may be a mapping that reads from a
disk, so each of its tensors is loaded only when it is needed.

A rule that works on one tensor at a time passes a function to `merge_tensors`; `mean.py` is the
shortest example. A rule that first compares whole models does so in its own `merge` method.
"""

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

Received = Sequence[tuple[float, Model]]  # Models with their averaging weights.
ModelReader = Callable[[], Model]  # Reads a stored model.

# (spec, tensor, streams) -> merged. `tensor` is a private, contiguous copy of the local tensor; it
# may be overwritten and returned. `streams` has one iterator per received model, which yields the
# flat blocks that correspond to `blocks(tensor)`. Blocks are checked as they are read, can be read
# only once, and must not be written. All values are float32, or float64 if the model's are.
Combine = Callable[[TensorSpec, Tensor, Sequence[Iterator[Tensor]]], Tensor]

# These tensors are not merged. Averaged running statistics fit no model if the nodes' data
# differs, and averages of counters and indices are meaningless.
LOCAL_ROLES = frozenset({Role.STATISTIC, Role.INTEGER})


class InvalidReceivedModel(ModelError):
    """A received model was refused. No model has been changed.

    Attributes:
        index: Position of the model in the merge's inputs.
        reason: The message of the underlying `ModelError`.
    """

    def __init__(
        self, index: int, reason: str, *, code: ModelFault, tensor: str | None = None
    ) -> None:
        super().__init__(f"received model {index}: {reason}", code=code, tensor=tensor)
        self.index = index
        self.reason = reason


class MergeRule(Protocol):
    """Merges several models into one."""

    @property
    def name(self) -> str:
        """The name that users configure, usually taken from the rule's paper."""

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """Return a new model on the local model's device.

        The result shares no memory with the inputs. Merging identical models returns that model bit
        for bit, so a swarm that agrees stays unchanged.

        Args:
            schema: The schema of all models.
            local: The local model.
            local_weight: Its averaging weight. Averaging weights are positive, finite, and of any
                scale.
            received: At least one received model, each with its averaging weight.

        Raises:
            InvalidReceivedModel: A received model doesn't match the schema or can't be averaged.
            ModelError: The same is true of the local model.
            ValueError: A weight is invalid, or no model was received.
        """


@torch.no_grad()
def merge_tensors(
    schema: Schema, local: Model, received: Sequence[Model], combine: Combine
) -> State:
    """Merge each tensor with `combine`, except those in `LOCAL_ROLES`.

    Every tensor of every model is read exactly once, even if it is unused, because a model is
    accepted or refused as a whole. Peak memory is the result plus one tensor. Raises the same
    errors as `MergeRule.merge`.
    """
    check_names(schema, local)
    for index, model in enumerate(received):
        with attribute_errors_to(index):
            check_names(schema, model)
    return {spec.name: _merge_tensor(spec, local, received, combine) for spec in schema.tensors}


def shares(weights: Sequence[float]) -> tuple[float, ...]:
    """Normalize weights to a sum of 1. Raises `ValueError` unless all are positive and finite."""
    exact = _exact(weights)
    total = sum(exact)
    return tuple(float(weight / total) for weight in exact)


def running_shares(local_weight: float, weights: Sequence[float]) -> tuple[float, ...]:
    """Return each received model's share in the running mean that starts at the local model.

    Interpolating toward each model in turn by its share gives the weighted mean. Unlike a weighted
    sum, this is exact if all models are equal.

    Raises:
        ValueError: There is no received model, or a weight is not positive and finite.
    """
    if not weights:
        raise ValueError("a merge needs at least one received model")
    return steps_to_mean([local_weight, *weights])[1:]


def steps_to_mean(weights: Sequence[float]) -> tuple[float, ...]:
    """Return each model's share in the running mean. The first share is 1."""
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
            pass  # Check the blocks that the rule didn't read.
    return merged


def _checked_blocks(
    spec: TensorSpec, index: int, model: Model, device: torch.device
) -> Iterator[Tensor]:
    """Yield the checked blocks of one received tensor, which is loaded on first use."""
    with attribute_errors_to(index):
        value = model[spec.name]
        check_form(spec, value)
    for piece in blocks(value, device):
        block = piece.to(device=device, dtype=working_dtype(spec.dtype))
        with attribute_errors_to(index):
            check_block(spec, block)
        yield block


@contextmanager
def attribute_errors_to(index: int) -> Iterator[None]:
    """Convert a `ModelError` into an `InvalidReceivedModel` for the model at `index`."""
    try:
        yield
    except ModelError as error:
        raise InvalidReceivedModel(
            index, str(error), code=error.code, tensor=error.tensor
        ) from None
