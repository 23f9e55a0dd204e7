"""Run nodes in one process over the in-memory transport, and wait for their states.

Training runs in this process too, unless a test requests a separate process, which must import
torch first.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config, Node
from p2pnode.config.config import PRESETS
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.tasks import make_task
from tests.support.threaded_trainer import ThreadedTrainer

QUICK: dict[str, Any] = {
    "evaluate_every_s": 0.2,
    "checkpoint_every_s": 0.3,
    "cycle_s": 0.05,
    "on_plateau": "continue",  # Tests wait for further steps.
    "threads": 1,
    "shard_count": 2,
    "mdns": False,
    "upnp": False,
    "mode": "models",
    "open": True,  # admission is covered by test_joining.py and test_non_members.py
}


@pytest.fixture
def network() -> MemoryNetwork:
    return MemoryNetwork()


def make_node(
    network: MemoryNetwork,
    parent: Path,
    name: str,
    task: Any = make_task,
    process: bool = False,
    **settings: Any,
) -> Node:
    config = Config(
        **{**QUICK, "name": name, "swarm": "test", "data_dir": parent / name, **settings}
    )
    return Node(
        config,
        task,
        transport=lambda seed, admission: MemoryTransport(network, seed, admission=admission),
        trainer=None if process else ThreadedTrainer,
    )


@pytest.fixture
def make(tmp_path: Path, network: MemoryNetwork) -> Callable[..., Node]:
    return partial(make_node, network, tmp_path)


@pytest.fixture
def short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten a node's wait for peers before its first round, which a lone node sits out."""
    monkeypatch.setitem(PRESETS, "laptop", replace(PRESETS["laptop"], startup_grace_s=2.0))
