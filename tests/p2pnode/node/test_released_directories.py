"""Upgrades: a node resumes from a data directory written by an earlier release."""

from __future__ import annotations

import json
import logging
import shutil
from pathlib import Path

import pytest

from p2pnode import Node
from tests.golden import directories
from tests.support.memory_transport import MemoryNetwork
from tests.support.waiting import until


@pytest.mark.realtime
@pytest.mark.parametrize("release", sorted(path.name for path in directories.DIRECTORIES.iterdir()))
@pytest.mark.parametrize(
    "mode",
    [
        "models",
        *(
            pytest.param(name, marks=pytest.mark.long)
            for name in directories.LEARNING_MODES
            if name != "models"
        ),
    ],
)
async def test_resumes_from_directory_of_earlier_release(
    tmp_path: Path, release: str, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    directory = tmp_path / mode
    shutil.copytree(directories.DIRECTORIES / release / mode, directory)
    for path in (directory, *directory.rglob("*")):  # git does not preserve permissions
        path.chmod(0o700 if path.is_dir() else 0o600)
    facts = json.loads((directory / directories.FACTS).read_text("utf-8"))
    with caplog.at_level(logging.WARNING, "p2pnode"):
        async with directories.make_node(directory, mode, MemoryNetwork()) as node:
            before = node.status()
            assert (before.peer_id, before.swarm) == (facts["peer_id"], facts["swarm"])
            for key in ("age", "sequence", "ledger_entries"):
                assert (getattr(before, key) or 0) >= (facts[key] or 0), f"{key} was lost"
            learned = _learned(node)
            await until(lambda: _learned(node) > learned)
            assert node.status().errors == 0
    assert caplog.messages == [], "nothing was repaired or missing"


def _learned(node: Node) -> int:
    """Return the number of local steps, in any mode."""
    status = node.status()
    return int(status.ledger.own_steps if status.ledger else status.steps)
