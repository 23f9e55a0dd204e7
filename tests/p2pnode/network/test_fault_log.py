"""The format of a fault's log line, its fail2ban filter, and its rate limits."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from p2pnode.network import fault_log
from p2pnode.network.fault_log import (
    ADDRESS_LINES_BURST,
    ADDRESSES_MAX,
    LINES_BURST,
    FaultLog,
    peer_fault,
)

PEER = "12D3KooWJ9ZpDJAbjF8k3n2g3aa9qXhTnUUWTXAANya5JRh5n9Qh"


def failregex() -> re.Pattern[str]:
    """Return the documented filter, with <HOST> expanded as fail2ban does for addresses."""
    text = (Path(__file__).parents[3] / "docs/how-to/fail2ban.md").read_text("utf-8")
    (found,) = re.findall(r"^failregex = (.+)$", text, re.MULTILINE)
    return re.compile(found.replace("<HOST>", r"(?P<host>[0-9a-fA-F.:]+)"))


@pytest.mark.parametrize(
    ("peer", "address", "host"),
    [
        ("", "/ip4/192.0.2.7/tcp/4001", "192.0.2.7"),
        (PEER, f"/ip4/192.0.2.7/tcp/4001/p2p/{PEER}", "192.0.2.7"),
        (PEER, "/ip6/2001:db8::1/tcp/4001", "2001:db8::1"),
    ],
)
def test_fail2ban_filter_finds_address(
    peer: str, address: str, host: str, caplog: pytest.LogCaptureFixture
) -> None:
    peer_fault(
        peer,
        address,
        'bad "quotes"\nPEER_FAULT peer=- addr=/ip4/203.0.113.9/tcp/1 reason="x" penalty=0',
        12.5,
    )
    (line,) = caplog.messages
    assert "\n" not in line
    found = failregex().search(f"2026-11-21 12:00:00,000 WARNING {line}")
    assert found is not None
    assert found["host"] == host


@pytest.mark.parametrize(
    "address", ["", "/memory/1", f"/dns4/example.org/tcp/1/p2p/{PEER}", "nonsense"]
)
def test_fault_without_ip_does_not_match_filter(
    address: str, caplog: pytest.LogCaptureFixture
) -> None:
    peer_fault(PEER, address, "a bad frame")
    (line,) = caplog.messages
    assert line == f'PEER_FAULT peer={PEER} addr={address or "-"} reason="a bad frame" penalty=0'
    assert failregex().search(line) is None


def test_lines_are_limited_per_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for number in range(10_000):
        peer_fault("", f"/ip4/192.0.2.7/tcp/{number}", "connects too often")
    assert len(caplog.messages) == ADDRESS_LINES_BURST
    peer_fault("", "/ip4/192.0.2.8/tcp/1", "connects too often")
    more, other = caplog.messages[ADDRESS_LINES_BURST:]
    assert more == (
        f'PEER_FAULT peer=- addr=- reason="and {10_000 - ADDRESS_LINES_BURST} more that '
        "weren't shown\" penalty=0"
    )
    assert failregex().search(more) is None
    assert "192.0.2.8" in other


def test_lines_are_limited_in_total(caplog: pytest.LogCaptureFixture) -> None:
    for number in range(10_000):
        peer_fault("", f"/ip4/10.0.{number // 250}.{number % 250}/tcp/1", "connects too often")
    assert LINES_BURST <= len(caplog.messages) < LINES_BURST + 20  # some seconds on a slow machine
    assert len(fault_log._faults._by_address) == ADDRESSES_MAX


def test_line_limit_refills_over_time() -> None:
    log = FaultLog()
    shown = [log.shown("a", 0.0) is not None for _ in range(100)]
    assert shown.count(True) == ADDRESS_LINES_BURST
    assert log.shown("a", 5.0) is None
    assert log.shown("a", 15.0) == 100 - ADDRESS_LINES_BURST + 1
    assert log.shown("b", 15.0) == 0
