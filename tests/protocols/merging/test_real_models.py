"""Merging whole models: tensor roles, models on disk, peak memory, and custom rules."""

import math
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.plain import Plain
from p2pnode.protocols.encoding.tensors import Model, Role, schema_of, state_of
from p2pnode.protocols.merging import RULES, rule_named
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.protocols.merging.mean import Mean
from p2pnode.protocols.merging.variance_corrected import VarianceCorrected
from p2pnode.user_code.merge_rules import load_rule
from tests.support import merge_memory
from tests.support.merging import refuses
from tests.support.schemas import plain_bytes

ROOT = Path(__file__).resolve().parents[3]
# These models are not plain chains, and differ widely.
MEANS = ("Mean", "VarianceCorrected", "Aligned")
reads_peak = pytest.mark.skipif(
    not Path("/proc/self/status").exists(), reason="reads a process's peak memory from /proc"
)
# These rules examine whole models before merging.
COMPARES = ("NearestNeighbors", "MultiKrum", "ClippedGossip", "FlagAggregator", "WFAgg")
each_rule = pytest.mark.parametrize("rule", [rule_named(name) for name in RULES], ids=list(RULES))


def network(seed: int) -> nn.Sequential:
    """A trained-looking model with every role, a one-element tensor and half precision in it."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        module = nn.Sequential(
            nn.Conv2d(1, 4, 3),
            nn.BatchNorm2d(4),
            nn.PReLU(),
            nn.Flatten(),
            nn.Linear(144, 3),
            nn.LayerNorm(3),
        )
        module.register_buffer("low", torch.randn(5).half())
        module.register_buffer("mask", torch.rand(3) > 0.5)
        for _ in range(seed):
            module(torch.randn(8, 1, 8, 8))
        for layer in (module[1], module[5]):
            nn.init.normal_(layer.weight, 1, 0.1)
    return module


@each_rule
def test_each_role_is_merged_by_its_own_policy(rule: MergeRule) -> None:
    modules = [network(seed) for seed in (1, 2, 3)]
    schema = schema_of(modules[0])
    local, *others = (state_of(module) for module in modules)
    merged = rule.merge(schema, local, 1, [(1, other) for other in others])
    plain = Mean().merge(schema, local, 1, [(1, other) for other in others])
    assert list(merged) == list(local)
    for spec in schema.tensors:
        match spec.role:
            case Role.STATISTIC | Role.INTEGER:
                assert torch.equal(merged[spec.name], local[spec.name])
                assert not torch.equal(local[spec.name], others[0][spec.name])
            case Role.NORM:
                assert torch.equal(merged[spec.name], plain[spec.name]) or rule.name not in MEANS
            case Role.WEIGHT if spec.numel == 1 and rule.name in MEANS:
                assert float(merged[spec.name]) == pytest.approx(
                    float(sum(m[spec.name] for m in (local, *others))) / 3
                )
            case Role.WEIGHT if spec.numel > 1:
                assert torch.equal(merged[spec.name], plain[spec.name]) or rule.name != "Mean"
    modules[0].load_state_dict(merged)
    assert torch.isfinite(modules[0].eval()(torch.randn(2, 1, 8, 8))).all()


@each_rule
def test_inputs_are_neither_changed_nor_shared(rule: MergeRule) -> None:
    schema = schema_of(network(1))
    models = [state_of(network(seed)) for seed in (1, 2, 3)]
    before = [plain_bytes(schema, model) for model in models]
    merged = rule.merge(schema, models[0], 1, [(2, model) for model in models[1:]])
    for value in merged.values():
        assert not value.requires_grad
        value.zero_()
    assert [plain_bytes(schema, model) for model in models] == before


# --- models on disk -------------------------------------------------------------------------------


class Counted(Mapping[str, Tensor]):
    """A model that counts how often each tensor is loaded."""

    def __init__(self, model: Model) -> None:
        self.model = model
        self.loads = dict.fromkeys(model, 0)

    def __getitem__(self, name: str) -> Tensor:
        self.loads[name] += 1
        return self.model[name].clone()

    def __iter__(self) -> Iterator[str]:
        return iter(self.model)

    def __len__(self) -> int:
        return len(self.model)


@each_rule
def test_each_tensor_is_loaded_once(rule: MergeRule) -> None:
    """Each tensor is loaded once for merging.

    A rule that compares models first also reads a few pages of their weights.
    """
    modules = [network(seed) for seed in (1, 2, 3)]
    schema = schema_of(modules[0])
    local, *others = (state_of(module) for module in modules)
    lazy = [Counted(other) for other in others]
    merged = rule.merge(schema, local, 1, [(1, model) for model in lazy])
    adaptive = 2 * (len(lazy) + 1)
    most = {
        **dict.fromkeys(COMPARES, 2),
        "Adaptive": adaptive,
    }.get(rule.name, 1)
    assert all(set(model.loads.values()) <= set(range(1, most + 1)) for model in lazy)
    blobs = [Plain().decode(schema, plain_bytes(schema, other)) for other in others]
    assert plain_bytes(schema, merged) == plain_bytes(
        schema, rule.merge(schema, local, 1, [(1, blob) for blob in blobs])
    )


@pytest.fixture(scope="module")
def risen(request: pytest.FixtureRequest) -> dict[str, float]:
    """Return the increase in process memory during a merge, in MiB, for each selected rule."""
    chosen = [
        item.callspec.params["name"]
        for item in request.session.items
        if "risen" in getattr(item, "fixturenames", ())
    ]
    command = [sys.executable, "-m", "tests.support.merge_memory", *chosen]
    # Otherwise glibc retains a varying number of freed tensors.
    env = {**os.environ, "MALLOC_MMAP_THRESHOLD_": str(1 << 20)}
    done = subprocess.run(
        command, cwd=ROOT, env=env, capture_output=True, check=True, text=True, timeout=120
    )
    return {name: float(found) for name, found in map(str.split, done.stdout.splitlines())}


# Rules that need a tensor of all received models at once.
ALL_AT_ONCE = {"TrimmedMean", "ClippedGossip", "FlagAggregator"}


def bound(name: str) -> float:
    """Return the MiB allowed for a merge: the result, one tensor (or one per model), and slack."""
    at_once = merge_memory.RECEIVED if name in ALL_AT_ONCE else 1
    # Measured use of the slack: 0.2 to 8.4 MiB.
    return (merge_memory.TENSORS + 1 + at_once) * merge_memory.TENSOR_MIB + 24


@pytest.mark.long
@reads_peak
@pytest.mark.parametrize("name", [*RULES, "Stacked"])
def test_peak_memory_is_the_result_plus_one_tensor(risen: dict[str, float], name: str) -> None:
    """A control that stacks all models shows that excess memory would be detected."""
    if name == "Stacked":
        assert risen[name] > bound(name) + merge_memory.TENSORS * merge_memory.TENSOR_MIB
    else:
        assert risen[name] < bound(name)


# --- the rule registry ----------------------------------------------------------------------------


def test_example_rule_works() -> None:
    """The example is the coordinate-wise median, averaging the middle two of an even count."""
    example = ROOT / "examples" / "research" / "median.py"
    rule = load_rule(f"{example}:Median")
    schema = schema_of(network(1))
    local, *others = (state_of(network(seed)) for seed in (1, 2, 3, 4))
    for received in (others[:2], others):
        merged = rule.merge(schema, local, 1, [(1, other) for other in received])
        expected = np.median([model["0.weight"].numpy() for model in (local, *received)], axis=0)
        assert np.allclose(merged["0.weight"].numpy(), expected, rtol=1e-5, atol=1e-7)
    spoiled = {**others[1], "4.bias": torch.full((3,), math.nan)}
    with refuses(1):
        rule.merge(schema, local, 1, [(1, others[0]), (1, spoiled)])


def test_rules_are_loaded_by_name() -> None:
    assert rule_named("Mean") == Mean()
    assert rule_named("VarianceCorrected") == VarianceCorrected("received")
    assert all(rule_named(name).name == name for name in RULES)
    with pytest.raises(ValueError, match="unknown merge rule 'meann'; choose from Mean, "):
        rule_named("meann")
    with pytest.raises(ValueError, match="choose from VarianceCorrected, "):
        rule_named("variance")
