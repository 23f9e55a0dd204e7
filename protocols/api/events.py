"""Events: everything that a core is told. Frozen data, no logic.

A driver (daemon or simulator) turns the events of its world into these and passes them to
`Core.handle(event, now)`, one at a time.
"""

from __future__ import annotations

from dataclasses import field

from p2pnode.protocols.api.jobs import (  # isort: skip
    Adopted as Adopted,
    Applied as Applied,
    Compacted as Compacted,
    Fingerprinted as Fingerprinted,
    Merged as Merged,
    PrivacySpent as PrivacySpent,
    Trained as Trained,
    TrainedLocally as TrainedLocally,
)
from dataclasses import dataclass

from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import Invite


@dataclass(frozen=True, slots=True)
class PeerUp:
    """Opening of an authenticated link to `peer`; `dialed` when we opened it.

    At most one link a peer is up at a time.
    """

    peer: PeerId
    address: str
    dialed: bool


@dataclass(frozen=True, slots=True)
class PeerDown:
    """Loss of the link to `peer`, whichever side closed it."""

    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class IdentityShared:
    """Refusal of another process that asked for a link with the identity of `peer`, which has
    one.
    """

    peer: PeerId


@dataclass(frozen=True, slots=True)
class DialFailed:
    """Failure of a `Dial` effect. `peer` is None when the dialed address named no peer id."""

    peer: PeerId | None
    addresses: tuple[str, ...]
    reason: str


@dataclass(frozen=True, slots=True)
class Frame:
    """One whole frame from `peer`."""

    peer: PeerId
    data: bytes


@dataclass(frozen=True, slots=True)
class Tick:
    """Passing of the core's `deadline`, without another event."""


@dataclass(frozen=True, slots=True)
class Join:
    """Addresses (multiaddrs) of possible members, from a person or from discovery."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Reachable:
    """Addresses at which this node can be dialed from now on (multiaddrs), the best first; a relay
    or a router changed them.
    """

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Leave:
    """Request to say goodbye to all peers. The driver stops the core afterwards."""


@dataclass(frozen=True, slots=True)
class Admit:
    """Proof by `peer` (its `ticket`) that it has this invitation, at Unix second `at`."""

    peer: PeerId
    invite: Invite
    ticket: bytes = field(repr=False)
    at: float


@dataclass(frozen=True, slots=True)
class BanPeers:
    """Ban of `peers` from the swarm by a person, for all members.

    `secret`: the swarm's next key.
    """

    peers: tuple[PeerId, ...]
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Renew:
    """Renewal of the swarm by a person, at Unix second `at`; all members but `without` are
    invited.
    """

    invitation: str = field(repr=False)
    without: tuple[PeerId, ...]
    at: float


@dataclass(frozen=True, slots=True)
class Allow:
    """Permission for `peer` to talk to this node, despite bans by other members, until it is banned
    here again.
    """

    peer: PeerId


@dataclass(frozen=True, slots=True)
class BulkAllowed:
    """Permission to fetch and serve models (`bulk`).

    Without it offers are still sent, and wants are answered by Gone.
    """

    bulk: bool


@dataclass(frozen=True, slots=True)
class Pause:
    """Request to stop or resume probing (`paused`).

    Existing entries are still published, forwarded and applied.
    """

    paused: bool


@dataclass(frozen=True, slots=True)
class ModelImproving:
    """News that the model improves (`on`), or no longer does.

    Meanwhile rounds begin as soon as all members keep up.
    """

    on: bool


@dataclass(frozen=True, slots=True)
class ModelEvaluated:
    """Test result of the model: the `value` of the task's metric, None where there is none.

    `age`: local updates it has seen.
    """

    age: int
    value: float | None


@dataclass(frozen=True, slots=True)
class PauseModels:
    """Request to stop or resume local steps and new fetches of models (`paused`).

    Existing models are still served.
    """

    paused: bool


LedgerEvent = (
    TrainedLocally | Applied | Fingerprinted | Compacted | Adopted | Pause | ModelImproving
)

Event = (
    PeerUp
    | PeerDown
    | IdentityShared
    | DialFailed
    | Frame
    | Tick
    | Trained
    | Merged
    | Join
    | Reachable
    | Leave
    | Admit
    | BanPeers
    | Renew
    | Allow
    | BulkAllowed
    | PauseModels
    | ModelEvaluated
    | PrivacySpent
    | LedgerEvent
)
