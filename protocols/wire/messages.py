"""The messages that every node understands, and the decorator that declares them.

A message is declared once, with its type number and each field's type and cap. Its encoding, its
validation and its fuzz tests all follow from that::

    @message(27)
    class Vote(Message):
        round: int  # 0 to 2**53 - 1, unless annotated with a Cap.
        voters: Annotated[tuple[PeerId, ...], Cap(32)]

A learning mode declares its messages in its own package. Where msgpack costs too many bytes, a
message overrides `pack` and `unpack`. Type numbers are never reused.
"""

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, Any, ClassVar, NamedTuple, Self, dataclass_transform

from p2pnode.protocols.wire.fields import SHARED, Cap, RecordDecoder, exactly, malformed, pack
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, PeerId
from p2pnode.protocols.wire.limits import ADDRESSES_MAX, SHUFFLE_ACTIVE_MAX, TEXT_BYTES_MAX, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, DIGEST_BYTES, Buffer, Digest

SWARM_BYTES = 16
SCHEMA_BYTES = 16
RUN_BYTES = 8  # The id of a run.
RUN_NAME_BYTES_MAX = 128
FINISHED_RUNS_MAX = 64  # In a notice. No member is that many runs behind another.
INDEX_MAX = (1 << 32) - 1  # The highest chunk index.
PROOF_HASHES_MAX = 32
HOPS_MAX = 16
OFFER_BYTES_MAX = 512  # The shortest encoding takes at most 105.
RECORD_BYTES_MAX = 9 * 1024  # Fits a ban that lists a full roster.
RECORDS_MAX = 24  # Per frame.
RECORD_AGE_S_MAX = 86_400
RECORD_TAG_BYTES = 8  # One item of a version vector: a record's key, then its version.
RECORD_VECTOR_BYTES_MAX = RECORD_TAG_BYTES * 1024

_CHUNK_HEADER = struct.Struct(">32sIB")  # Digest, index, and number of hashes in the proof.
CHUNK_FRAME_BYTES_MAX = 2 + _CHUNK_HEADER.size + PROOF_HASHES_MAX * DIGEST_BYTES + CHUNK_BYTES


# Declaring messages


class Message:
    """Base class of all messages. Declare subclasses with `@message(number)`."""

    __slots__ = ()
    TYPE: ClassVar[int]  # The second byte of each frame.
    DECODER: ClassVar[RecordDecoder[Any]]
    MAY_BE_LARGE: ClassVar[bool] = False  # If so, `unpack` limits the size, not `frame_bytes_max`.

    def pack(self) -> Iterable[Buffer]:
        """Return the part of the frame after version and type, in pieces."""
        return (pack(self),)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        """Invert `pack`. Invalid input raises `RemoteError`, and no other exception."""
        read: Self = cls.DECODER.unpack(data, limits)
        return read


MESSAGES: dict[int, type[Message]] = {}  # All messages that `decode` knows, by type number.


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def message[M: Message](number: int) -> Callable[[type[M]], type[M]]:
    """Make a class a frozen dataclass, and register it under a type number.

    Raises:
        TypeError: The number is taken, or a field has no cap.
    """

    def declare(cls: type[M]) -> type[M]:
        if number in MESSAGES or not 0 < number < 256:
            free = min(set(range(1, 257)) - MESSAGES.keys())
            raise TypeError(
                f"{cls.__name__} can't be message {number}: that is {MESSAGES.get(number)}; "
                f"{free} is free"
            )
        cls = dataclass(frozen=True, slots=True)(cls)
        cls.TYPE = number
        if "unpack" not in vars(cls):
            cls.DECODER = RecordDecoder(cls)
        MESSAGES[number] = cls
        return cls

    return declare


def truncate_text(text: str, size: int) -> str:
    """Return `text` cut to `size` bytes of UTF-8."""
    return text.encode()[:size].decode(errors="ignore")


CIRCUIT = "/p2p-circuit"  # An address that contains this leads through a relay.


def is_multiaddr(text: str) -> bool:
    """Return True if `text` has the characters of a multiaddr. It is not parsed."""
    return text.startswith("/") and text.isascii() and text.isprintable()


