"""Choose what a node shows on the stderr of its training loop, whose user rarely reads the log.

These are alerts, other logged warnings, adopted checkpoints and new contributors.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from p2pnode.errors import redact, split_hints, with_hints
from p2pnode.ipc.calls import NodeEvent, Notice
from p2pnode.network import fault_log
from p2pnode.node.report_log import adoption_log
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status import alerts
from p2pnode.status.alerts import Alert, AlertCode, Severity
from p2pnode.status.node import NodeStatus

NAME_POLLS_MAX = 6  # A newcomer's name can follow its first update by a few seconds.
# Peers can cause these lines, so their numbers are limited.
INFO_SUBJECTS_MAX = 3  # Per alert code.
LOGGED_WARNINGS_MAX = 50
PARTNERS_MAX = 16

_ABOUT_A_MEMBER = frozenset({AlertCode.MEMBER_ABSENT, AlertCode.MEMBER_REFUSED})
# Alerts arrive as records, and the `peer-faults` alert summarizes peers' faults.
_SKIPPED_LOGGERS = frozenset({alerts.log.name, fault_log.log.name})
_FIGURE = re.compile(r"\b\d+\b")


class AlertReporter:
    """Sends each piece of news once.

    Args:
        send: Passes an event to the loop.
        log_path: The file with the node's whole log.
        has_peer_finished: Returns True if another member has published its last update.
    """

    def __init__(
        self,
        send: Callable[[NodeEvent], None],
        log_path: Path,
        has_peer_finished: Callable[[], bool],
    ) -> None:
        self._send = send
        self._log_path = log_path
        self._has_peer_finished = has_peer_finished
        self._shown_subjects = defaultdict[AlertCode, set[str | None]](set)
        self._shown_warnings: set[str] = set()  # Without their figures.
        self._shown_partners: set[str] = set()
        self._has_shown_no_peers = False  # Since the node last had a peer.
        self._polls_without_name = 0
        self._is_planned = False

    def on_status(self, status: NodeStatus) -> None:
        """Report new partners in an open-ended run. A planned run's last line names them all."""
        self._is_planned = bool(status.progress)
        if not status.peers:  # Updates are then only replayed from the disk.
            return
        self._has_shown_no_peers = False
        if not self._is_planned:
            self._show_partners(status)

    def on_alert(self, alert: Alert, *, expects_peers: bool) -> None:
        """Show an alert that has just appeared, unless it would be a repetition.

        `expects_peers` is False while the loop joins or ends, when absent peers need no alert.
        """
        if not self._is_news(alert, expects_peers=expects_peers):
            return
        if alert.severity is Severity.INFO or alert.code in _ABOUT_A_MEMBER:
            self._shown_subjects[alert.code].add(alert.subject)
        if alert.code is AlertCode.NO_PEERS:
            self._has_shown_no_peers = True
            if self._has_peer_finished():
                self._show(
                    "a peer has finished training, and no other is connected; continuing alone"
                )
                return
        self._show(f"{alert.severity}: {alert}")

    def on_log(self, record: logging.LogRecord) -> None:
        """Show each report about an adoption, and the first line of any other warning once."""
        if record.name == adoption_log.name:
            self._show(record.getMessage())
            return
        if record.levelno < logging.WARNING or record.name in _SKIPPED_LOGGERS:
            return
        message, hints = split_hints(redact(record.getMessage()))
        text = message.partition("\n")[0]
        pattern = _FIGURE.sub("", text)
        if pattern in self._shown_warnings or len(self._shown_warnings) >= LOGGED_WARNINGS_MAX:
            return
        self._shown_warnings.add(pattern)
        severity = Severity.WARNING if record.levelno < logging.ERROR else Severity.ERROR
        self._show(with_hints(f"{severity}: {text}", *hints))
        if len(self._shown_warnings) == LOGGED_WARNINGS_MAX:
            self._show(f"further warnings, except for alerts, are only in {self._log_path}")

    def _show(self, text: str) -> None:
        self._send(Notice(*split_hints(text)))

    def _show_partners(self, status: NodeStatus) -> None:
        if len(self._shown_partners) >= PARTNERS_MAX:
            return
        names = {member.id: member.name for member in status.members}
        partners = {peer.id: names.get(peer.id, peer.name) for peer in status.contributors}
        new = sorted(partners.keys() - self._shown_partners)
        lacks_name = not names.keys() >= set(new)
        if lacks_name and self._polls_without_name < NAME_POLLS_MAX:
            self._polls_without_name += 1
        elif new:
            self._polls_without_name = 0
            self._shown_partners.update(new)
            self._show(f"receiving updates from {list_names([partners[peer] for peer in new])}")

    def _is_news(self, alert: Alert, *, expects_peers: bool) -> bool:
        if alert.code is AlertCode.NO_PEERS:
            return expects_peers and not self._has_shown_no_peers
        if alert.code is AlertCode.MEMBER_REFUSED:
            return self._has_new_subject(alert, PARTNERS_MAX)
        if alert.code is AlertCode.MEMBER_ABSENT:
            return expects_peers and self._has_new_subject(alert, PARTNERS_MAX)
        if alert.code in (AlertCode.RUN_WAITING, AlertCode.MEMBER_OFFLINE):
            return False  # The loop shows its own waits, and an absence once it affects the model.
        if self._is_planned and alert.subject == HoldReason.OUTAGE:
            return False  # The loop shows whom it waits for.
        if alert.code is AlertCode.UPNP_FAILED:
            return False  # This is common. If it limits an invitation, that has its own warning.
        if alert.severity is Severity.INFO:
            return self._has_new_subject(alert, INFO_SUBJECTS_MAX)
        return True

    def _has_new_subject(self, alert: Alert, subjects_max: int) -> bool:
        subjects = self._shown_subjects[alert.code]
        return alert.subject not in subjects and len(subjects) < subjects_max
