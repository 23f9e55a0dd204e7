"""Alerts: conditions of a running node that its user should know about.

`alert_rules.derive_alerts` is the only source of alerts. `p2pnode status`, `p2pnode doctor`, the
dashboard, the node's log and a training loop's stderr all render that one list. The codes are
documented in docs/reference/troubleshooting.md.
"""

import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum

from p2pnode.errors import with_hints

log = logging.getLogger(__name__)

REMINDER_S = 60.0  # Interval at which `not-admitted` is repeated.


class AlertCode(StrEnum):
    """Identifies the condition that an alert reports."""

    # Training
    TRAINER_FAILING = "trainer-failing"
    TRAINER_RESTARTED = "trainer-restarted"
    BAD_DATA = "bad-data"
    ROUNDS_DROPPED = "rounds-dropped"
    PRIVACY_BUDGET_SPENT = "privacy-budget-spent"
    MODEL_UNTRAINED = "model-untrained"
    PREVIOUS_MODEL = "previous-model"

    # This machine
    STORAGE_FAILING = "storage-failing"
    SINK_FAILING = "sink-failing"
    INTERNAL_ERRORS = "internal-errors"
    DATA_CAP_BELOW_PLAN = "data-cap-below-plan"
    DATA_CAP_LOW = "data-cap-low"
    DATA_CAP_REACHED = "data-cap-reached"
    OUTSIDE_ACTIVE_HOURS = "outside-active-hours"

    # Other members
    MEMBER_REFUSED = "member-refused"
    FALLING_BEHIND = "falling-behind"
    RUN_WAITING = "run-waiting"
    MEMBER_OFFLINE = "member-offline"
    MEMBER_ABSENT = "member-absent"
    LABELS_DIFFER = "labels-differ"
    UNEQUAL_PLANS = "unequal-plans"
    TRAFFIC_DOMINATES = "traffic-dominates"
    DRIFT_UNCORRECTED = "drift-uncorrected"
    MODEL_DIFFERS = "model-differs"
    HARMFUL_PEER = "harmful-peer"
    PEER_FAULTS = "peer-faults"
    PUBLISHING_HELD_BACK = "publishing-held-back"
    LEDGER_CONFLICT = "ledger-conflict"
    WORSE_THAN_START = "worse-than-start"
    MODEL_KEPT = "model-kept"
    RUN_ROLLED_BACK = "run-rolled-back"
    CHECKPOINT_ON_PROBATION = "checkpoint-on-probation"
    CHECKPOINT_SOURCE_DISTRUSTED = "checkpoint-source-distrusted"
    STATE_DIVERGED = "state-diverged"

    # Connectivity
    DUPLICATE_IDENTITY = "duplicate-identity"
    NOT_ADMITTED = "not-admitted"
    NO_PEERS = "no-peers"
    RUN_SPLIT = "run-split"
    LINK_REFUSED = "link-refused"
    DISCOVERY_FAILING = "discovery-failing"
    UNREACHABLE = "unreachable"
    SYMMETRIC_NAT = "symmetric-nat"
    HOLE_PUNCH_FAILED = "hole-punch-failed"
    PUBLIC_NETWORK_FAILING = "public-network-failing"
    UPNP_FAILED = "upnp-failed"
    RELAY_FAILING = "relay-failing"


class Severity(StrEnum):
    """How urgently an alert needs attention."""

    INFO = "info"  # Expected or harmless in most setups.
    WARNING = "warning"  # The node works, but not as well as it could.
    ERROR = "error"  # The node cannot learn, or cannot keep what it learns.

    @property
    def log_level(self) -> int:
        """The matching `logging` level, which also orders severities."""
        return logging.getLevelNamesMapping()[self.name]


@dataclass(frozen=True, slots=True, kw_only=True)
class Alert:
    """A condition that currently holds.

    Attributes:
        code: The kind of condition. Programs should read this, not the message.
        severity: How urgently it needs attention.
        message: What is wrong. It may change while the condition lasts.
        hints: The things that the user can do about it, the likeliest first.
        subject: The peer, sink or other part concerned, if a code can apply to several.
    """

    code: AlertCode
    severity: Severity
    message: str
    hints: tuple[str, ...] = ()
    subject: str | None = None

    def __str__(self) -> str:
        return with_hints(f"{self.message} [{self.code}]", *self.hints)


class AlertTracker:
    """Finds the changes between successive lists of alerts.

    An alert is identified by its code and subject, so a new message alone is not a change.
    `not-admitted` appears again every `REMINDER_S`, because the node seems to work meanwhile.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._remind_at = 0.0
        self._active: dict[tuple[AlertCode, str | None], Alert] = {}

    def update(self, alerts: Iterable[Alert]) -> tuple[list[Alert], list[Alert]]:
        """Return the alerts that appeared or became more severe, and those that cleared."""
        previous = self._active
        self._active = {(alert.code, alert.subject): alert for alert in alerts}
        raised = [
            alert
            for key, alert in self._active.items()
            if key not in previous or alert.severity.log_level > previous[key].severity.log_level
        ]
        if (reminder := self._active.get((AlertCode.NOT_ADMITTED, None))) is not None:
            if reminder not in raised and self._clock() >= self._remind_at:
                raised.append(reminder)
            if reminder in raised:
                self._remind_at = self._clock() + REMINDER_S
        cleared = [alert for key, alert in previous.items() if key not in self._active]
        return raised, cleared


class AlertLog:
    """Logs each alert when it appears and when it clears.

    Args:
        on_raised: Called with each alert that appears.
    """

    def __init__(self, on_raised: Callable[[Alert], None] = lambda alert: None) -> None:
        self._on_raised = on_raised
        self._tracker = AlertTracker()

    def update(self, alerts: Iterable[Alert]) -> None:
        """Log the changes since the previous call."""
        raised, cleared = self._tracker.update(alerts)
        for alert in cleared:
            log.info("cleared: %s [%s]", alert.message, alert.code)
        for alert in raised:
            log.log(alert.severity.log_level, "%s", alert)
            self._on_raised(alert)

    def log_final(self, alerts: Iterable[Alert]) -> None:
        """Log those of `alerts` that are new when the node stops. Nothing is logged as cleared."""
        raised, _ = self._tracker.update(alerts)
        for alert in raised:
            log.log(alert.severity.log_level, "%s", alert)
            self._on_raised(alert)
