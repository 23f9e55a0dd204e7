"""With the built-in tasks' configs, nodes learn together and end with bit-identical models."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.tasks import digits, images
from p2pnode.tasks.loading import make
from p2pnode.tasks.task import Shard
from p2pnode.user_code.task_names import BUILT_IN
from tests.support.scalars_nodes import learn

SCALARS_CONFIGS = {
    "digits": digits.SCALARS,
    "fashion-mnist": images.SCALARS,
    "mnist": images.SCALARS,
}


def test_tasks_have_constant_log_configs() -> None:
    assert SCALARS_CONFIGS.keys() <= BUILT_IN.keys()
    assert make("digits", Shard(), 0).scalars is SCALARS_CONFIGS["digits"]
    for config in SCALARS_CONFIGS.values():
        assert config.code == "log"
        assert not config.horizon


@pytest.mark.long
def test_four_nodes_learn_digits_from_each_others_entries() -> None:
    """The loss falls by more than a fifth from 2.3, which is chance level.

    Each node makes 500 entries on a Dirichlet 0.3 split, and lags 20 to 40 entries behind the
    others.
    """
    points, nodes = learn("digits", steps=500, seed=0)
    assert points[0].loss - points[-1].loss > 0.5
    assert points[-1].accuracy > points[0].accuracy + 0.3
    assert len({node.spsa.digest for node in nodes}) == 1
    assert all(sum(node.spsa.counts.values()) == 2000 for node in nodes)


@pytest.mark.long
def test_too_large_a_step_size_diverges() -> None:
    """Shows that the test above can fail, because the config's values matter."""
    config: ScalarsConfig = replace(digits.SCALARS, lr=0.02)
    points, _ = learn("digits", config, steps=200)
    assert points[-1].loss > points[0].loss
