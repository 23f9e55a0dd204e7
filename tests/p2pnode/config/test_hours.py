"""Parsing of active hours, and the minutes that they cover."""

import pytest

from p2pnode.config.config import Config
from p2pnode.config.hours import Hours
from p2pnode.errors import ErrorCode
from tests.support.errors import raises


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("08:00-18:00", (480, 1079), (0, 479, 1080, 1439)),
        ("22:00 - 6:30", (1320, 1439, 0, 389), (390, 1319)),
        ("00:00-12:00", (0, 719), (720, 1439)),
        ("12:00-24:00", (720, 1439), (0, 719)),
        ("12:00-00:00", (720, 1439), (0, 719)),
    ],
)
def test_hours_may_span_midnight_and_exclude_their_end(
    text: str, inside: tuple[int, ...], outside: tuple[int, ...]
) -> None:
    hours = Hours.parse(text)
    assert all(map(hours.include, inside))
    assert not any(map(hours.include, outside))
    assert Hours.parse(str(hours)) == hours


@pytest.mark.parametrize(
    "text",
    [
        "8-18",
        "08:00",
        "08:00-18:60",
        "24:00-08:00",
        "25:00-26:00",
        "08:00-08:00",
        "00:00-24:00",
        "by day",
    ],
)
def test_rejects_invalid_hours(text: str) -> None:
    with raises(ErrorCode.INVALID_VALUE, "active"):
        Config(active=text)
