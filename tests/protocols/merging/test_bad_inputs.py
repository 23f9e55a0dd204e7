"""Invalid models are rejected with the name of the bad tensor, and change nothing."""

import math
from collections.abc import Callable
from functools import cache

import pytest
import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import (
    ModelError,
    ModelFault,
    Role,
    Schema,
    TensorSpec,
    check,
)
from p2pnode.protocols.merging import RULES, rule_named
from p2pnode.protocols.merging.base import InvalidReceivedModel, MergeRule
from tests.support.schemas import plain_bytes

SCHEMA = Schema(
    (
        TensorSpec("w", (4, 3), torch.float32, Role.WEIGHT),
        TensorSpec("row", (1, 3), torch.float32, Role.WEIGHT),
        TensorSpec("norm", (3,), torch.float32, Role.NORM),
        TensorSpec("var", (3,), torch.float32, Role.STATISTIC),
        TensorSpec("half", (3,), torch.float16, Role.WEIGHT),
        TensorSpec("brain", (3,), torch.bfloat16, Role.WEIGHT),
        TensorSpec("big", (150_000,), torch.float32, Role.WEIGHT),
        TensorSpec("count", (2,), torch.int64, Role.INTEGER),
        TensorSpec("mask", (2,), torch.bool, Role.INTEGER),
        TensorSpec("double", (), torch.float64, Role.WEIGHT),
    )
)

State = dict[str, object]
Change = Callable[[Tensor], object]


@cache
def made(seed: int) -> tuple[dict[str, Tensor], bytes]:
    """Return a model that must not be modified, and its bytes for checking that."""
    rng = torch.Generator().manual_seed(seed)
    state = {
        spec.name: torch.randn(spec.shape, generator=rng).mul(2).to(spec.dtype)
        for spec in SCHEMA.tensors
    }
    return state, plain_bytes(SCHEMA, state)


def model(seed: int) -> dict[str, Tensor]:
    return dict(made(seed)[0])


def value(number: float, at: int = 0) -> Change:
    """Replace one element."""

    def change(tensor: Tensor) -> Tensor:
        changed = tensor.clone()
        changed.view(-1)[at] = number
        return changed

    return change


BAD_VALUES: list[tuple[str, Change]] = [
    *((name, value(math.nan)) for name in ("w", "row", "norm", "var", "half", "brain", "double")),
    *((name, value(math.inf)) for name in ("w", "norm", "var", "half", "brain", "double")),
    ("w", value(-math.inf)),
    ("big", value(math.nan, 149_999)),
    ("big", value(-math.inf, 70_000)),
    ("half", lambda tensor: (tensor.float() + 70_000).half()),  # overflow on cast
    ("brain", lambda tensor: (tensor.double() + 1e39).bfloat16()),
    ("w", lambda tensor: tensor / 0),
    ("w", lambda tensor: torch.full_like(tensor, torch.finfo(torch.float32).max)),
    ("w", value(-1e38, 11)),
    ("brain", value(3e38)),
    ("double", value(1e308)),
]

BAD_FORMS: list[tuple[str, Change]] = [
    ("w", lambda tensor: tensor.T),
    ("w", lambda tensor: tensor.reshape(-1)),
    ("w", lambda tensor: tensor[None]),
    ("w", lambda tensor: tensor[:3]),
    ("w", lambda tensor: tensor[:0]),
    ("row", lambda tensor: tensor[0]),
    ("norm", lambda tensor: tensor[:1]),  # would broadcast
    ("double", lambda tensor: tensor.reshape(1)),
    # 4 TiB, which must not be allocated.
    ("big", lambda tensor: torch.zeros(1 << 40, device="meta")),
    ("w", lambda tensor: tensor.double()),
    ("w", lambda tensor: tensor.half()),
    ("half", lambda tensor: tensor.bfloat16()),
    ("w", lambda tensor: tensor.to(torch.complex64)),
    ("w", lambda tensor: tensor.to(torch.int32)),
    ("count", lambda tensor: tensor.to(torch.int32)),
    ("count", lambda tensor: tensor.float()),
    ("mask", lambda tensor: tensor.to(torch.uint8)),
    ("w", lambda tensor: tensor.to_sparse()),
    ("w", lambda tensor: tensor.to("meta")),
    ("w", lambda tensor: tensor.numpy()),
    ("w", lambda tensor: tensor.tolist()),
    ("double", lambda tensor: 1.0),
    ("count", lambda tensor: None),
]


