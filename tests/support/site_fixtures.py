"""The fixtures for `tests.support.sites`, which a `conftest.py` imports."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask
from tests.support.sites import Site
from tests.virtual.inline import InlineLab, virtual_time


@pytest.fixture
def real_world(tmp_path: Path) -> Iterator[None]:
    """After a failure, stopping the nodes releases the threads that still wait."""
    yield
    for directory in filter(Path.is_dir, tmp_path.iterdir()):
        with suppress(NotRunning, ControlError):
            ask(directory, {"do": "stop"})


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[InlineLab]:
    with virtual_time(tmp_path) as lab:
        yield lab


@pytest.fixture
def ann(tmp_path: Path, request: pytest.FixtureRequest) -> Site:
    is_real = "real_world" in request.fixturenames or request.node.get_closest_marker("smoke")
    request.getfixturevalue("real_world" if is_real else "lab")
    return Site(tmp_path / "ann")


@pytest.fixture
def bob(ann: Site, tmp_path: Path) -> Site:
    return Site(tmp_path / "bob", ann)


@pytest.fixture
def cat(ann: Site, tmp_path: Path) -> Site:
    return Site(tmp_path / "cat", ann)
