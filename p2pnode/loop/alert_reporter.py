"""Show the node's alerts on the loop's stderr, because users rarely read its log.

This includes other logged warnings, adopted checkpoints and new contributors.
"""

from __future__ import annotations

import re
import threading
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from p2pnode.errors import ControlError, NotRunning, help_url
from p2pnode.loop.node_log import LoggedWarning, NodeLog
from p2pnode.loop.notices import notify, printable
from p2pnode.loop.summary import RunRecord
from p2pnode.monitoring.alert_rules import no_peers_alert
from p2pnode.monitoring.alerts import Alert, AlertCode, AlertTracker, Severity
from p2pnode.monitoring.client import fetch_status
from p2pnode.monitoring.harm_text import list_names
from p2pnode.monitoring.status import NodeStatus

POLL_INTERVAL_S = 2.0
STATUS_TIMEOUT_S = 5.0
NAME_POLLS_MAX = 6  # A newcomer's name follows its first update by `Limits.presence_s_min` or two.
# Peers can cause these lines, so their numbers are limited. Not tuned.
INFO_SUBJECTS_MAX = 3  # Per alert code.
LOGGED_WARNINGS_MAX = 50
PARTNERS_MAX = 16

# These can flap near a threshold, or be triggered by a peer, so they are shown only once.
_SHOWN_ONCE = frozenset(
    {AlertCode.SHARED_MODEL_WORSE, AlertCode.IGNORED_BY_MEMBERS, AlertCode.MEMBERS_ISOLATED}
)
_FIGURE = re.compile(r"\b\d+\b")


class AlertReporter:
    """Polls the node in a background thread, and prints each new event once.

    Args:
        directory: The node's data directory.
        is_invited: Whether the loop joined by invitation, and therefore expects a peer.

    Attributes:
        has_peer_finished: Returns True if another member has published its last update.
        is_leaving: Set this when the loop ends. Peers leave too, which is no reason for an alert.
        log: The node's log, once the node has started.
        record: What the polls have found.
    """

    def __init__(self, directory: Path, *, is_invited: bool) -> None:
        self.has_peer_finished: Callable[[], bool] = lambda: False
        self.is_leaving = False
        self.log: NodeLog | None = None
        self.record = RunRecord()
        self._is_invited = is_invited
        self._is_peer_overdue = False
        self._directory = directory
        self._tracker = AlertTracker()
        self._shown_codes: set[AlertCode] = set()
        self._shown_infos = defaultdict[AlertCode, set[str | None]](set)  # Their subjects.
        self._shown_warnings: set[str] = set()  # Without their figures.
        self._shown_partners: set[str] = set()
        self._polls_without_name = 0
        self._last_event = 0  # The number of the last `CheckpointEvent` that was shown.
        self._wakeup = threading.Event()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="p2pnode-alerts", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def on_alone(self) -> None:
        """Report at once if the first rounds brought no update. This does not block.

        A short script would otherwise end within the node's grace period, without a warning.
        """
        self._is_peer_overdue = self._is_invited
        self._wakeup.set()

    def stop(self) -> None:
        """Stop reporting, after a last poll."""
        self.is_leaving = True
        self._stopped = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(STATUS_TIMEOUT_S)

    def show_last_warnings(self) -> None:
        """Show what the node has logged since `stop`, such as a failed last checkpoint."""
        self._show_warnings(self._read_warnings())

    def _run(self) -> None:
        is_last_poll = False
        while not is_last_poll:
            self._wakeup.wait(POLL_INTERVAL_S)
            self._wakeup.clear()
            is_last_poll = self._stopped
            warnings = self._read_warnings()  # First, so that the status has the alerts among them.
            try:
                status = fetch_status(self._directory, STATUS_TIMEOUT_S)
            except (ControlError, NotRunning, TimeoutError):  # `NodeProcess` reports an exit.
                self.record.is_complete = False
                is_last_poll = self._stopped
            else:
                self.record.update(status)
                self._show_partners(status)
                self._show_events(status)
                self._show_alerts(status)
            self._show_warnings(warnings)

    def _show_partners(self, status: NodeStatus) -> None:
        if self._stopped or len(self._shown_partners) >= PARTNERS_MAX:  # The summary names them.
            return
        partners = self.record.partners
        new = sorted(partners.keys() - self._shown_partners)
        lacks_name = not {member.id for member in status.members}.issuperset(new)
        if lacks_name and self._polls_without_name < NAME_POLLS_MAX:
            self._polls_without_name += 1
        elif new:
            self._polls_without_name = 0
            self._shown_partners.update(new)
            names = list_names([partners[peer] for peer in new])
            notify(printable(f"receiving updates from {names}"))

    def _show_events(self, status: NodeStatus) -> None:
        for event in status.checkpoint_events:
            if event.number > self._last_event:
                self._last_event = event.number
                notify(event.message)

    def _show_alerts(self, status: NodeStatus) -> None:
        alerts = list(status.alerts)
        if status.peers:
            self._is_peer_overdue = False
        elif self._is_peer_overdue:
            alerts.append(no_peers_alert(status))
        raised, _ = self._tracker.update(alerts)
        for alert in filter(self._is_news, raised):
            is_new_code = alert.code not in self._shown_codes
            self._shown_codes.add(alert.code)
            if alert.severity is Severity.INFO:
                self._shown_infos[alert.code].add(alert.subject)
            if alert.code is AlertCode.NO_PEERS and self.has_peer_finished():
                notify("a peer has finished training, and no other is connected; continuing alone")
            else:
                notify(printable(f"{alert.severity}: {alert}"))
                if is_new_code and alert.severity is not Severity.INFO:
                    notify(f"see {help_url(alert.code)}")

    def _is_news(self, alert: Alert) -> bool:
        if alert.code is AlertCode.NO_PEERS:
            return not self.is_leaving
        if alert.code is AlertCode.UPNP_FAILED:
            return False  # This is common. If it limits an invitation, that has its own warning.
        if alert.severity is Severity.INFO:
            subjects = self._shown_infos[alert.code]
            return alert.subject not in subjects and len(subjects) < INFO_SUBJECTS_MAX
        return alert.code not in _SHOWN_ONCE or alert.code not in self._shown_codes

    def _read_warnings(self) -> list[LoggedWarning]:
        return [] if self.log is None else self.log.read_warnings()

    def _show_warnings(self, warnings: list[LoggedWarning]) -> None:
        """Show each warning once. Alerts are left out, unless the polls have missed their code."""
        for warning in warnings:
            if warning.code in self._shown_codes or warning.code is AlertCode.NO_PEERS:
                continue
            pattern = _FIGURE.sub("", warning.text)
            if pattern in self._shown_warnings or len(self._shown_warnings) >= LOGGED_WARNINGS_MAX:
                continue
            self._shown_warnings.add(pattern)
            notify(printable(f"{warning.severity}: {warning.text}"))
            if len(self._shown_warnings) == LOGGED_WARNINGS_MAX and self.log is not None:
                notify(f"further warnings, except for alerts, are only in {self.log.path}")
