"""Every entry point refuses a setting that would have no effect."""

from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pnode
from p2pnode import Config, ErrorCode
from p2pnode.cli.recipes.recipe_options import node_config
from p2pnode.config.config import SETTINGS, modes_using
from p2pnode.config.public_network import BOOTSTRAP_PEERS
from tests.support.errors import raises


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("models.merge_momentum", 0.4),  # The default, which loops don't use either.
        ("merge", "Mean"),
        ("encoding", "plain"),
        ("local_steps", 5),
        ("modest.trainers", 4),
        ("shard_index", 1),
        ("shard_count", 2),
        ("shard_seed", 1),
        ("alpha", 0.3),
        ("device", "cpu"),
        ("threads", 1),
        ("evaluate_alone", True),
        ("on_plateau", "continue"),
        ("task", "mnist"),
        ("data_dir", "elsewhere"),
    ],
)
def test_loops_and_recipes_refuse_settings_of_daemons(key: str, value: Any, tmp_path: Path) -> None:
    with raises(ErrorCode.UNUSED_SETTING, key):
        p2pnode.join(nn.Linear(2, 2), data_dir=tmp_path, config={key: value})
    with raises(ErrorCode.UNUSED_SETTING, key):
        node_config([f"{key}={value}"], tmp_path, name=None, public_network=None)


def test_join_refuses_a_second_swarm_name(tmp_path: Path) -> None:
    with raises(ErrorCode.UNUSED_SETTING, "swarm"):
        p2pnode.join(nn.Linear(2, 2), "farm", data_dir=tmp_path, config={"swarm": "field"})


@pytest.mark.parametrize("mode", ["models", "modest", "scalars", "mode.py:Mine"])
def test_join_refuses_modes_of_daemons(mode: str, tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "mode"):
        p2pnode.join(nn.Linear(2, 2), data_dir=tmp_path, config={"mode": mode})


def test_join_refuses_an_open_swarm(tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "open"):
        p2pnode.join(nn.Linear(2, 2), data_dir=tmp_path, config={"open": True})


def test_loops_refuse_every_setting_that_would_select_another_mode() -> None:
    for name, spec in SETTINGS.items():
        if modes_using(name) and "sparse" not in modes_using(name):
            assert not spec.metadata["in_loops"], name


@pytest.mark.parametrize(
    ("key", "value"),
    [("mode", "scalars"), ("mode", "models"), ("evaluate_only", "true")],
)
def test_recipes_refuse_settings_that_they_decide(
    key: str, value: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raises(ErrorCode.UNUSED_SETTING, key):
        node_config([f"{key}={value}"], tmp_path, name=None, public_network=None)
    monkeypatch.setenv(f"P2PNODE_{key.upper()}", value)
    with raises(ErrorCode.UNUSED_SETTING, key):
        node_config([], tmp_path, name=None, public_network=None)


@pytest.mark.parametrize(
    ("key", "settings"),
    [
        ("alpha", {"alpha": 0.3}),
        ("public_bootstrap", {"public_bootstrap": BOOTSTRAP_PEERS}),
        ("evaluate_alone", {"evaluate_alone": True, "evaluate_only": True}),
        ("threads", {"threads": 2, "task": "custom-loop"}),
    ],
)
def test_daemon_refuses_a_setting_that_another_disables(key: str, settings: dict[str, Any]) -> None:
    with raises(ErrorCode.UNUSED_SETTING, key):
        Config(**settings)
