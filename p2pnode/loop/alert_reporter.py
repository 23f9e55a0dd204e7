"""Show the node's alerts on the training loop's stderr, because users rarely read its log."""

from __future__ import annotations

import threading
from pathlib import Path

from p2pnode.errors import ControlError, NotRunning
from p2pnode.loop.notices import notify
from p2pnode.monitoring.alerts import AlertTracker, Severity
from p2pnode.monitoring.client import fetch_status

POLL_INTERVAL_S = 2.0
STATUS_TIMEOUT_S = 5.0


class AlertReporter:
    """Polls the node in a background thread, and prints each warning and error once.

    Args:
        directory: The node's data directory.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._tracker = AlertTracker()
        self._wakeup = threading.Event()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name="p2pnode-alerts", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def poll_soon(self) -> None:
        """Poll without waiting for the rest of the interval. This does not block."""
        self._wakeup.set()

    def stop(self) -> None:
        """Stop reporting, and wait for a poll in progress."""
        self._stopped = True
        self._wakeup.set()
        if self._thread.is_alive():
            self._thread.join(STATUS_TIMEOUT_S)

    def _run(self) -> None:
        while True:
            self._wakeup.wait(POLL_INTERVAL_S)
            self._wakeup.clear()
            if self._stopped:
                return
            try:
                status = fetch_status(self._directory, STATUS_TIMEOUT_S)
            except (ControlError, NotRunning, TimeoutError):
                continue  # `NodeProcess` reports a node that has exited.
            raised, _ = self._tracker.update(status.alerts)
            for alert in raised:
                if alert.severity is not Severity.INFO and not self._stopped:
                    notify(f"{alert.severity}: {alert}")
