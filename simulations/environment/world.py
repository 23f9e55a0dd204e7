"""Virtual time: one clock, one event queue, one tree of seeded randomness, one trace.

Owns the order of events. Events due at the same instant happen in the order in which they were
scheduled, so a run depends on its seed alone. Must never read the real clock. All randomness must
come from `randomness`, whose seeds are hashes of the run's seed and a name, so that a new consumer
doesn't change the numbers of the others.

Idea: turmoil (time and the queue live in the harness), TigerBeetle's VOPR (one seed is the whole
run), iroh-gossip's `sim.rs`.
"""

from __future__ import annotations

import heapq
import random
import re
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import astuple
from functools import cache
from hashlib import blake2b, sha256

from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.codec import sign_record
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.members import (
    EXPIRY_MAX,
    INVITATION_KEY_BYTES,
    USES_MAX,
    Admission,
    sign_creator_admission,
    sign_invite,
    sign_ticket,
    swarm_id_of,
)
from p2pnode.protocols.wire.messages import Chunk, RecordKind, SignedRecord

Action = Callable[[], None]
_Due = tuple[float, int, Action]  # time, number of actions scheduled before it, action

WHEN_AND_WHO = struct.Struct(">dI")
CHUNK_HEAD_BYTES = 64  # of a chunk's frame: digest and index are in it, and identify the rest

# Former names of events in the trace, kept so that renaming a class doesn't change the trace's hash
FORMER_TAGS = {
    "ModelImproving": "hurry",
    "PrivacySpent": "spent",
    "ModelEvaluated": "tested",
    "BulkAllowed": "metered",
}


@cache
def tag_of(name: str) -> str:
    """Return the name of an event class in the trace: `PeerUp` is `peer-up`."""
    return FORMER_TAGS.get(name) or re.sub("(?<=.)(?=[A-Z])", "-", name).lower()


class World:
    """The clock (`now`, virtual seconds from 0) and the queue of scheduled actions."""

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.events = 0
        self._seed = seed
        self._due: list[_Due] = []  # a heap
        self._order = 0
        self._trace = sha256()

    def randomness(self, *names: object) -> random.Random:
        """Return a generator for the consumer called `names`; it draws the same numbers in every
        run of this seed.
        """
        return random.Random(self.seed(*names))

    def seed(self, *names: object) -> int:
        """Return a seed of 62 bits for the consumer called `names`."""
        return int.from_bytes(self.secret(*names)[:8], "big") >> 2

    def secret(self, *names: object) -> bytes:
        """Return 32 bytes for the consumer called `names`, for example a private key."""
        return sha256("\x00".join(map(str, (self._seed, *names))).encode()).digest()

    def at(self, time: float, action: Action) -> None:
        """Schedule `action` for `time`, or for now if that is past."""
        self._order += 1
        heapq.heappush(self._due, (max(time, self.now), self._order, action))

    def after(self, seconds: float, action: Action) -> None:
        """Schedule `action` for `seconds` from now."""
        self.at(self.now + seconds, action)

    def run(self, until: float) -> None:
        """Run all actions that are due up to `until`, and set the clock to it."""
        while self._due and self._due[0][0] <= until:
            self.now, _, action = heapq.heappop(self._due)
            action()
        self.now = max(self.now, until)

    def record(self, node: int, event: Event) -> None:
        """Add an event to the trace, before a core handles it."""
        self.events += 1
        self._trace.update(WHEN_AND_WHO.pack(self.now, node) + _trace_bytes(event))

    @property
    def trace_hash(self) -> str:
        """SHA-256 over time, node and content of every event so far."""
        return self._trace.hexdigest()


def _trace_bytes(event: Event) -> bytes:
    """Return the bytes of an event for the trace.

    Chunk data is left out for speed: the digest in the frame's head covers it.
    """
    if type(event) is not Frame:
        return repr((tag_of(type(event).__name__), *astuple(event))).encode()
    data = event.data
    shown = (
        data[:CHUNK_HEAD_BYTES] if len(data) > CHUNK_HEAD_BYTES and data[1] == Chunk.TYPE else data
    )
    return b"Frame" + event.peer + struct.pack(">I", len(data)) + shown


# --- signatures -----------------------------------------------------------------------------------
# Signatures that hold within one process: a keyed hash (BLAKE2b), which takes a thirtieth of the
# time of Ed25519.
#
# Owns the keys that check them. Only the owner of a key signs with it, so within a run these
# signatures prove as much as Ed25519's do between daemons. They have as many bytes, and are checked
# as often. A signature by a key that isn't known here is verified by Ed25519.


class Signatures(dict[PeerId, bytes]):
    """Keys of one run: what each peer signs with."""

    def verify(self, peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
        """See `identity.verify`."""
        key = self.get(peer)
        return (key is not None and signature == _signature(key, context + body)) or verify(
            peer, context, body, signature
        )


class SimulatedIdentity(Identity):
    """Key of a simulated node."""

    __slots__ = ("_key", "_signatures")

    def __init__(self, seed: bytes, signatures: Signatures) -> None:
        super().__init__(seed)
        del self._private  # needed only for the peer id, and takes half a kilobyte
        self._key = seed
        self._signatures = signatures
        signatures[self.peer] = seed

    def sign(self, context: bytes, body: bytes) -> bytes:
        """See `Identity.sign`."""
        return _signature(self._key, context + body)

    def verify(self, peer: PeerId, context: bytes, body: bytes, signature: bytes) -> bool:
        """See `Identity.verify`."""
        return self._signatures.verify(peer, context, body, signature)


def _signature(key: bytes, signed: bytes) -> bytes:
    return blake2b(signed, key=key, digest_size=SIGNATURE_BYTES).digest()


# --- invitations ----------------------------------------------------------------------------------
# Makes a simulated swarm one by invitation: the first node creates it and invites all others.
#
# Owns the records of these invitations. Uninvited peers, such as an attacker's made-up names, don't
# count there.


Record = tuple[RecordKind, SignedRecord]


class InvitedMembers:
    """Members of a swarm, `keys` in the order in which they came."""

    def __init__(self, keys: Sequence[Identity], limits: Limits) -> None:
        creator = keys[0]
        number = bytes(INVITATION_KEY_BYTES)
        seed = b"of this run"
        self._limits = limits
        self._verify = creator.verify
        self._id = swarm_id_of(creator.peer, number)
        invite = sign_invite(creator, self._id, seed, USES_MAX, EXPIRY_MAX)
        kind = RecordKind.ADMISSION
        come = (
            (key.peer, at, sign_ticket(seed, self._id, key.peer, creator.peer))
            for at, key in enumerate(keys[1:], 1)
        )
        others = (Admission(peer, invite, creator.peer, at, ticket) for peer, at, ticket in come)
        self._records = [
            sign_creator_admission(creator, number),
            *(sign_record(creator, kind, self._id, one) for one in others),
        ]

    def roster(self, more: Iterable[Record]) -> Roster:
        """Return the members that a node knows when it also has the records `more` on its disk."""
        records = [(RecordKind.ADMISSION, record) for record in self._records]
        return Roster(self._id, [*records, *more], self._limits, self._verify)
