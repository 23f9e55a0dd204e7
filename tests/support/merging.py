"""Inputs for merge rules, and assertions on their errors."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import pytest
import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import ModelFault, Role, Schema, TensorSpec
from p2pnode.protocols.merging.base import InvalidReceivedModel, MergeRule
from p2pnode.protocols.merging.permutation import chain_of, reordered

State = dict[str, Tensor]


def near(state: State, seed: int, noise: float = 0.02) -> State:
    """Return a copy with a little noise added to every float."""
    rng = torch.Generator().manual_seed(seed)
    floats = [name for name, value in state.items() if value.is_floating_point()]
    return state | {
        name: state[name]
        + noise * torch.randn(state[name].shape, generator=rng, dtype=torch.float64)
        for name in floats
    }


def mixed(schema: Schema, state: State, seed: int) -> State:
    """Return a copy with permuted hidden units."""
    chain = chain_of(schema)
    rng = torch.Generator().manual_seed(seed)
    return dict(
        reordered(chain, state, [torch.randperm(width, generator=rng) for width in chain.widths])
    )


@contextmanager
def refuses(
    index: int, *, tensor: str | None = None, code: ModelFault | None = None
) -> Iterator[None]:
    """Expect received model `index` to be refused, because of `tensor` and with `code` if given."""
    with pytest.raises(InvalidReceivedModel) as caught:
        yield
    assert caught.value.index == index, caught.value
    assert tensor in (None, caught.value.tensor), caught.value
    assert code in (None, caught.value.code), caught.value


def single(rule: MergeRule, tensors: Sequence[Tensor], amounts: Sequence[float] = ()) -> Tensor:
    """Merge models of one tensor. The first is the local model."""
    models = [{"t": tensor} for tensor in tensors]
    (weight, local), *received = zip(amounts or [1.0] * len(models), models, strict=True)
    schema = Schema((TensorSpec("t", tuple(tensors[0].shape), tensors[0].dtype, Role.WEIGHT),))
    return rule.merge(schema, local, weight, received)["t"]
