"""The contract between a core and a learning mode: gossip of models, a shared ledger, or a mode of
your own.

A node learns in one or more *modes*. A core (`core/`) owns what all modes need: membership, links,
the transfer of blobs, penalty points. It passes each mode a `ModeContext` at birth, then peers,
messages and answers of the driver, and calls `tick` when its `deadline` has come. A mode answers
with effects, in the turn that it is passed. `modes.py` lists all modes, and
examples/extensions/random_walk.py is a small one.

Owns these types and no logic. A mode must never wait, read a clock, or keep a turn. It raises a
fault of the sender as `RemoteError` from `on_message`, and adds faults of others (an author, not
the peer that forwarded it) to `Turn.faults`.
"""

from __future__ import annotations

from collections.abc import Mapping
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
    """State that a core shares with its modes.

    The tables are live: a mode reads all of them and changes only the last four.

    `scope`: digests of swarm and schema, which all signatures are bound to. `samples`: the number
    that this node trains on. `start`: number of this start of the node, higher than that of any
    earlier start, as far as the node knows. `model_bytes_max`: the largest size of a model of this
    schema. `active`: the peers to exchange messages with. `members`: the authors whose models and
    entries count. `saved`: the state of the
    last core; its ages are those of `now` (seconds of the driver's clock).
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
    model: ModelState  # the node's present model; the mode that trains it keeps this up to date
    transfers: Transfers
    server: BlobServer
    refs: BlobRefs


class ModeSettings(Protocol):
    """Settings of a mode: a frozen dataclass with a default for every field.

    `mode` is the mode's name for people. A field gets the value of the key that has its name in a
    scenario or a config.
    """

    mode: ClassVar[str]


class LearningMode(Protocol):
    """Learning mode of one node, the base class of all.

    Methods with a body are for modes that need no more.

    `messages`: the messages that this mode takes. `Want`, `Gone` and `Chunk` are answered by the
    core first. `self_limited`: those of its messages whose rate it limits itself; all others count
    as control frames of the peer. `events`: the answers of the driver, and commands of people, that
    it takes.
    """

    messages: frozenset[type]
    self_limited: frozenset[type] = frozenset()
    events: frozenset[type]

    @property
    def deadline(self) -> float:
        """Earliest time at which `tick` has something to do (seconds; infinite: never)."""

    def tick(self, turn: Turn) -> None:
        """Do everything that is due. Called at any time; must leave a later `deadline`."""

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Introduce this node to an active peer, once. Called repeatedly for the same peer."""
        return

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget the link to `peer`, which is gone."""
        return

    def peer_at_fault(self, peer: PeerId, turn: Turn) -> None:
        """Note that a frame of `peer` was refused, whatever its subject.

        That may have ended a fetch and left room for others.
        """
        return

    def exclude(self, peer: PeerId, turn: Turn) -> None:
        """Drop all state of `peer`, which members have banned.

        Called again after every change of members.
        """
        return

    def objection(self, peer: PeerId) -> str:
        """Return the reason why no link with `peer` is wanted; empty when there is none."""
        return ""

    def on_message(self, link: Link, message: Message, turn: Turn) -> None:
        """Process one of `messages`. Raises RemoteError when it isn't allowed."""

    def on_event(self, event: Event, turn: Turn) -> None:
        """Process one of `events`."""

    def leave(self, turn: Turn) -> None:
        """Send the last messages before the node leaves.

        Afterwards only `save` and `status` are called.
        """
        return

    def save(self, state: SavedState, now: float) -> SavedState:
        """Return `state` with the state of this mode that has to survive a restart."""
        return state

    def status(self) -> object:
        """Return frozen data for people, metrics and checks, of a type of its own, by which
        `CoreStatus.of` finds it.
        """
