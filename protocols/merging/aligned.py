"""Aligned: before a merge, each received model's hidden units are put in the order in which they
match the own model's.

Models that were initialised or trained apart may have learned the same features in another order. A
mean of units that don't match is a mean of unrelated numbers. Units are matched by their weights
alone, without data. For each hidden layer a linear assignment finds the order that brings the
received weights into and out of it closest to the own ones. Layers depend on each other, so that is
repeated until no unit moves (Ainsworth, Hayase, Srinivasa 2022, *Git Re-Basin*, Algorithm 1).
Matching every received model to the own one in each merge is DIMAT's idea (Saadati et al., arXiv
2404.08079), which matches activations.

Owns the matching. Ours: the first pass goes from the inputs on and uses incoming weights only, so
that a model whose units were merely exchanged is matched exactly; later passes use both. Must never
change what a model computes: where the layers are no plain chain (`chain_of`), no unit moves and
the inner rule merges alone.

**Linear assignment:** pair each row with a column so that the sum of scores is the largest
possible.

Owns the algorithm: bids, then shortest augmenting paths with dual prices (Jonker and Volgenant
1987, in the form of Crouse 2016), each step as one numpy pass over a row; scipy is no dependency.
Must never take longer than its bound, whatever the scores: they come from strangers' models.

**Permutation symmetry:** hidden units of a model that can change places without changing what it
computes.

Owns reordered models, and the recognition of chains: linear layers and convolutions, one after the
other, with biases, normalisation and per-channel vectors between them and a flattening on the way.
It uses only the schema's names, order and shapes. Must never take a model for a chain that visibly
isn't one: such models are merged without alignment. Shapes don't show a skip connection round a
square layer, or the groups of a group norm. `holds` finds these where a module is available.

Source: permutation symmetry as in Ainsworth, Hayase, Srinivasa 2022 (Git Re-Basin), section 2 and
its permutation specs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    LazyModel,
    Model,
    Role,
    Schema,
    State,
    TensorSpec,
    check_forms,
    check_names,
    working_dtype,
)
from p2pnode.protocols.merging.base import KEPT, MergeRule, Received, blaming
from p2pnode.protocols.merging.mean import DecDiff, VarianceCorrected

Scores = NDArray[np.float64]

# Steps of all paths together, for each row. Scores of models that learned apart take 5 to 12 (64 to
# 1,024 rows). The worst possible scores would take half as many as there are rows.
STEPS_PER_ROW_MAX = 32
# Bids before the search for paths; one takes half as long as a path's step. 4 save half of the time
# of 64 rows with random scores, a quarter where no pairs fit well (measured).
BIDS_PER_ROW_MAX = 4


def assign(scores: Scores) -> NDArray[np.intp]:
    """Return the column of each row of a square matrix of finite scores, each column once, with the
    largest sum of scores.

    Where that would take more than `STEPS_PER_ROW_MAX` steps a row, the remaining rows take the
    remaining columns.
    """
    prices = scores.diagonal() / 2
    # Proves the present order best, as for nearly equal models' inner products.
    if (scores <= prices[:, None] + prices).all():
        return np.arange(len(scores))
    costs = -scores
    size = len(scores)
    # prices that no cost undercuts; a pair's cost equals them
    of_rows = costs.min(1)
    of_columns = np.zeros(size)
    # row → column, column → row
    places = np.full(size, -1)
    holders = np.full(size, -1)
    steps_left = STEPS_PER_ROW_MAX * size

    # Rows take their best columns, at prices that make the second best equal. A row that loses its
    # column bids again. This "augmenting row reduction" settles most rows in a step or two each;
    # rows that keep outbidding each other are left.
    waiting = list(range(size))
    for _ in range(min(steps_left, BIDS_PER_ROW_MAX * size)):
        if not waiting:
            break
        steps_left -= 1
        row = waiting.pop()
        left = costs[row] - of_columns
        column = left.argmin()
        best = left[column]
        left[column] = np.inf
        second = left.min()
        holder = holders[column]
        of_rows[row] = second
        if holder >= 0:
            if second <= best:
                continue  # no price settles it
            places[holder] = -1
            waiting.append(holder)
        of_columns[column] -= second - best
        places[row] = column
        holders[column] = row

    # Each row without a column gets one in the cheapest way: other rows move until one takes a free
    # column (Dijkstra).
    for start in np.flatnonzero(places < 0).tolist():
        if steps_left <= 0:
            break
        # of columns
        distances = np.full(size, np.inf)
        via = np.full(size, -1)
        unvisited = np.ones(size, bool)
        row = start
        low = 0.0
        while row >= 0:
            steps_left -= 1
            reached = costs[row] - of_columns + (low - of_rows[row])
            shorter = (reached < distances) & unvisited
            distances[shorter] = reached[shorter]
            via[shorter] = row
            column = np.where(unvisited, distances, np.inf).argmin()
            low = distances[column]
            row = holders[column]
            unvisited[column] = row < 0
        gains = low - distances[~unvisited]
        of_rows[start] += low
        of_rows[holders[~unvisited]] += gains
        of_columns[~unvisited] -= gains
        # Back from the free column, each row takes the column that it has reached.
        while column >= 0:
            row = holders[column] = via[column]
            places[row], column = column, places[row]

    places[places < 0] = np.flatnonzero(holders < 0)
    return places


Order = Tensor  # int64 (units,): the unit of the other model that takes each place
# In layer names: signs of a branch.
BRANCHED = ("attn", "attention", "shortcut", "downsample", "residual", "skip")
# Outputs of a model and of its reordered copy, over their norm: float32 sums in another order leave
# about 1e-6.
NEAR = 1e-3
# Orders tried: one of two groups of two units keeps the groups together in a third of the cases.
CHECKS = 4


class NotAChain(ValueError):
    """Schema that isn't a plain chain of layers; the text names the layer and the reason."""


