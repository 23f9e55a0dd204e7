"""The interface between a core and a learning mode.

The core provides what all modes need: membership, links, blob transfers and penalties. It creates
each mode with a `ModeContext`, passes it peers, messages and events, and calls `tick` at its
deadline. The mode responds by adding effects to the given `Turn`.

A mode never waits, reads a clock or keeps a turn. To penalize the sender of a message, it raises
`RemoteError` from `on_message`. To penalize another peer, it appends to `Turn.faults`.

A user's mode need not handle pauses; see `pausing`.

`modes.py` lists the built-in modes, and examples/research/random_walk.py is a small example.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.transfer.blob_refs import BlobRefs
from p2pnode.protocols.transfer.blob_server import BlobServer
from p2pnode.protocols.transfer.transfers import Transfers
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Message


@dataclass(frozen=True, slots=True, kw_only=True)
class ModeContext:
    """The state that a core shares with its modes. Its tables are live.

    A mode may modify only `model`, `transfers`, `server` and `refs`.

    Attributes:
        scope: Identifies the swarm, the schema and the run. Signatures are bound to it.
        samples: Number of local training samples.
        model_bytes_max: The largest possible encoded model.
        active: The peers with which to exchange messages.
        members: The authors whose models and entries are accepted.
        saved: The previous core's state, aged to `now`.
        now: The time at which the core was created.
        start: Identifies this start. As far as the node knows, earlier starts had lower numbers.
        model: The local model. The mode that trains it keeps this up to date.
        has_contacts: Returns True if the node knows of a member that it could dial.
    """

    identity: Identity
    scope: bytes
    limits: Limits
    samples: int
    model_bytes_max: int
    randomness: Randomness
    active: Mapping[PeerId, Link]
    members: Roster
    saved: SavedState
    now: float
    start: int
    model: ModelState
    transfers: Transfers
    server: BlobServer
    refs: BlobRefs
    has_contacts: Callable[[], bool]


class ModeSettings(Protocol):
    """A frozen dataclass with a default for every field.

    Each field is filled from the config or scenario key of the same name. `mode` is the mode's
    name.
    """

    mode: ClassVar[str]


class LearningMode(Protocol):
    """Base class of all modes. Methods that have a body are optional.

    Attributes:
        messages: The message types to receive. The core handles `Want`, `Gone` and `Chunk` first.
        self_limited: Those messages that are exempt from a link's rate limit, because the mode
            limits them itself.
        events: The event types to receive.
    """

    messages: frozenset[type]
    self_limited: frozenset[type] = frozenset()
    events: frozenset[type]

    @property
    def deadline(self) -> float:
        """The earliest time at which `tick` has work to do; infinite if it has none."""

    def tick(self, turn: Turn) -> None:
        """Do whatever is due. This may be called at any time, and must leave a later deadline."""

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Called when a peer is active, possibly several times for the same link."""
        return

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Called when the link to `peer` is gone."""
        return

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        """Called after any invalid frame from `peer`, which may have ended a fetch."""
        return

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop all state about a banned peer. This is repeated after each membership change."""
        return

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process one of `messages`. Raise `RemoteError` if it violates the protocol."""

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process one of `events`."""

    def leave(self, turn: Turn) -> None:
        """Send the last messages before the node leaves.

        Afterwards only `save` and `status` are called.
        """
        return

    def save(self, state: SavedState, now: float) -> SavedState:
        """Return `state` with this mode's persistent state added."""
        return state

    def status(self) -> object:
        """Return an immutable status record. `CoreStatus.of` looks it up by its type."""