Address = Annotated[str, Cap(lambda limits: limits.address_bytes_max), is_multiaddr]
Addresses = Annotated[tuple[Address, ...], Cap(ADDRESSES_MAX), SHARED]
RunId = Annotated[bytes, Cap(RUN_BYTES)]
Signature = Annotated[bytes, exactly(SIGNATURE_BYTES)]


# Links and membership


class CloseReason(IntEnum):
    """Reason for closing a link, sent to the peer."""

    LEAVING = 0  # The sender is stopping.
    OTHER_SWARM = 1
    OTHER_SCHEMA = 2
    VIEW_FULL = 3  # The sender's active view is full.
    FAULT = 4  # The receiver violated the protocol.
    OTHER_VERSION = 5
    IDLE = 6  # Neither side keeps the other as an active peer.


@dataclass(frozen=True, slots=True)
class Contact:
    """Peer and its addresses (multiaddrs as text)."""

    peer: PeerId
    addresses: Addresses


CLASSES_BYTES_MAX = 4096  # 1,024 hashes (`encoding.classes`), which take a third of a frame.


@message(1)
class Hello(Message):
    """The first frame in each direction. It holds only digests, so strangers learn no names."""

    swarm: Annotated[bytes, exactly(SWARM_BYTES)]
    schema: Annotated[bytes, exactly(SCHEMA_BYTES)]
    addresses: Addresses
    classes: Annotated[bytes, Cap(CLASSES_BYTES_MAX)] = b""
    run: RunId = b""


class RunStage(IntEnum):
    """How far a member is on its way into a run."""

    CHOOSING = 0
    STARTING = 1  # It has chosen a run, and loads its model.
    TRAINING = 2  # It serves the run's initial weights.


class RunKind(IntEnum):
    """Whether the members of a run have plans. Its first member that trains decides that."""

    UNKNOWN = 0  # This member only evaluates, and has met nobody who trains.
    OPEN_ENDED = 1
    PLANNED = 2

    @staticmethod
    def of(*, plan: int, trains: bool) -> RunKind:
        """Return the kind that a member needs.

        Args:
            plan: Its number of steps, or 0 if it has none.
            trains: False if it only evaluates.

        Returns:
            `UNKNOWN` if it fits both kinds.
        """
        if plan:
            return RunKind.PLANNED
        return RunKind.OPEN_ENDED if trains else RunKind.UNKNOWN

    def excludes(self, other: RunKind) -> bool:
        """Compare two kinds.

        Args:
            other: That of a member or a run.

        Returns:
            True if both are known, and differ.
        """
        return {self, other} == {RunKind.OPEN_ENDED, RunKind.PLANNED}


@dataclass(frozen=True, slots=True)
class RollbackOrder:
    """The creator's order to leave some runs for a new one. See `membership.rollback`.

    Attributes:
        run: The id of the new run.
        replaces: The run that was rolled back, after those that it had replaced itself.
        weights: The SHA-256 of the file of the new run's initial weights.
    """

    run: RunId = b""
    replaces: Annotated[tuple[RunId, ...], Cap(FINISHED_RUNS_MAX)] = ()
    weights: Annotated[bytes, Cap(DIGEST_BYTES)] = b""
    signature: Annotated[bytes, Cap(SIGNATURE_BYTES)] = b""


NO_ROLLBACK = RollbackOrder()


