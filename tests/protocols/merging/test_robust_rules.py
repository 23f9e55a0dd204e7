"""Byzantine-robust rules match byzfl, an independent implementation, and bound one attacker."""

import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

import pytest
import torch

from p2pnode.protocols.merging import rule_named
from tests.support.merging import single

ROBUST = (
    "NearestNeighbors",
    "MultiKrum",
    "TrimmedMean",
    "ClippedGossip",
    "FlagAggregator",
    "WFAgg",
)


@pytest.fixture(scope="module")
def byzfl() -> Iterator[Any]:
    """Load only byzfl's rules; the whole package would import plotting and a server."""
    found = find_spec("byzfl")
    if found is None:
        pytest.skip("pip install --no-deps -r constraints.txt")
    # Needed only for numpy inputs, which these tests don't use.
    without = ModuleType("scipy.spatial")
    without.distance = None  # type: ignore[attr-defined]
    with pytest.MonkeyPatch.context() as patch:
        for name, module in (
            ("byzfl", module_from_spec(found)),
            ("scipy", ModuleType("scipy")),
            ("scipy.spatial", without),
        ):
            patch.setitem(sys.modules, name, module)
        yield import_module("byzfl.aggregators.aggregators")


def models(count: int, seed: int) -> list[torch.Tensor]:
    rng = torch.Generator().manual_seed(seed)
    common = torch.randn(60, 9, generator=rng)
    return [common + 0.3 * torch.randn(60, 9, generator=rng) for _ in range(count)]


@pytest.mark.third_party
@pytest.mark.parametrize("count", [4, 5, 7, 10])
@pytest.mark.parametrize(
    ("ours", "theirs"),
    [("MultiKrum", "MultiKrum"), ("TrimmedMean", "TrMean"), ("NearestNeighbors", "MoNNA")],
)
def test_rules_match_byzfl(byzfl: Any, count: int, ours: str, theirs: str) -> None:
    values = models(count, count)
    expected = getattr(byzfl, theirs)(f=(count - 1) // 3)([value.flatten() for value in values])
    assert torch.allclose(single(rule_named(ours), values).flatten(), expected, atol=1e-5)


@pytest.mark.parametrize("name", ROBUST)
@pytest.mark.parametrize("attack", ["ten times the opposite", "zeros", "noise"])
def test_one_attacker_of_four_has_bounded_effect(name: str, attack: str) -> None:
    *honest, last = models(5, 3)
    bad = {
        "ten times the opposite": -10 * last,
        "zeros": 0 * last,
        "noise": 5 * torch.randn(60, 9),
    }[attack]
    middle = torch.stack(honest).mean(0)
    spread = max(float((honest_model - middle).norm()) for honest_model in honest)
    assert float((single(rule_named(name), [*honest, bad]) - middle).norm()) < 1.5 * spread


@pytest.mark.parametrize("count", [3, 4, 5, 9])
def test_flag_aggregator_projects_on_the_least_squares_subspace(
    count: int,
) -> None:
    """The reference is a short version of the authors' code: an SVD of weighted directions."""
    local, *others = (value.double().flatten() for value in models(count, count))
    others[0] = local - 5 * (others[0] - local)
    away = torch.stack([other - local for other in others], 1)
    lengths = away.norm(dim=0)
    weights = torch.ones(count - 1, dtype=torch.float64)
    for _ in range(10):
        found = torch.linalg.svd(away / lengths * weights, full_matrices=False).U[:, : count // 2]
        weights = (1 - (found.T @ (away / lengths)).square().sum(0) + 1e-7) ** -0.25
    step = found @ found.T @ (away / lengths).sum(1) * lengths.median() / count
    result = single(
        rule_named("FlagAggregator"), [value.float().reshape(60, 9) for value in (local, *others)]
    )
    assert torch.allclose(result.double().flatten(), local + step, atol=1e-5)


def test_wfagg_merges_models_near_and_aligned_with_the_median() -> None:
    """The median is (2, 1). One model is too far from it, and another points elsewhere."""
    local, *others = torch.tensor([[2.0, 1.0], [2.2, 1.0], [20.0, 10.0], [1.0, 1.9], [2.0, 0.8]])
    result = single(rule_named("WFAgg"), [local, *others])
    assert torch.allclose(result, (local + others[0] + others[3]) / 3)
