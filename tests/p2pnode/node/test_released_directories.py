"""Upgrades: a node resumes from a data directory of its own format, and refuses older ones."""

import json
import logging
import shutil
from pathlib import Path

import pytest

from p2pnode import Node
from p2pnode.errors import ErrorCode
from p2pnode.storage.database import STATE_VERSION
from tests.golden import directories
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork
from tests.support.waiting import until


@pytest.mark.realtime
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
async def test_resumes_from_a_directory_of_its_version(
    tmp_path: Path, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    directory = _copy(directories.CURRENT / mode, tmp_path)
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


@pytest.mark.realtime
@pytest.mark.parametrize("version", range(1, STATE_VERSION))
async def test_refuses_an_older_directory_by_its_version_and_leaves_it_alone(
    tmp_path: Path, version: int, caplog: pytest.LogCaptureFixture
) -> None:
    source = directories.DIRECTORIES / str(version) / "sparse"
    directory = _copy(source, tmp_path)
    with raises(ErrorCode.OLDER_VERSION) as caught:
        await directories.make_node(directory, "sparse", MemoryNetwork()).start()
    caught.match(f"version {version} of the format")
    assert "damaged" not in caplog.text
    for path in filter(Path.is_file, source.rglob("*")):
        assert (directory / path.relative_to(source)).read_bytes() == path.read_bytes()


def _copy(source: Path, place: Path) -> Path:
    directory = Path(shutil.copytree(source, place / source.name))
    for path in (directory, *directory.rglob("*")):  # git does not preserve permissions
        path.chmod(0o700 if path.is_dir() else 0o600)
    return directory


def _learned(node: Node) -> int:
    """Return the number of local steps, in any mode."""
    status = node.status()
    return int(status.ledger.own_steps if status.ledger else status.steps)
