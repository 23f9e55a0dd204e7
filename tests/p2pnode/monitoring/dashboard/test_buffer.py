"""The dashboard's bounded buffer of frames and history rows."""

import json
from typing import Any

from p2pnode.monitoring.dashboard.buffer import MAX_ROWS, StreamBuffer


def read(buffer: StreamBuffer, cursor: int) -> tuple[int, dict[str, Any]]:
    cursor, text = buffer.read_since(cursor)
    return cursor, json.loads(text) if text else {}


def test_slow_client_skips_frames() -> None:
    buffer = StreamBuffer({})
    replay = StreamBuffer({}, max_frames=3)
    cursor = read(buffer, 0)[0]
    for at in range(100):
        buffer.add_frame({"at": at})
        replay.add_frame({"at": at})
    assert read(buffer, cursor)[1]["frames"] == [{"at": 99}]
    assert read(replay, 0)[1]["frames"] == [{"at": 97}, {"at": 98}, {"at": 99}]


def test_downsamples_the_oldest_rows() -> None:
    buffer = StreamBuffer({})
    buffer.add_rows({"n": number} for number in range(10 * MAX_ROWS))
    kept = [row["n"] for row in read(buffer, 0)[1]["rows"]]
    assert len(kept) <= MAX_ROWS
    assert kept == sorted(kept)
    assert kept[0] == 0, "a curve keeps its start"
    assert kept[-1000:] == list(range(10 * MAX_ROWS - 1000, 10 * MAX_ROWS))


def test_busy_node_does_not_displace_another_curve() -> None:
    buffer = StreamBuffer({})
    buffer.add_rows([{"id": "local"}] * 200)
    buffer.add_rows([{"id": "busy"}] * (3 * MAX_ROWS))
    assert read(buffer, 0)[1]["rows"].count({"id": "local"}) == 200
    buffer.add_rows({"id": str(number)} for number in range(MAX_ROWS + 10))
    assert len(read(buffer, 0)[1]["rows"]) <= MAX_ROWS
