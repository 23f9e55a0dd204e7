"""The result of one check. Scripts depend on check ids and codes, so both are stable."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

from p2pnode.errors import ErrorCode, redact
from p2pnode.monitoring.alerts import AlertCode
from p2pnode.monitoring.serialization import to_json
from p2pnode.network.dial_trace import DialFault


class Level(StrEnum):
    """The outcome of a check. Only `FAIL` changes the exit status of `p2pnode doctor`."""

    OK = "ok"
    WARN = "warn"  # It works, but not as well as it could, or not for every peer.
    FAIL = "fail"  # It keeps this node from running, or from connecting to peers.
    UNKNOWN = "unknown"  # It cannot be checked here.


class FindingCode(StrEnum):
    """Problems that only the doctor detects."""

    # This machine
    WRONG_OWNER = "wrong-owner"
    READ_ONLY_DISK = "read-only-disk"
    LOW_DISK_SPACE = "low-disk-space"
    OPEN_FILE_LIMIT = "open-file-limit"
    CLOCK_IN_THE_PAST = "clock-in-the-past"
    CLOCK_SET_BACK = "clock-set-back"

    # The daemon and its settings
    DAEMON_UNRESPONSIVE = "daemon-unresponsive"
    OPEN_SWARM = "open-swarm"
    NO_PEER_SOURCES = "no-peer-sources"
    NOT_LISTENING = "not-listening"
    PORT_IN_USE = "port-in-use"
    PORT_USED_BY_LIBP2P = "port-used-by-libp2p"
    CANNOT_BIND = "cannot-bind"
    LOOPBACK_ONLY = "loopback-only"
    LOCAL_NETWORK_ONLY = "local-network-only"
    NO_LOCAL_NETWORK = "no-local-network"
    MDNS_FAILING = "mdns-failing"
    PROXY_NOT_USED = "proxy-not-used"

    # Invitations, peers and relays
    INVITATION_TO_OTHER_SWARM = "invitation-to-other-swarm"
    INVITATION_WITHOUT_ADDRESS = "invitation-without-address"
    CLOCK_SKEW = "clock-skew"
    NOT_A_RELAY = "not-a-relay"
    DIAL_FAILED = "dial-failed"  # For a reason that has no `DialFault`.

    # The doctor itself
    TOO_MANY_ADDRESSES = "too-many-addresses"
    TIMED_OUT = "timed-out"


Code = FindingCode | AlertCode | ErrorCode | DialFault


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """What one check found. Invitations are redacted from every field.

    Attributes:
        level: The outcome.
        id: The name of the check.
        code: The cause of a warning or failure. None for the other levels.
        text: One sentence for the user.
        next: What to do about it, if anything.
        about: The address, file or peer concerned, if any.
    """

    level: Level
    id: str
    code: Code | None = None
    text: str
    next: str = ""
    about: str = ""

    def __post_init__(self) -> None:
        for name in ("text", "next", "about"):
            object.__setattr__(self, name, redact(getattr(self, name)))


def ok(check: str, text: str, remedy: str = "", *, about: str = "") -> Finding:
    return Finding(level=Level.OK, id=check, text=text, next=remedy, about=about)


def unknown(check: str, text: str, remedy: str = "", *, about: str = "") -> Finding:
    return Finding(level=Level.UNKNOWN, id=check, text=text, next=remedy, about=about)


def warn(check: str, code: Code, text: str, remedy: str, *, about: str = "") -> Finding:
    return Finding(level=Level.WARN, id=check, code=code, text=text, next=remedy, about=about)


def fail(check: str, code: Code, text: str, remedy: str, *, about: str = "") -> Finding:
    return Finding(level=Level.FAIL, id=check, code=code, text=text, next=remedy, about=about)


def document(findings: Sequence[Finding]) -> dict[str, Any]:
    """Return the object that `p2pnode doctor --json` prints."""
    return {
        "ok": all(finding.level is not Level.FAIL for finding in findings),
        "findings": [to_json(finding) for finding in findings],
    }
