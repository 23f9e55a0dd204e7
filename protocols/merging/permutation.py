"""Permute a model's hidden units without changing what it computes.

Only *chains* are supported: linear layers and convolutions in sequence, with biases, normalization,
per-channel vectors and a flattening between them. Chains are recognized from the names, order and
shapes in the schema. Those don't reveal a skip connection around a square layer or the groups of a
group norm; `is_permutation_invariant` detects such cases if a module is available.

Source: Ainsworth, Hayase and Srinivasa 2022 (*Git Re-Basin*), section 2 and its permutation specs.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import pairwise

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import LazyModel, Model, Role, Schema, TensorSpec

Order = Tensor  # For each position, the unit that moves there; int64 of shape (units,).
# Layer names that suggest a branch.
BRANCH_KEYWORDS = ("attn", "attention", "shortcut", "downsample", "residual", "skip")
# Tolerated relative change of the outputs. Reordering float32 sums causes about 1e-6.
OUTPUT_TOLERANCE = 1e-3
# With two groups of two units, a third of all permutations keep the groups intact.
NUM_PERMUTATION_CHECKS = 4


class NotAChain(ValueError):
    """The schema is not a plain chain of layers. The message names the layer and the reason."""


@dataclass(frozen=True, slots=True)
class Axis:
    """A tensor dimension that runs over the units of a hidden layer.

    Attributes:
        name: The tensor.
        dim: The dimension.
        layer: Index of the hidden layer.
        spread: Consecutive indices per unit; more than 1 after a flattened convolution.
    """

    name: str
    dim: int
    layer: int
    spread: int = 1


@dataclass(frozen=True, slots=True)
class Chain:
    """The widths of the hidden layers from the input on, and the axes that run over them."""

    widths: tuple[int, ...]
    axes: tuple[Axis, ...]

    def of(self, name: str) -> tuple[Axis, ...]:
        """Return the axes of one tensor."""
        return tuple(axis for axis in self.axes if axis.name == name)


@lru_cache(maxsize=8)
def chain_of(schema: Schema) -> Chain:
    """Return the chain of a schema, or raise `NotAChain`."""
    layers = [(_matrix(name, specs), specs) for name, specs in _grouped(schema).items()]
    links = [matrix for matrix, _ in layers if matrix is not None]
    if not links:
        raise NotAChain("there is no layer with a weight matrix")
    widths = [link.shape[0] for link in links]
    spreads = [_spread(link, following) for link, following in pairwise(links)]
    axes: list[Axis] = []
    layer = -1  # The hidden layer that the last link produces.
    for matrix, specs in layers:
        if matrix is not None:
            if layer >= 0:
                axes.append(Axis(matrix.name, 1, layer, spreads[layer]))
            layer += 1
        if 0 <= layer < len(links) - 1:
            axes += _outputs(specs, matrix, layer, widths[layer], spreads[layer])
    return Chain(tuple(widths[:-1]), tuple(axes))


def find_chain(schema: Schema) -> Chain | None:
    """Return the chain of a schema, or None if its layers are not a chain."""
    with suppress(NotAChain):
        return chain_of(schema)
    return None


def reordered(chain: Chain, model: Model, orders: Sequence[Order]) -> Model:
    """Return a lazy, equivalent model with the units of each hidden layer in the given order."""
    moved = {layer for layer, order in enumerate(orders) if moves(order)}

    def make(name: str) -> Tensor:
        value = model[name]
        for axis in chain.of(name):
            if axis.layer in moved:
                value = take(value, axis, orders[axis.layer])
        return value

    return LazyModel(model, make)


def assume_invariant() -> bool:
    """Stand in for `is_permutation_invariant` where there is only a schema, and no module."""
    return True


def is_permutation_invariant(
    schema: Schema, model: Model, outputs: Callable[[Model], object]
) -> bool:
    """Return True if permuting the hidden units of `model` leaves its outputs unchanged.

    This detects what the schema can't show: skip connections, groups and tied weights. The result
    is False if the layers are not a chain, or if the outputs are not a tensor.

    Args:
        schema: The model's schema.
        model: The model.
        outputs: Returns a model's outputs for fixed inputs.
    """
    if (chain := find_chain(schema)) is None:
        return False
    expected = outputs(model)
    if not isinstance(expected, Tensor):
        return False

    def change(other: Model) -> float:
        found = outputs(other)
        assert isinstance(found, Tensor)
        return float((found.cpu().double() - expected.cpu().double()).norm())

    rng = torch.Generator().manual_seed(0)
    shuffle = partial(torch.randperm, generator=rng, device="cpu")
    others = {
        name: each.flatten()[shuffle(each.numel())].view_as(each) for name, each in model.items()
    }
    # Relative to the change that unrelated weights cause.
    bound = OUTPUT_TOLERANCE * change(others)
    for seed in range(NUM_PERMUTATION_CHECKS):
        rng.manual_seed(seed)
        orders = [shuffle(width) for width in chain.widths]
        if not change(dict(reordered(chain, model, orders))) < bound:
            return False
    return True


def take(value: Tensor, axis: Axis, order: Order) -> Tensor:
    """Return a copy of `value` with the units along `axis` in this order."""
    order = order.to(value.device)
    if axis.spread > 1:
        order = (
            order[:, None] * axis.spread + torch.arange(axis.spread, device=value.device)
        ).reshape(-1)
    return value.index_select(axis.dim, order)


def moves(order: Order) -> bool:
    """Return True if `order` moves any unit."""
    return not torch.equal(order, torch.arange(len(order), device="cpu"))


def _grouped(schema: Schema) -> dict[str, list[TensorSpec]]:
    """Group the tensors by layer, in schema order, without integer scalars."""
    groups: dict[str, list[TensorSpec]] = {}
    for spec in schema.tensors:
        if spec.role is not Role.INTEGER or spec.numel > 1:
            groups.setdefault(spec.name.rpartition(".")[0], []).append(spec)
    return groups


def _matrix(name: str, specs: Sequence[TensorSpec]) -> TensorSpec | None:
    """Return the weight of a linear layer or convolution, or None for a layer of vectors."""
    leaves = {spec.name.rpartition(".")[2] for spec in specs}
    matrices = [spec for spec in specs if len(spec.shape) > 1]
    if any(word in name.lower() for word in BRANCH_KEYWORDS):
        raise NotAChain(f"'{name}' is named like a branch")
    if any(spec.role is Role.INTEGER for spec in specs) or not leaves <= {
        "weight",
        "bias",
        "running_mean",
        "running_var",
    }:
        raise NotAChain(f"'{name}' is not a linear layer, convolution or normalization")
    if matrices and (
        leaves - {"weight", "bias"} or matrices[0].role is not Role.WEIGHT or len(matrices) > 1
    ):
        raise NotAChain(f"'{name}' is not a linear layer or convolution")
    return matrices[0] if matrices else None


def _spread(link: TensorSpec, following: TensorSpec) -> int:
    """Return how many inputs of `following` each output of `link` feeds, after flattening."""
    out, _, *kernel = link.shape
    _, inputs, *others = following.shape
    if not out or not inputs or inputs % out or (inputs != out and (not kernel or others)):
        raise NotAChain(f"'{following.name}' doesn't take the outputs of '{link.name}'")
    return inputs // out


def _outputs(
    specs: Sequence[TensorSpec], matrix: TensorSpec | None, layer: int, width: int, spread: int
) -> Iterator[Axis]:
    """Yield the axes of a layer's tensors that run over the units of hidden layer `layer`."""
    for spec in specs:
        if len(spec.shape) > 1 or spec.numel == width:
            yield Axis(spec.name, 0, layer)
        elif matrix is None and spread > 1 and spec.numel == width * spread:
            yield Axis(spec.name, 0, layer, spread)
        elif spec.numel != 1 or matrix is not None:
            raise NotAChain(f"'{spec.name}' has {spec.numel} values for {width} units")
