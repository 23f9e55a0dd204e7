"""Messages between nodes: the way to declare one, and those that every node knows.

A message is declared once: a record (`frozen`) with the number of its type and, field by field,
type and cap. From that follow its bytes, the check of input, and the tests with malformed frames:

    @message(27)
    class Vote(Message):
        round: int                                                  # 0 to 2^53 - 1; Annotated[int, Cap(16)]: 0 to 16
        voters: Annotated[tuple[PeerId, ...], Cap(32)]

A learning mode declares its messages in its own package, as `p2pnode.protocols.ledger.messages`
does. A message for which msgpack costs too much has a `pack` and an `unpack` of its own. Numbers
are never reused.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, Any, ClassVar, NamedTuple, Self, TypeVar, dataclass_transform

from p2pnode.protocols.wire.fields import SHARED, Cap, RecordDecoder, exactly, malformed, pack
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, DIGEST_BYTES, Buffer, Digest

SWARM_BYTES = 16  # of a swarm's digest
SCHEMA_BYTES = 16
INDEX_MAX = (1 << 32) - 1  # of a chunk
PROOF_HASHES_MAX = 32
HOPS_MAX = 16
OFFER_BYTES_MAX = 512  # bytes that an author signs: 105 at most, written the short way
RECORD_BYTES_MAX = 9 * 1024  # a ban of a member that had admitted a thousand others
RECORDS_MAX = 24  # in one frame
RECORD_TAG_BYTES = 8  # of a record: the beginning of its key, and its number
RECORD_VECTOR_BYTES_MAX = RECORD_TAG_BYTES * 1024

_CHUNK_HEADER = struct.Struct(">32sIB")  # digest, index, hashes in the proof
CHUNK_FRAME_BYTES_MAX = 2 + _CHUNK_HEADER.size + PROOF_HASHES_MAX * DIGEST_BYTES + CHUNK_BYTES


# Declaring


class Message:
    """Base of all messages, each a record declared by `@message(number)`."""

    __slots__ = ()
    TYPE: ClassVar[int]  # the second byte of its frames
    DECODER: ClassVar[RecordDecoder[Any]]

    def pack(self) -> Iterable[Buffer]:
        """Return the part of the frame after version and type, in pieces."""
        return (pack(self),)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        """Return the message that `pack` made `data` from.

        Raises RemoteError, and nothing else, whatever the bytes.
        """
        read: Self = cls.DECODER.unpack(data, limits)
        return read


M = TypeVar("M", bound=Message)
MESSAGES: dict[int, type[Message]] = {}  # All messages that `decode` knows, by type number.
RETIRED_NUMBERS = frozenset({26})


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def message(number: int) -> Callable[[type[M]], type[M]]:
    """Make a class a record, and the message of this type.

    Raises TypeError when the number is taken, or a field has no cap.
    """

    def declare(cls: type[M]) -> type[M]:
        if number in MESSAGES or number in RETIRED_NUMBERS or not 0 < number < 256:
            free = min(set(range(1, 257)) - MESSAGES.keys() - RETIRED_NUMBERS)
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


def is_multiaddr(text: str) -> bool:
    """Return True if peers take `text` for a multiaddr, as far as its characters go."""
    return text.startswith("/") and text.isascii() and text.isprintable()


Address = Annotated[str, Cap(lambda limits: limits.address_bytes_max), is_multiaddr]
Addresses = Annotated[tuple[Address, ...], Cap(lambda limits: limits.addresses_max), SHARED]
Signature = Annotated[bytes, exactly(SIGNATURE_BYTES)]


# Links and membership


class CloseReason(IntEnum):
    """Reason for closing a link, sent to the peer."""

    LEAVING = 0  # this node stops
    OTHER_SWARM = 1
    OTHER_SCHEMA = 2
    VIEW_FULL = 3  # no room in the active view; try others
    FAULT = 4  # the peer broke the protocol
    OTHER_VERSION = 5
    IDLE = 6  # neither side keeps the other as an active peer


@dataclass(frozen=True, slots=True)
class Contact:
    """Peer and its addresses (multiaddrs as text)."""

    peer: PeerId
    addresses: Addresses


CLASSES_BYTES_MAX = 4096  # in a hello: 1,024 hashes (`encoding.classes`), a third of a frame


@message(1)
class Hello(Message):
    """First frame on a link, both ways.

    Digests only: a stranger learns no names. `classes`: as of `class_hashes`.
    """

    swarm: Annotated[bytes, exactly(SWARM_BYTES)]
    schema: Annotated[bytes, exactly(SCHEMA_BYTES)]
    addresses: Addresses
    classes: Annotated[bytes, Cap(CLASSES_BYTES_MAX)] = b""


@message(2)
class Bye(Message):
    """Notice that the sender closes the link after this frame."""

    reason: CloseReason
    text: Annotated[str, Cap(lambda limits: limits.text_bytes_max)]


@message(3)
class ForwardJoin(Message):
    """Introduction of a newcomer on its random walk (HyParView)."""

    newcomer: Annotated[Contact, SHARED]
    hops: Annotated[int, Cap(HOPS_MAX)]


@message(4)
class Neighbor(Message):
    """Request for a place in the receiver's active view (HyParView).

    `urgent`: the sender has no other peer, and may not be refused. `newcomer`: the receiver should
    introduce it (JOIN).
    """

    urgent: bool
    newcomer: bool


@message(5)
class NeighborReply(Message):
    """Answer to `Neighbor` (HyParView).

    `accepted`: the receiver is now in the sender's active view.
    """

    accepted: bool


@message(6)
class Shuffle(Message):
    """Exchange of contacts: the sender, and some of each of its views.

    `reply` ends the exchange.
    """

    contacts: Annotated[
        tuple[Annotated[Contact, SHARED], ...],
        Cap(lambda limits: 1 + limits.shuffle_active_max + limits.shuffle_passive_max),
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
    """Offer of a model by `author`: `age` local updates seen, `samples` training samples, blob
    `digest` of `size` bytes.
    """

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
    """Offer with its signature: the packed body, and a flag by which the sender requests our next
    offer (`pull`).
    """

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
    """Notice that another process asked the sender for a link with the receiver's identity, while
    the receiver had one.
    """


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
    """Notice that the sender has fetched all of `digest` too, and serves it until it has merged
    it.
    """

    digest: Digest


@message(12)
class Chunk(Message):
    """Chunk `index` of blob `digest` with its Merkle proof.

    `data` is a view into the received frame: it isn't copied.
    """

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

    PRESENCE = 0  # state of its author
    ADMISSION = 1  # its author has admitted a member to the swarm
    BAN = 2  # its author has banned a member
    RENEWAL = 3  # its author has created the swarm again
    PRIVACY_BUDGET = 4  # privacy that its author has spent


@dataclass(frozen=True, slots=True)
class SignedRecord:
    """Record with its signature.

    `age_s`: whole seconds since it was made, as reported by the peers that forwarded it.
    """

    body: Annotated[bytes, Cap(RECORD_BYTES_MAX)] = field(repr=False)
    signature: Signature = field(repr=False)
    age_s: Annotated[int, Cap(86_400)] = 0


@message(13)
class Records(Message):
    """Records that the receiver lacks, and the keys of records that the sender wants
    (`membership.record_exchange`).
    """

    kind: RecordKind
    records: Annotated[tuple[SignedRecord, ...], Cap(RECORDS_MAX)]
    wanted: Annotated[bytes, Cap(RECORD_VECTOR_BYTES_MAX)]


@message(14)
class RecordVersionVector(Message):
    """Marks of the sender's records, with their numbers.

    The receiver answers with newer records, and requests those it lacks.
    """

    kind: RecordKind
    versions: Annotated[bytes, Cap(RECORD_VECTOR_BYTES_MAX)]
