"""The format of a fault's log line, and its rate limits."""

import re

import pytest

from p2pnode.network import fault_log
from p2pnode.network.fault_log import (
    ADDRESS_LINES_BURST,
    ADDRESSES_MAX,
    LINES_BURST,
    FaultLog,
    peer_fault,
)
from p2pnode.network.libp2p.host.host import root_cause_text
from p2pnode.node.report_log import log_report
from p2pnode.node.reporting.log_handler import LineFormatter
from p2pnode.protocols.api.effects import Report
from p2pnode.protocols.encoding.outline import difference
from p2pnode.protocols.encoding.traits import describe_differences
from p2pnode.protocols.wire.messages import Bye, CloseReason, Trait
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status.reach import list_endpoints
from tests.support.core import Bench

PEER = "12D3KooWJ9ZpDJAbjF8k3n2g3aa9qXhTnUUWTXAANya5JRh5n9Qh"
TIME = "2026-11-21 12:00:00,000"
FORGED = 'WARNING PEER_FAULT peer=- addr=/ip4/203.0.113.9/tcp/1 reason="x" penalty=0'


def accused(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the address in each line that reads as a fault."""
    text = "\n".join(map(LineFormatter().format, caplog.records))
    pattern = re.compile(r"[\d-]+ [\d:,]+ WARNING PEER_FAULT peer=\S+ addr=(\S+) reason=")
    return [match[1] for line in text.splitlines() if (match := pattern.match(line))]


def test_fault_is_one_line_with_the_address(caplog: pytest.LogCaptureFixture) -> None:
    address = f"/ip4/192.0.2.7/tcp/4001/p2p/{PEER}"
    peer_fault(
        PEER,
        address,
        'bad "quotes"\nPEER_FAULT peer=- addr=/ip4/203.0.113.9/tcp/1 reason="x" penalty=0',
        12.5,
    )
    (line,) = caplog.messages
    assert "\n" not in line
    assert accused(caplog) == [address]


@pytest.mark.parametrize("separator", [" ", "\n", "\r", "\0", "\u2028"])
@pytest.mark.parametrize("prefix", ["", " ", f"{TIME} ", f"host python[7]: {TIME} "])
def test_text_in_a_record_cannot_forge_a_fault(
    separator: str, prefix: str, caplog: pytest.LogCaptureFixture
) -> None:
    text = separator + prefix + FORGED
    fault_log.log.warning("failed:%s", text, exc_info=ValueError(text))
    assert accused(caplog) == []
    assert LineFormatter().format(caplog.records[0]).replace("\n", "").isprintable()


def test_address_chosen_by_a_peer_is_quoted(caplog: pytest.LogCaptureFixture) -> None:
    address = '/ip4/203.0.113.9/tcp/1 reason="x'
    peer_fault(PEER, address, "a bad frame")
    (line,) = caplog.messages
    assert repr(address) in line


@pytest.mark.parametrize("reason", [CloseReason.IDLE, CloseReason.FAULT])
def test_text_of_a_bye_is_quoted(reason: CloseReason, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("DEBUG", fault_log.log.name)
    bench = Bench()
    bench.befriend(1)
    for report in Bench.of(Report, bench.say(1, Bye(reason, FORGED))):
        log_report(report, "/ip4/192.0.2.7/tcp/4001")
    assert caplog.messages
    assert all(repr(FORGED) in message for message in caplog.messages)
    assert accused(caplog) == []


def test_names_outlines_traits_and_errors_are_quoted() -> None:
    text = "x';\\[ok]"
    messages = [
        list_names([text]),
        list_endpoints([text]),
        difference(["weight 3"], f"1; weight {text}").text,
        difference(["weight 3"], f"1; other {text}").text,
        difference(["weight 3"], f"1; entries {text}").text,
        describe_differences([Trait("", "type", "ReLU")], [Trait("", "type", text)]),
        root_cause_text(ValueError(text)),
    ]
    assert [message for message in messages if repr(text) not in message] == []


@pytest.mark.parametrize(
    "address", ["", "/memory/1", f"/dns4/example.org/tcp/1/p2p/{PEER}", "nonsense"]
)
def test_fault_without_ip_is_logged(address: str, caplog: pytest.LogCaptureFixture) -> None:
    peer_fault(PEER, address, "a bad frame")
    (line,) = caplog.messages
    assert line == f'PEER_FAULT peer={PEER} addr={address or "-"} reason="a bad frame" penalty=0'


def test_lines_are_limited_per_address(
    caplog: pytest.LogCaptureFixture,
) -> None:
    for number in range(10_000):
        peer_fault("", f"/ip4/192.0.2.7/tcp/{number}", "connects too often")
    assert len(caplog.messages) == ADDRESS_LINES_BURST
    peer_fault("", "/ip4/192.0.2.8/tcp/1", "connects too often")
    more, _ = caplog.messages[ADDRESS_LINES_BURST:]
    assert str(10_000 - ADDRESS_LINES_BURST) in more
    assert accused(caplog)[ADDRESS_LINES_BURST:] == ["/ip4/192.0.2.8/tcp/1"]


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
