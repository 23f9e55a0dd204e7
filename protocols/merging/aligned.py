"""Match each received model's hidden units to the local model's before a merge.

Models that were initialized or trained separately may have learned the same features in a different
order, and a mean of unmatched units is a mean of unrelated numbers. Units are matched by their
weights alone, without data. For each hidden layer, a linear assignment finds the order that brings
the received incoming and outgoing weights closest to the local ones. Layers depend on each other,
so this is repeated until no unit moves (Ainsworth, Hayase and Srinivasa 2022, *Git Re-Basin*,
Algorithm 1). Matching in every merge follows DIMAT (Saadati et al., arXiv 2404.08079), which
matches activations.

Unlike in the paper, the first pass uses only incoming weights, so that a model whose units were
merely permuted is matched exactly. Matching never changes what a model computes: if the layers are
not a plain chain, no unit moves.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    Model,
    Schema,
    State,
    check_forms,
    check_names,
    working_dtype,
)
from p2pnode.protocols.merging.assignment import Scores, assign
from p2pnode.protocols.merging.base import LOCAL_ROLES, MergeRule, Received, attribute_errors_to
from p2pnode.protocols.merging.permutation import (
    Axis,
    Chain,
    Order,
    assume_invariant,
    find_chain,
    moves,
    reordered,
    take,
)
from p2pnode.protocols.merging.variance_corrected import VarianceCorrected

WIDTH_MAX = 1024  # Wider layers aren't matched. A pass takes 0.4 s at 1,024 units and 2 s at 2,048.
PASSES_MAX = 4  # The first pass and three sweeps.


@dataclass(frozen=True, slots=True)
class Aligned:
    """Applies `inner` after matching each received model's units to the local model's.

    Attributes:
        inner: Merges the matched models.
        is_invariant: Asked before any units are matched; see `merger.adapt_rule`.
    """

    inner: MergeRule = VarianceCorrected()
    is_invariant: Callable[[], bool] = assume_invariant

    @property
    def name(self) -> str:
        """`Aligned`, followed by the inner rule's name unless that is the default."""
        return "Aligned" if self.inner == VarianceCorrected() else f"Aligned{self.inner.name}"

    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        if find_chain(schema) is None or not self.is_invariant():
            return self.inner.merge(schema, local, local_weight, received)
        aligned = align(schema, local, [model for _, model in received])
        return self.inner.merge(
            schema,
            local,
            local_weight,
            [(weight, model) for (weight, _), model in zip(received, aligned, strict=True)],
        )


def align(schema: Schema, local: Model, received: Sequence[Model]) -> list[Model]:
    """Return the received models with their units in the local model's order.

    They are unchanged if the schema is not a chain. A model on disk is read once per pass.
    """
    if (chain := find_chain(schema)) is None:
        return list(received)
    check_forms(schema, local)
    result: list[Model] = []
    for index, model in enumerate(received):
        with attribute_errors_to(index):
            check_names(schema, model)
            orders = match(schema, chain, local, model)
        result.append(reordered(chain, model, orders) if any(map(moves, orders)) else model)
    return result


@torch.no_grad()
def match(schema: Schema, chain: Chain, local: Model, model: Model) -> list[Order]:
    """Return, for each hidden layer, the order that brings `model`'s units closest to `local`'s.

    Peak memory is one tensor plus a square matrix of the widest layer.

    Raises:
        ModelError: `model` doesn't match the schema.
    """
    check_forms(schema, model)
    dtypes = {
        spec.name: working_dtype(spec.dtype)
        for spec in schema.tensors
        if spec.role not in LOCAL_ROLES
    }
    orders = [torch.arange(width, device="cpu") for width in chain.widths]
    last_scores: dict[int, Scores] = {}

    def similarities(axis: Axis) -> Tensor:
        """Return the inner products of local and received units over one tensor."""
        local_tensor = local[axis.name].to(dtypes[axis.name])
        received_tensor = model[axis.name].to(local_tensor)
        for other in chain.of(axis.name):
            if other.layer != axis.layer and moves(orders[other.layer]):
                received_tensor = take(received_tensor, other, orders[other.layer])
        return _units(local_tensor, axis) @ _units(received_tensor, axis).T

    for sweep in range(PASSES_MAX):
        before = orders.copy()
        for layer, width in enumerate(chain.widths):  # One layer at a time, with the others fixed.
            if width > WIDTH_MAX:
                continue
            axes = [axis for axis in chain.axes if axis.layer == layer and axis.name in dtypes]
            incoming = [axis for axis in axes if not axis.dim]
            scores = (
                torch.stack([similarities(axis) for axis in (axes if sweep else incoming)])
                .sum(0)
                .cpu()
                .double()
                .numpy()
            )
            # The merge will refuse a non-finite model. Unchanged scores give an unchanged order.
            if np.isfinite(scores).all() and not np.array_equal(scores, last_scores.get(layer, ())):
                last_scores[layer] = scores
                orders[layer] = torch.from_numpy(assign(scores)).long()
        if sweep and all(map(torch.equal, orders, before, strict=False)):
            break
    return orders


def _units(value: Tensor, axis: Axis) -> Tensor:
    """Return a tensor as (units, other elements)."""
    units = value.shape[axis.dim] // axis.spread
    return value.movedim(axis.dim, 0).reshape(units, -1)
