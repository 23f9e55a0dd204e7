"""What a node sends to the stderr of its training loop, and how often."""

import logging
import re
from pathlib import Path

import pytest

from p2pnode.config.invitation import find_invitations
from p2pnode.ipc.calls import NodeEvent, Notice
from p2pnode.network import fault_log
from p2pnode.node.for_loop.alert_reporter import (
    INFO_SUBJECTS_MAX,
    LOGGED_WARNINGS_MAX,
    NAME_POLLS_MAX,
    PARTNERS_MAX,
    AlertReporter,
)
from p2pnode.node.report_log import log_report
from p2pnode.protocols.api.effects import Report, ReportKind
from p2pnode.status import alerts
from p2pnode.status.alert_rules import no_peers_alert
from p2pnode.status.alerts import AlertCode, AlertLog
from p2pnode.status.node import NodeStatus
from tests.support.invitations import INVITATION
from tests.support.statuses import REFUSAL, REFUSED, dropping_status, status_with


class Loop:
    """Receives the events of a reporter that is connected as in a `LoopNode`."""

    def __init__(self) -> None:
        self.events: list[NodeEvent] = []
        self.reporter = AlertReporter(self.events.append, Path("node.log"), lambda: False)
        self.trains = True
        self._alerts = AlertLog(lambda new: self.reporter.on_alert(new, expects_peers=self.trains))

    def observe(self, *statuses: NodeStatus) -> list[str]:
        """Return the codes of all alerts that have been shown after these statuses."""
        for status in statuses:
            self._alerts.update(status.alerts)
            self.reporter.on_status(status)
        return re.findall(r"(?m)\[([a-z-]+)\]$", "\n".join(self.lines))

    def log(self, level: int, text: str, logger: str = "p2pnode") -> None:
        record = logging.makeLogRecord({"name": logger, "levelno": level, "msg": text})
        self.reporter.on_log(record)

    @property
    def lines(self) -> list[str]:
        return [event.text for event in self.events if isinstance(event, Notice)]


def test_shows_each_absent_member_once_while_the_loop_trains() -> None:
    loop = Loop()
    bob, carol, dave = (
        status_with(absent_members=[{"id": name, "name": name}])
        for name in ("bob", "carol", "dave")
    )
    assert loop.observe(bob, status_with(), bob) == [AlertCode.MEMBER_ABSENT]
    assert loop.observe(carol) == 2 * [AlertCode.MEMBER_ABSENT]
    loop.trains = False
    assert loop.observe(dave) == 2 * [AlertCode.MEMBER_ABSENT]


def test_shows_an_alert_again_when_it_recurs() -> None:
    loop = Loop()
    failing = status_with(errors=1)
    assert loop.observe(failing, status_with(), failing) == [AlertCode.INTERNAL_ERRORS] * 2


def test_does_not_show_that_upnp_failed() -> None:
    status = status_with(nat={"mapping": "differs", "upnp": {"state": "failed"}})
    assert AlertCode.UPNP_FAILED in {alert.code for alert in status.alerts}
    assert Loop().observe(status) == [AlertCode.SYMMETRIC_NAT]


def test_does_not_repeat_the_alert_for_each_dropped_round() -> None:
    assert Loop().observe(*map(dropping_status, range(30))) == [AlertCode.ROUNDS_DROPPED]


def test_shows_each_refused_member_once() -> None:
    loop = Loop()
    bob = status_with(refused_members=[REFUSED])
    both = status_with(refused_members=[REFUSED, REFUSED | {"id": "c", "name": "carol"}])
    assert loop.observe(bob, status_with(), bob) == [AlertCode.MEMBER_REFUSED]
    assert loop.observe(both) == 2 * [AlertCode.MEMBER_REFUSED]


def test_shows_all_alerts_but_the_lack_of_peers_when_the_loop_ends() -> None:
    loop = Loop()
    loop.trains = False
    status = status_with(strides={"consecutive_drops": 12}, peers=0, uptime_s=100.0)
    assert loop.observe(status) == [AlertCode.ROUNDS_DROPPED]


def test_repeats_the_lack_of_peers_only_after_a_peer_was_connected() -> None:
    loop = Loop()
    alone = status_with(peers=0, uptime_s=100.0)
    loop.reporter.on_alert(no_peers_alert(alone), expects_peers=True)  # Within the grace period.
    assert loop.observe(alone) == [AlertCode.NO_PEERS]
    assert loop.observe(status_with(), alone) == [AlertCode.NO_PEERS] * 2


def test_shows_alerts_of_the_lowest_severity_once_and_for_a_few_subjects() -> None:
    one = status_with(refusals=[REFUSAL])
    assert len(Loop().observe(one, status_with(), one)) == 1
    many = status_with(refusals=[REFUSAL | {"peer_id": f"{number}"} for number in range(20)])
    assert Loop().observe(many) == [AlertCode.LINK_REFUSED] * INFO_SUBJECTS_MAX


def test_shows_each_adoption_and_rollback(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "p2pnode")
    log_report(Report(ReportKind.CHECKPOINT_ADOPTED, None, "adopted"), "-")
    log_report(Report(ReportKind.JOINED, None, "of no concern"), "-")
    for _ in range(2):
        log_report(Report(ReportKind.ROLLED_BACK, None, "rolled back"), "-")
    loop = Loop()
    for record in caplog.records:
        loop.reporter.on_log(record)
    assert loop.lines == ["adopted", "rolled back", "rolled back"]


def test_shows_each_logged_warning_once_and_a_limited_number() -> None:
    loop = Loop()
    loop.log(logging.WARNING, "PEER_FAULT peer=-", fault_log.log.name)
    loop.log(logging.WARNING, "an alert", alerts.log.name)
    loop.log(logging.ERROR, "attempt 1 failed\nTraceback")
    loop.log(logging.ERROR, "attempt 2 failed")
    for number in range(200):
        loop.log(logging.WARNING, f"peer{number} was banned")
    assert loop.lines[:2] == ["error: attempt 1 failed", "warning: peer0 was banned"]
    assert len(loop.lines) == LOGGED_WARNINGS_MAX + 1


def test_removes_an_invitation_from_a_logged_warning() -> None:
    loop = Loop()
    loop.log(logging.WARNING, f"could not use {INVITATION}")
    [line] = loop.lines
    assert not find_invitations(line)


def test_announces_a_limited_number_of_partners() -> None:
    loop = Loop()
    for number in range(2 * PARTNERS_MAX):
        status = status_with(contributors=[{"id": f"{number}", "name": "bob", "merges": 1}])
        loop.observe(*[status] * (NAME_POLLS_MAX + 1))
    assert len(loop.lines) == PARTNERS_MAX