@dataclass(frozen=True, slots=True)
class Axis:
    """Dimension `dim` of tensor `name` that runs over the units of hidden layer `layer`, `spread`
    neighbors a unit.
    """

    name: str
    dim: int
    layer: int
    spread: int = 1


@dataclass(frozen=True, slots=True)
class Chain:
    """Hidden layers by number from the input on: their widths, and the axes that run over each of
    them.
    """

    widths: tuple[int, ...]
    axes: tuple[Axis, ...]

    def of(self, name: str) -> tuple[Axis, ...]:
        """Return the axes of one tensor."""
        return tuple(axis for axis in self.axes if axis.name == name)


@lru_cache(maxsize=8)
def chain_of(schema: Schema) -> Chain:
    """Return the chain of a schema. Raise NotAChain."""
    layers = [(_matrix(name, specs), specs) for name, specs in _grouped(schema).items()]
    links = [matrix for matrix, _ in layers if matrix is not None]
    if not links:
        raise NotAChain("there is no layer with a weight matrix")
    widths = [link.shape[0] for link in links]
    spreads = [_spread(one, next_) for one, next_ in pairwise(links)]
    axes: list[Axis] = []
    at = -1  # the hidden layer whose units come out of the last link
    for matrix, specs in layers:
        if matrix is not None:
            if at >= 0:
                axes.append(Axis(matrix.name, 1, at, spreads[at]))
            at += 1
        if 0 <= at < len(links) - 1:
            axes += _outputs(specs, matrix, at, widths[at], spreads[at])
    return Chain(tuple(widths[:-1]), tuple(axes))


def chain_if_any(schema: Schema) -> Chain | None:
    """Return the chain of a schema; None where its layers are no chain."""
    with suppress(NotAChain):
        return chain_of(schema)
    return None


def reordered(chain: Chain, model: Model, orders: Sequence[Order]) -> Model:
    """Return `model` with the units of each hidden layer in another order: it computes the same.

    Tensors are made on access.
    """
    moved = {layer for layer, order in enumerate(orders) if moves(order)}

    def make(name: str) -> Tensor:
        value = model[name]
        for axis in chain.of(name):
            if axis.layer in moved:
                value = take(value, axis, orders[axis.layer])
        return value

    return LazyModel(model, make)


