"""Show the node's alerts and adoptions on the loop's stderr, because users rarely read its log."""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

from p2pnode.errors import ControlError, NotRunning
from p2pnode.loop.notices import notify
from p2pnode.monitoring.alert_rules import no_peers_alert
from p2pnode.monitoring.alerts import AlertCode, AlertTracker, Severity
from p2pnode.monitoring.client import fetch_status
from p2pnode.monitoring.status import NodeStatus

POLL_INTERVAL_S = 2.0
STATUS_TIMEOUT_S = 5.0

# These come and go with a figure near its threshold, or at a peer's will, so they are shown once.
_SHOWN_ONCE = frozenset(
    {AlertCode.SHARED_MODEL_WORSE, AlertCode.IGNORED_BY_MEMBERS, AlertCode.MEMBERS_ISOLATED}
)
# These explain the model that the loop ends with, so the last poll still shows them.
_ABOUT_HARM = _SHOWN_ONCE | {AlertCode.MEMBERS_IGNORED, AlertCode.NODE_ISOLATED}


class AlertReporter:
    """Polls the node in a background thread, and prints each warning, error and adoption once.

    Args:
        directory: The node's data directory.
        is_invited: Whether the loop joined by invitation, and therefore expects a peer.

    Attributes:
        has_peer_finished: Returns True if another member has published its last update.
    """

    def __init__(self, directory: Path, *, is_invited: bool) -> None:
        self.has_peer_finished: Callable[[], bool] = lambda: False
        self._is_invited = is_invited
        self._is_peer_overdue = False
        self._directory = directory
        self._tracker = AlertTracker()
        self._silenced: set[AlertCode] = set()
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
        """Stop reporting, after a last poll for adoptions and for alerts about harm."""
        self._stopped = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(STATUS_TIMEOUT_S)

    def _run(self) -> None:
        is_last_poll = False
        while not is_last_poll:
            self._wakeup.wait(POLL_INTERVAL_S)
            self._wakeup.clear()
            is_last_poll = self._stopped
            try:
                status = fetch_status(self._directory, STATUS_TIMEOUT_S)
            except (ControlError, NotRunning, TimeoutError):
                is_last_poll = self._stopped
                continue  # `NodeProcess` reports a node that has exited.
            self._show_events(status)
            self._show_alerts(status)

    def _show_events(self, status: NodeStatus) -> None:
        for event in status.ledger.events if status.ledger else ():
            if event.number > self._last_event:
                self._last_event = event.number
                notify(event.message)

    def _show_alerts(self, status: NodeStatus) -> None:
        alerts = list(status.alerts)
        if status.peers:
            self._is_peer_overdue = False
        elif self._is_peer_overdue:
            alerts.append(no_peers_alert(self._directory))
        raised, _ = self._tracker.update(alerts)
        for alert in raised:
            if alert.code in self._silenced or (self._stopped and alert.code not in _ABOUT_HARM):
                continue
            if alert.code in _SHOWN_ONCE:
                self._silenced.add(alert.code)
            if alert.code is AlertCode.NO_PEERS and self.has_peer_finished():
                notify("a peer has finished training, and no other is connected; continuing alone")
            elif alert.severity is not Severity.INFO:
                notify(f"{alert.severity}: {alert}")