@message(35)
class RunNotice(Message):
    """Which run the sender is in, or looks for. It is sent to members outside of that run.

    Attributes:
        run: The run's id. While choosing, that of the run that the sender would resume, if any.
        name: The run's name. Empty if the user gave none.
        member: The sender's own name, if it shares that.
        takes_any: True if the sender would join a run of any name.
        left: The latest runs that the sender will not enter again. They may go on without it.
        ended: Those of them that it has seen end for all members.
        rollback: The order with which the run began, if any.
        kind: That of the run. While choosing, the kind that the sender needs.
        is_shared: While choosing, True if the sender has met other members in `run`.
        starts_over: While choosing, True if the sender is at step 0, and can take its whole plan.
        abandoned: The earlier attempts that the sender has given up for `run`.
        trains: False if the sender only evaluates.
    """

    stage: RunStage = RunStage.TRAINING
    run: RunId = b""
    name: Annotated[str, Cap(RUN_NAME_BYTES_MAX)] = ""
    member: Annotated[str, Cap(RUN_NAME_BYTES_MAX)] = ""
    takes_any: bool = False
    left: Annotated[tuple[RunId, ...], Cap(FINISHED_RUNS_MAX)] = ()
    ended: Annotated[tuple[RunId, ...], Cap(FINISHED_RUNS_MAX)] = ()
    rollback: RollbackOrder = NO_ROLLBACK
    kind: RunKind = RunKind.UNKNOWN
    is_shared: bool = False
    starts_over: bool = False
    abandoned: Annotated[tuple[RunId, ...], Cap(FINISHED_RUNS_MAX)] = ()
    trains: bool = True


@message(2)
class Bye(Message):
    """Notice that the sender closes the link after this frame."""

    reason: CloseReason
    text: Annotated[str, Cap(TEXT_BYTES_MAX)]


TRAITS_MAX = 256
TRAIT_BYTES_MAX = 160
TraitText = Annotated[str, Cap(TRAIT_BYTES_MAX), str.isprintable]


@dataclass(frozen=True, slots=True)
class Trait:
    """A fact about a model's layer that no tensor holds. See `encoding.traits`."""

    layer: TraitText
    name: TraitText
    value: TraitText


@message(34)
class ModelTraits(Message):
    """What the sender's model computes. It is sent once per link, and only to members."""

    traits: Annotated[tuple[Trait, ...], Cap(TRAITS_MAX)]


@message(3)
class ForwardJoin(Message):
    """Introduction of a newcomer on its random walk (HyParView)."""

    newcomer: Annotated[Contact, SHARED]
    hops: Annotated[int, Cap(HOPS_MAX)]


@message(4)
class Neighbor(Message):
    """Requests a slot in the receiver's active view.

    Attributes:
        urgent: The sender needs peers, and must not be declined.
        newcomer: The receiver should introduce the sender to others (HyParView's JOIN).
    """

    urgent: bool
    newcomer: bool


@message(5)
class NeighborReply(Message):
    """Answer to `Neighbor` (HyParView).

    `accepted`: the receiver is now in the sender's active view.
    """

    accepted: bool


def _shuffle_contacts_max(limits: Limits) -> int:
    return 1 + SHUFFLE_ACTIVE_MAX + limits.shuffle_passive_max


@message(6)
class Shuffle(Message):
    """Exchange of contacts: the sender, and some of each of its views.

    `reply` ends the exchange.
    """

    contacts: Annotated[
        tuple[Annotated[Contact, SHARED], ...],
        Cap(_shuffle_contacts_max),
    ]
    reply: bool


@message(7)
class Ping(Message):
    """Request for a `Pong` with the same token."""

    token: int


@message(8)
class Pong(Message):
    """Answer to a `Ping`, with its token."""

    token: int


# Models


@dataclass(frozen=True, slots=True)
class Offer:
    """Announces a model: the blob `digest`, trained for `age` steps by an author with `samples`."""

    author: PeerId
    sequence: int
    age: int
    samples: int
    digest: Digest
    size: int


OfferBody = Annotated[bytes, Cap(OFFER_BYTES_MAX)]


class _OfferFrame(NamedTuple):
    body: OfferBody
    signature: Signature
    pull: bool


class _ForwardedFrame(NamedTuple):
    body: OfferBody
    signature: Signature
    age_s: int


_OFFER = RecordDecoder(Offer)
_OFFER_FRAME = RecordDecoder(_OfferFrame)
_FORWARDED_FRAME = RecordDecoder(_ForwardedFrame)


@message(9)
class SignedOffer(Message):
    """An offer and the exact bytes that were signed. `pull` requests the receiver's next offer."""

    offer: Offer
    body: bytes
    signature: bytes
    pull: bool

    def pack(self) -> Iterable[Buffer]:
        return (pack(_OfferFrame(self.body, self.signature, self.pull)),)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        return cls.parse(*_OFFER_FRAME.unpack(data, limits), limits)

    @classmethod
    def parse(cls, body: bytes, signature: bytes, pull: bool, limits: Limits) -> Self:
        """Decode an offer from the bytes that its author signed.

        Raises RemoteError if malformed; doesn't check the signature.
        """
        return cls(_OFFER.unpack(body, limits), body, signature, pull)