def holds(schema: Schema, model: Model, outputs: Callable[[Model], object]) -> bool:
    """Return True if `model` computes the same with its hidden units in other orders.

    `outputs`: its results for fixed inputs.

    Finds what the schema can't show: skip connections, groups, ties. True where no unit can move.
    False where the layers are no chain, or outputs aren't a tensor and can't be compared.
    """
    if (chain := chain_if_any(schema)) is None:
        return False
    expected = outputs(model)
    if not isinstance(expected, Tensor):
        return False

    def change(other: Model) -> float:
        found = outputs(other)
        assert isinstance(found, Tensor), "as before"
        return float((found.double() - expected.double()).norm())

    rng = torch.Generator().manual_seed(0)
    others = {
        name: value.flatten()[torch.randperm(value.numel(), generator=rng)].view_as(value)
        for name, value in model.items()
    }
    bound = NEAR * change(others)  # of the change that unrelated weights cause
    for seed in range(CHECKS):
        rng.manual_seed(seed)
        orders = [torch.randperm(width, generator=rng) for width in chain.widths]
        if not change(dict(reordered(chain, model, orders))) < bound:
            return False
    return True


def take(value: Tensor, axis: Axis, order: Order) -> Tensor:
    """Return `value` with the units along one of its axes in this order, as a copy."""
    order = order.to(value.device)
    if axis.spread > 1:
        order = (
            order[:, None] * axis.spread + torch.arange(axis.spread, device=value.device)
        ).reshape(-1)
    return value.index_select(axis.dim, order)


def moves(order: Order) -> bool:
    """Return True if `order` moves any unit."""
    return not torch.equal(order, torch.arange(len(order)))


def _grouped(schema: Schema) -> dict[str, list[TensorSpec]]:
    """Return layers in the order of the schema, each with its tensors, without integers that belong
    to no unit.
    """
    groups: dict[str, list[TensorSpec]] = {}
    for spec in schema.tensors:
        if spec.role is not Role.INTEGER or spec.numel > 1:
            groups.setdefault(spec.name.rpartition(".")[0], []).append(spec)
    return groups


def _matrix(name: str, specs: Sequence[TensorSpec]) -> TensorSpec | None:
    """Return the weight matrix of a linear layer or convolution; None for a layer of vectors.

    Raise NotAChain for any other.
    """
    leaves = {spec.name.rpartition(".")[2] for spec in specs}
    matrices = [spec for spec in specs if len(spec.shape) > 1]
    if any(word in name.lower() for word in BRANCHED):
        raise NotAChain(f"'{name}' goes by the name of a branch")
    if any(spec.role is Role.INTEGER for spec in specs) or not leaves <= {
        "weight",
        "bias",
        "running_mean",
        "running_var",
    }:
        raise NotAChain(f"'{name}' is no linear layer, convolution or normalisation")
    if matrices and (
        leaves - {"weight", "bias"} or matrices[0].role is not Role.WEIGHT or len(matrices) > 1
    ):
        raise NotAChain(f"'{name}' is no linear layer or convolution")
    return matrices[0] if matrices else None


def _spread(one: TensorSpec, following: TensorSpec) -> int:
    """Return how many inputs of `following` each output of `one` feeds.

    Raise NotAChain unless flattening explains it.
    """
    (out, _, *kernel) = one.shape
    (_, inputs, *others) = following.shape
    if not out or not inputs or inputs % out or (inputs != out and (not kernel or others)):
        raise NotAChain(f"'{following.name}' doesn't take what '{one.name}' puts out")
    return inputs // out


def _outputs(
    specs: Sequence[TensorSpec], matrix: TensorSpec | None, at: int, width: int, spread: int
) -> Iterator[Axis]:
    """Yield the axes of a layer's tensors that run over its outputs, the units of hidden layer
    `at`.

    Raise NotAChain.
    """
    for spec in specs:
        if len(spec.shape) > 1 or spec.numel == width:
            yield Axis(spec.name, 0, at)
        elif matrix is None and spread > 1 and spec.numel == width * spread:
            yield Axis(spec.name, 0, at, spread)
        elif spec.numel != 1 or matrix is not None:
            raise NotAChain(f"'{spec.name}' has {spec.numel} values for {width} units")


