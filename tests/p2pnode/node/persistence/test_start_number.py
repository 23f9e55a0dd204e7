"""Start numbers always increase, regardless of the clock."""

import time
from itertools import pairwise
from pathlib import Path

import pytest

from p2pnode.node.persistence.start_number import start_number
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import START_BITS
from tests.support.runs import open_store


def started(directory: Path) -> int:
    store = open_store(directory)
    try:
        return start_number(store)
    finally:
        store.close()


def test_start_number_increases_regardless_of_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "node"
    numbers = list[int]()
    for now in (time.time(), time.time(), 0.0, -5.0, 1e9):
        monkeypatch.setattr(time, "time", lambda now=now: now)
        numbers.append(started(directory))
    room = 1 << START_BITS - 1
    assert all(later > earlier + room for earlier, later in pairwise(numbers))
    monkeypatch.setattr(time, "time", lambda: 1e12)
    assert numbers[-1] < started(directory) < started(directory) <= UINT_MAX, (
        "it fits into an offer"
    )