@message(25)
class ForwardedOffer(Message):
    """Another author's offer, relayed along a MoDeST round. Other modes ignore it.

    Attributes:
        age_s: Whole seconds since the model left its author, as reported by the relaying peers.
    """

    signed: SignedOffer
    age_s: int

    def pack(self) -> Iterable[Buffer]:
        return (pack(_ForwardedFrame(self.signed.body, self.signed.signature, self.age_s)),)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        body, signature, age_s = _FORWARDED_FRAME.unpack(data, limits)
        return cls(SignedOffer.parse(body, signature, False, limits), age_s)


@message(29)
class IdentityInUse(Message):
    """A second process tried to connect to the sender with the receiver's identity."""


# Blobs


@message(10)
class Want(Message):
    """Request for chunks `first` … `first + count - 1` of `digest`."""

    digest: Digest
    first: Annotated[int, Cap(INDEX_MAX)]
    count: Annotated[int, Cap(INDEX_MAX)]


@message(11)
class Gone(Message):
    """Notice that the sender doesn't have, or no longer serves, `digest`."""

    digest: Digest


@message(15)
class Have(Message):
    """The sender has fetched all of `digest`, and serves it until it has merged it."""

    digest: Digest


@message(12)
class Chunk(Message):
    """Chunk `index` of blob `digest` with its Merkle proof.

    `data` is a view into the received frame: it isn't copied.
    """

    MAY_BE_LARGE = True

    digest: Digest
    index: int
    proof: bytes
    data: Buffer

    def pack(self) -> Iterable[Buffer]:
        return (
            _CHUNK_HEADER.pack(self.digest, self.index, len(self.proof) // DIGEST_BYTES),
            self.proof,
            self.data,
        )

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        if len(data) < _CHUNK_HEADER.size:
            raise malformed("chunk shorter than its header")
        digest, index, hashes = _CHUNK_HEADER.unpack_from(data)
        if hashes > PROOF_HASHES_MAX:
            raise malformed("chunk with an overlong proof")
        start = _CHUNK_HEADER.size + hashes * DIGEST_BYTES
        if not start <= len(data) <= start + CHUNK_BYTES:
            raise malformed("chunk of an impossible size")
        return cls(Digest(digest), index, bytes(data[_CHUNK_HEADER.size : start]), data[start:])


# Signed records


class RecordKind(IntEnum):
    """Kind of a signed record."""

    PRESENCE = 0  # A member's name and latest metric.
    ADMISSION = 1
    BAN = 2
    STATISTICS = 5  # A part of the statistics that a member has published.
    PROGRESS = 6  # How far a member is in its run.
    RUNNING_STATISTICS = 7  # A part of the means and variances of a member's normalization layers.
    SETUP = 8  # A member's optimizer, learning rate, input scale and class names.
    LABELS = 9  # How a member's classes look to the model.


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """Record with its signature.

    `age_s`: whole seconds since it was made, as reported by the peers that forwarded it.
    """

    body: Annotated[bytes, Cap(RECORD_BYTES_MAX)] = field(repr=False)
    signature: Signature = field(repr=False)
    age_s: Annotated[int, Cap(RECORD_AGE_S_MAX)] = 0


@message(13)
class Records(Message):
    """Records that the receiver lacks, and the concatenated keys of those that the sender wants."""

    kind: RecordKind
    records: Annotated[tuple[SignedRecord, ...], Cap(RECORDS_MAX)]
    wanted: Annotated[bytes, Cap(RECORD_VECTOR_BYTES_MAX)]


@message(14)
class RecordVersionVector(Message):
    """The keys and versions of the sender's records. The receiver answers with `Records`."""

    kind: RecordKind
    versions: Annotated[bytes, Cap(RECORD_VECTOR_BYTES_MAX)]
