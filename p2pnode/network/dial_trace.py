"""The result of probing one address: which steps succeeded, and why the next one failed.

Owns the names of steps and faults, and the facts beside them, as data that the control socket
carries. Must never open a socket or compose a sentence: `libp2p/diagnostic_dial.py` takes the
steps, and `doctor/peers.py` explains the result to people.
"""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass, fields
from enum import StrEnum
from typing import Any, Self

# Probed at once: more than a person types, and a control request stays under a minute.
ADDRESSES_MAX = 16
DIAGNOSIS_S_MAX = 25.0  # one address, all steps: the sum of what slow but honest steps take
STEP_S_MAX = 5.0  # one step: a slow line and a busy peer take a second or two
DETAIL_CHARACTERS_MAX = 200  # kept of a text from the peer or the system


class DialStep(StrEnum):
    """The steps of a dial, in order."""

    ADDRESS = "address"
    NAME = "name"
    CONNECT = "connect"
    HANDSHAKE = "handshake"
    RELAY = "relay"
    ECHO = "echo"
    PROTOCOL = "protocol"
    ADMISSION = "admission"
    HELLO = "hello"


class DialFault(StrEnum):
    """Reason why a step failed. `DialTrace.detail` adds the specific facts."""

    NO_ADDRESS = "no_address"  # not /ip4|ip6|dns*/…/tcp/…/p2p/…
    OURSELVES = "ourselves"
    NO_NAME = "no_name"  # the DNS name has no address
    REFUSED = "refused"  # the machine answers, but no program listens on that port
    SILENT = "silent"  # no answer to the SYN
    NO_ROUTE = "no_route"  # this machine has no route there
    FORBIDDEN = "forbidden"  # a firewall rule on this machine
    NO_SOCKET = "no_socket"  # another error of connect(2)
    NO_REPLY = "no_reply"  # connected, and then no byte
    CLOSED = "closed"  # connected, and closed at once
    NO_LIBP2P = "no_libp2p"  # another kind of server
    NO_NOISE = "no_noise"
    OTHER_PEER = "other_peer"
    OWN_ADDRESS = "own_address"  # this node answers in the peer's place
    LARGE_PACKETS = "large_packets"  # small packets cross, and full-sized ones don't
    BROKEN = "broken"  # the handshake or the connection failed
    NO_YAMUX = "no_yamux"
    NO_RELAY = "no_relay"  # the relay opens no circuit
    OTHER_SWARM = "other_swarm"
    OPEN_SWARM = "open_swarm"  # the peer's swarm is open, and ours needs an invitation
    NOT_LET_IN = "not_let_in"
    UNTRUSTED = "untrusted"  # it admitted us, but can't prove that it is a member
    LINK_REFUSED = "link_refused"
    OTHER_SCHEMA = "other_schema"
    OTHER_ENCODING = "other_encoding"  # the same schema, but its models travel in another way
    OTHER_VERSION = "other_version"
    NO_HELLO = "no_hello"
    DISMISSED = "dismissed"  # it belongs to our swarm, and says goodbye


@dataclass(slots=True)
class DialTrace:
    """Result of the probe of one address.

    `passed`: the successful steps; `fault`: '' when all were.

    `ping_ms`: round trip of a libp2p ping; `agent`, `protocols`: the peer's identify answer;
    `record_at`: when the peer signed its record, by its own clock, in Unix seconds; `connected`:
    our daemon has a link to this peer, so only the way there was probed.
    """

    address: str
    peer: str = ""
    passed: tuple[str, ...] = ()
    failed: str = ""
    fault: str = ""
    detail: str = ""
    ping_ms: float | None = None
    agent: str = ""
    protocols: tuple[str, ...] = ()
    record_at: float | None = None
    schema_compared: bool = False
    connected: bool = False

    @property
    def ok(self) -> bool:
        """True if every step succeeded."""
        return not self.fault

    def document(self) -> dict[str, Any]:
        """Return the trace as JSON types."""
        return asdict(self)

    @classmethod
    def read(cls, document: dict[str, Any]) -> Self:
        """Read the trace of a `document`, which another version may have made."""
        known = {f.name for f in fields(cls)}
        values: Any = {
            key: tuple(value) if isinstance(value, list) else value
            for key, value in document.items()
            if key in known
        }
        return cls(**values)


@dataclass(frozen=True, slots=True)
class DialTarget:
    """Parts of a multiaddr.

    `peer`: the expected peer; `relay`: for a relayed address, the relay that listens at `host`.
    """

    host: str
    port: int
    peer: str
    relay: str = ""


_ADDRESS = re.compile(
    r"/(?:ip4|ip6|dns|dns4|dns6)/(?P<host>[^/]+)/tcp/(?P<port>\d{1,5})(?:/p2p/(?P<relay>[^/]+)/p2p-circuit)?/p2p/(?P<peer>[^/]+)"
)


def parse_dial_target(address: str) -> DialTarget | None:
    """Return the parts of `address`; None when a TCP dial can't use it."""
    found = _ADDRESS.fullmatch(address)
    if found is None or int(found["port"]) > 65_535:
        return None
    return DialTarget(found["host"], int(found["port"]), found["peer"], found["relay"] or "")
