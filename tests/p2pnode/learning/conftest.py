"""Tests that use `join` run on both hosts."""

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.hosts import Join, Member


@pytest.fixture(params=["task", "loop"])
def join(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Join]:
    with ExitStack() as stack:
        yield partial(Member, host=request.param, directory=tmp_path, stack=stack)
