"""With the built-in tasks' configs, nodes learn together and end with bit-identical models."""

from __future__ import annotations

import importlib.util
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks import digits, images
from p2pnode.tasks.loading import BUILT_IN, make
from p2pnode.tasks.task import Shard
from tests.support.sentiment import sentiment

SCALARS_CONFIGS = {
    "digits": digits.SCALARS,
    "fashion-mnist": images.SCALARS,
    "mnist": images.SCALARS,
}


@pytest.fixture(scope="module")
def measure() -> ModuleType:
    """Load the script that was used to choose the configs."""
    spec = importlib.util.spec_from_file_location(
        "measure_codes", Path(__file__).parents[3] / "benchmarks" / "measure_codes.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look their module up here
    spec.loader.exec_module(module)
    return module


def test_tasks_have_constant_log_configs() -> None:
    assert SCALARS_CONFIGS.keys() <= BUILT_IN.keys()
    assert make("digits", Shard(), 0).scalars is SCALARS_CONFIGS["digits"]
    for config in (*SCALARS_CONFIGS.values(), sentiment.SCALARS):
        assert config.code == "log"
        assert config.schedule == "constant"  # a swarm's training time is unknown


@pytest.mark.long
def test_four_nodes_learn_digits_from_each_others_entries(measure: ModuleType) -> None:
    """The loss falls by more than a fifth from 2.3, which is chance level.

    Each node makes 500 entries on a Dirichlet 0.3 split, and lags 20 to 40 entries behind the
    others.
    """
    points, nodes = measure.learn("digits", steps=500, seed=0)
    assert points[0].loss - points[-1].loss > 0.5
    assert points[-1].accuracy > points[0].accuracy + 0.3
    assert len({node.spsa.digest for node in nodes}) == 1
    assert all(sum(node.spsa.counts.values()) == 2000 for node in nodes)


@pytest.mark.long
def test_too_large_a_step_size_diverges(measure: ModuleType) -> None:
    """Shows that the test above can fail, because the config's values matter."""
    config: ScalarsConfig = replace(digits.SCALARS, lr=0.02)
    points, _ = measure.learn("digits", config, steps=200)
    assert points[-1].loss > points[0].loss
