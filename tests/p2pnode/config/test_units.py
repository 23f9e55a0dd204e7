"""Parsing and formatting of sizes."""

import pytest

from p2pnode.config.units import format_size, parse_rate, parse_size
from p2pnode.errors import ErrorCode
from tests.support.errors import raises


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("200 kB", 200_000),
        ("200kB", 200_000),
        ("1.5MB", 1_500_000),
        ("2GiB", 2 << 30),
        (" 0.5 KiB ", 512),
        ("1 TB", 10**12),
        ("7", 7),
        ("7 B", 7),
        ("3M", 3_000_000),
        ("64 Ki", 65_536),
        ("1.1 GB", 1_100_000_000),
    ],
)
def test_parses_si_and_iec_sizes(text: str, size: int) -> None:
    assert parse_size(text) == size
    assert parse_rate(f"{text.strip()}/s") == size


WRONG = (
    "",
    "much",
    "-1 kB",
    "1e3",
    "1,5 MB",
    "2 XB",
    "5 iB",
    "0",
    "0.1 B",
    "1..5 MB",
    "٣ kB",
    "1 kB/min",
    "9" * 40,
)


@pytest.mark.parametrize("text", WRONG)
def test_rejects_invalid_size(text: str) -> None:
    with raises(ErrorCode.INVALID_VALUE, "data_cap"):
        parse_size(text, "data_cap")


@pytest.mark.parametrize("text", ["200 kb", "200kbit", "10 Mb/s", "8 mbps"])
def test_error_points_out_bits(text: str) -> None:
    with raises(ErrorCode.INVALID_VALUE, "rate") as caught:
        parse_rate(text)
    assert "bits" in str(caught.value)


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (0, "0 B"),
        (999, "999 B"),
        (1000, "1 kB"),
        (1_500_000, "1.5 MB"),
        (999_999, "1 MB"),
        (2 << 30, "2.15 GB"),
    ],
)
def test_formats_sizes(size: int, text: str) -> None:
    assert format_size(size) == text