WIDTH_MAX = 1024  # wider layers aren't matched (1,024 units: 0.4 s a pass, 2,048: 2 s)
PASSES_MAX = 4  # over all layers: the first and three sweeps (as in papers.md 13.5)


@dataclass(frozen=True, slots=True)
class Aligned:
    """Merge by `inner`, after each received model's units were matched to the own model's."""

    inner: MergeRule = VarianceCorrected()

    @property
    def name(self) -> str:
        """Return `Aligned`, followed by the inner rule's name where that isn't the default."""
        return "Aligned" if self.inner == VarianceCorrected() else f"Aligned{self.inner.name}"

    def merge(self, schema: Schema, own: Model, own_weight: float, received: Received) -> State:
        """See `MergeRule.merge`."""
        aligned = align(schema, own, [model for _, model in received])
        return self.inner.merge(
            schema,
            own,
            own_weight,
            [(weight, model) for (weight, _), model in zip(received, aligned, strict=True)],
        )


def aligned_decdiff() -> Aligned:
    """Return `DecDiff` on matched units."""
    return Aligned(DecDiff())


def align(schema: Schema, own: Model, received: Sequence[Model]) -> list[Model]:
    """Return each received model with its units in the own model's order, or unchanged where the
    schema is no chain.

    Errors as `merge`. A model whose tensors lie in a file is read once for each pass of the
    matching, besides the merge.
    """
    if (chain := chain_if_any(schema)) is None:
        return list(received)
    check_forms(schema, own)
    result: list[Model] = []
    for index, model in enumerate(received):
        with blaming(index):
            check_names(schema, model)
            orders = match(schema, chain, own, model)
        result.append(reordered(chain, model, orders) if any(map(moves, orders)) else model)
    return result


@torch.no_grad()
def match(schema: Schema, chain: Chain, own: Model, model: Model) -> list[Order]:
    """Return for each hidden layer the order of `model`'s units that brings them closest to those
    of `own`.

    Takes memory for one tensor and a square of the widest layer's width. Raise ModelError when
    `model` hasn't the schema's form.
    """
    check_forms(schema, model)
    dtypes = {
        spec.name: working_dtype(spec.dtype) for spec in schema.tensors if spec.role not in KEPT
    }
    orders = [torch.arange(width) for width in chain.widths]
    last: dict[int, Scores] = {}  # by layer, from the last look

    def alike(axis: Axis) -> Tensor:
        """Return (units, units): inner products of the own model's units with the received model's,
        over one tensor.
        """
        mine = own[axis.name].to(dtypes[axis.name])
        theirs = model[axis.name].to(mine)
        for other in chain.of(axis.name):
            if other.layer != axis.layer and moves(orders[other.layer]):
                theirs = take(theirs, other, orders[other.layer])
        return _units(mine, axis) @ _units(theirs, axis).T

    for turn in range(PASSES_MAX):
        before = orders.copy()
        for layer, width in enumerate(chain.widths):  # one at a time, with the others fixed
            if width > WIDTH_MAX:
                continue
            axes = [axis for axis in chain.axes if axis.layer == layer and axis.name in dtypes]
            incoming = [axis for axis in axes if not axis.dim]
            scores = (
                torch.stack([alike(axis) for axis in (axes if turn else incoming)])
                .sum(0)
                .cpu()
                .double()
                .numpy()
            )
            # The merge refuses an unsound model. Scores are as before if no other layer has moved
            # since.
            if np.isfinite(scores).all() and not np.array_equal(scores, last.get(layer, ())):
                last[layer] = scores
                orders[layer] = torch.from_numpy(assign(scores)).long()
        if turn and all(map(torch.equal, orders, before)):
            break
    return orders


def _units(value: Tensor, axis: Axis) -> Tensor:
    """Return a tensor as (units, other elements)."""
    units = value.shape[axis.dim] // axis.spread
    return value.movedim(axis.dim, 0).reshape(units, -1)
