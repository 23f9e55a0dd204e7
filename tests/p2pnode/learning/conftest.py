"""Tests that use `join` run on both hosts."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.hosts import Join, Member


@pytest.fixture(params=["task", "loop"])
def join(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Join]:
    # Otherwise the clock decides how long a loop's rounds are.
    monkeypatch.setattr("p2pnode.loop.sessions.session.PAUSE_SHARE_MAX", float("inf"))
    with ExitStack() as stack:
        yield partial(Member, host=request.param, directory=tmp_path, stack=stack)