def without(missing: str) -> State:
    return {name: tensor for name, tensor in model(2).items() if name != missing}


BAD_NAMES = [
    (ModelFault.MISSING_TENSOR, "w", without("w")),
    (ModelFault.MISSING_TENSOR, "double", without("double")),
    (ModelFault.MISSING_TENSOR, "big", {}),
    (ModelFault.MISSING_TENSOR, "w", without("w") | {"W": model(2)["w"]}),
    (ModelFault.UNKNOWN_TENSOR, "x", model(2) | {"x": torch.zeros(1)}),
    (ModelFault.UNKNOWN_TENSOR, "7", model(2) | {7: torch.zeros(1)}),
]


ALL_RULES = [rule_named(name) for name in RULES]
each_rule = pytest.mark.parametrize("rule", ALL_RULES, ids=list(RULES))


def refused(bad: State, tensor: str) -> ModelFault:
    """Assert that `check` and every rule refuse `bad` because of `tensor`, and return the code.

    The rules get it as the second of three received models, and must not change the others.
    """
    with pytest.raises(ModelError) as checked:
        check(SCHEMA, bad)  # type: ignore[arg-type]
    assert not isinstance(checked.value, InvalidReceivedModel)
    assert checked.value.tensor == tensor

    local = model(0)
    good = model(1)
    for rule in ALL_RULES:
        with pytest.raises(InvalidReceivedModel) as caught:
            rule.merge(SCHEMA, local, 1, [(1, good), (1, bad), (1, good)])  # type: ignore[list-item]
        error = caught.value
        assert (error.index, error.code, error.tensor) == (1, checked.value.code, tensor), rule.name
        assert error.reason == str(checked.value), rule.name
    assert (plain_bytes(SCHEMA, local), plain_bytes(SCHEMA, good)) == (made(0)[1], made(1)[1])
    return checked.value.code


@pytest.mark.parametrize(
    ("name", "change"),
    BAD_VALUES + BAD_FORMS,
    ids=lambda part: part if isinstance(part, str) else "",
)
def test_a_bad_tensor_is_refused(name: str, change: Change) -> None:
    good = model(2)
    refused({**good, name: change(good[name])}, name)


@pytest.mark.parametrize(("code", "tensor", "bad"), BAD_NAMES)
def test_bad_names_are_refused(code: ModelFault, tensor: str, bad: State) -> None:
    assert refused(bad, tensor) is code


def test_error_lists_only_the_first_missing_names() -> None:
    with pytest.raises(ModelError, match="'big', 'brain', 'count' and 7 more"):
        check(SCHEMA, {})


@each_rule
def test_invalid_local_model_is_not_blamed_on_a_peer(rule: MergeRule) -> None:
    good = model(1)
    for local in (
        {**model(0), "w": torch.full((4, 3), math.nan)},
        {**model(0), "var": torch.full((3,), math.inf)},
        {"w": good["w"]},
    ):
        with pytest.raises(ModelError) as caught:
            rule.merge(SCHEMA, local, 1, [(1, good)])
        assert not isinstance(caught.value, InvalidReceivedModel)


@each_rule
def test_unusual_but_valid_models_are_merged(rule: MergeRule) -> None:
    """Covers denormals, zeros, large values, expanded views and tensors with gradients."""
    local = model(0)
    other = model(1)
    other["w"] = torch.full((4, 3), 1e-44)
    other["row"] = torch.full((1, 3), 8e37)
    other["norm"] = torch.zeros(1).expand(3)
    other["brain"] = other["brain"].clone().requires_grad_()
    check(SCHEMA, other)
    merged = rule.merge(SCHEMA, local, 1, [(1, other), (1, other)])
    check(SCHEMA, merged)
    assert not any(tensor.requires_grad for tensor in merged.values())
