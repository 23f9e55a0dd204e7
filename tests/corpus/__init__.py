"""Malformed frames, built in code so that the purpose of each frame is visible.

Every decoder must reject the `malformed` frames. The `hostile` frames may or may not decode.
`mutations` are generated from a seed.
"""

import random
import struct
from collections.abc import Iterator
from typing import Any

import msgpack

import p2pnode.protocols.modes  # noqa: F401  every mode declares its messages
from p2pnode.protocols.replication.messages import BatchRequest, SignedBatches, VersionVector
from p2pnode.protocols.sparse.code import PAYLOAD_BYTES_MAX
from p2pnode.protocols.wire.codec import VERSION, encode
from p2pnode.protocols.wire.fields import UINT_MAX, pack
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import (
    HOPS_MAX,
    INDEX_MAX,
    MESSAGES,
    RECORD_BYTES_MAX,
    RECORD_VECTOR_BYTES_MAX,
    RECORDS_MAX,
    Bye,
    Chunk,
    CloseReason,
    ForwardedOffer,
    ForwardJoin,
    Hello,
    Message,
    Offer,
    Ping,
    RecordKind,
    Records,
    RecordVersionVector,
    Shuffle,
    Signature,
    SignedOffer,
    Want,
)
from tests.corpus.fields import example, fits, hints_of
from tests.golden import frames

KEY = bytes(32)
SWARM = bytes(16)
CONTACT = [KEY, ["/ip4/1.2.3.4/tcp/1"]]
RECORD = [b"body", bytes(SIGNATURE_BYTES), 7]
WANT = [bytes(20), 0, 0]
BODY = msgpack.packb([KEY, 1, 2, 3, KEY, 4])
# as in p2pnode.protocols.replication.messages
RUN = struct.Struct(">40sHIHHB")
# In the golden frame of three batches. Truncating at a batch boundary gives a valid message.
_RUN_ENDS = (3 + 115 + 1, 3 + 2 * 115 + 1 + 2 + 32)

# For each message that is encoded as an array: valid values and the fields' annotations.
Fields = tuple[list[Any], list[Any]]


def fields_of(kind: type[Message]) -> Fields:
    """Return valid fields for a message that has no custom encoding."""
    return msgpack.unpackb(pack(example(kind))), hints_of(kind)


GOOD: dict[type[Message], Fields] = {
    SignedOffer: ([BODY, bytes(SIGNATURE_BYTES), True], [Signature, Signature, bool]),
    ForwardedOffer: ([BODY, bytes(SIGNATURE_BYTES), 7], [Signature, Signature, int]),
} | {
    MESSAGES[number]: fields_of(MESSAGES[number])
    for number in sorted(MESSAGES)
    if "unpack" not in vars(MESSAGES[number])
}

# Values that fit few fields, or none.
STRANGE: list[Any] = [
    None,
    True,
    -1,
    -(1 << 63),
    UINT_MAX + 1,
    (1 << 64) - 1,
    0.0,
    1.5,
    float("nan"),
    float("inf"),
    "a",
    "",
    "x" * 300,
    "\x00",
    b"",
    b"\x01",
    bytes(31),
    bytes(33),
    bytes(513),
    [1],
    [None],
    {},
    {1: 2},
    [[[[[]]]]],
    msgpack.ExtType(1, b"x"),
    msgpack.Timestamp(1, 1),
    msgpack.ExtType(127, bytes(16)),
    0,
    [],
]


def frame(kind: int, payload: bytes, version: int = VERSION) -> bytes:
    """Build a frame from arbitrary bytes."""
    return bytes((version, kind)) + payload


def packed(kind: type[Message], fields: Any) -> bytes:
    """Build a control frame from an arbitrary value."""
    return frame(kind.TYPE, msgpack.packb(fields))


def strange_fields(
    kind: type[Message], fields: list[Any], hints: list[Any]
) -> Iterator[tuple[str, bytes]]:
    """Yield frames with one invalid field each, with a wrong array length, or without an array."""
    for at, hint in enumerate(hints):
        for number, value in enumerate(STRANGE):
            if not fits(hint, value):
                yield (
                    f"{kind.__name__} field {at} strange {number}",
                    packed(kind, [*fields[:at], value, *fields[at + 1 :]]),
                )
    yield f"{kind.__name__} with one field more", packed(kind, [*fields, 0])
    if fields:
        yield f"{kind.__name__} with one field less", packed(kind, fields[:-1])
    yield f"{kind.__name__} that is a map", packed(kind, dict(enumerate(fields)))
    yield f"{kind.__name__} with trailing byte", packed(kind, fields) + b"\x00"
    yield f"{kind.__name__} twice", packed(kind, fields) + msgpack.packb(fields)


def _field_by_field() -> Iterator[tuple[str, bytes]]:
    for kind, (fields, hints) in GOOD.items():
        yield from strange_fields(kind, fields, hints)


def _headers() -> Iterator[tuple[str, bytes]]:
    payload = msgpack.packb([7])
    yield from (("empty", b""), ("version alone", bytes((VERSION,))))
    for version in (0, VERSION - 1, VERSION + 1, 127, 128, 255):
        yield f"version {version}", frame(Ping.TYPE, payload, version)
    for kind in sorted({*range(256)} - MESSAGES.keys()):
        yield f"type {kind}", frame(kind, payload)


def _truncated() -> Iterator[tuple[str, bytes]]:
    plain = (
        "hello",
        "goodbye of 3",
        "shuffle empty",
        "offer 65536",
        "want 65536",
        "gone",
        "ping 65536",
        "introduction",
    )
    for name in (*plain, "ban", "record marks"):
        whole = encode(frames()[name])
        for length in range(2, min(len(whole), 400)):
            yield f"{name} truncated to {length}", whole[:length]
    chunk = encode(frames()["chunk with proof"])
    for length in range(2, len(chunk) - len(b"data")):
        yield f"chunk truncated to {length}", chunk[:length]


def _lies() -> Iterator[tuple[str, bytes]]:
    heads = {
        "array16": b"\xdc\xff\xff",
        "array32": b"\xdd\xff\xff\xff\xff",
        "array of 33": b"\xdc\x00\x21",
        "map16": b"\xde\xff\xff",
        "map32": b"\xdf\xff\xff\xff\xff",
        "bin8": b"\xc4\xff",
        "bin16": b"\xc5\xff\xff",
        "bin32": b"\xc6\xff\xff\xff\xff",
        "str8": b"\xd9\xff",
        "str16": b"\xda\xff\xff",
        "str32": b"\xdb\xff\xff\xff\xff",
        "ext8": b"\xc7\xff\x01",
        "ext32": b"\xc9\xff\xff\xff\xff\x01",
        "never used": b"\xc1",
        "timestamp": b"\xd6\xff\x00\x00\x00\x01",
        "map of equal keys": b"\x82\x01\x02\x01\x03",
        "empty map": b"\x80",
    }
    for kind in GOOD:
        for name, head in heads.items():
            yield f"{kind.__name__} {name} alone", frame(kind.TYPE, head)
            yield (
                f"{kind.__name__} {name} in a field",
                frame(kind.TYPE, b"\x93" + head + b"\xc0\xc0"),
            )
    for depth in (10, 100, 1_000, 1_023, 1_024, 1_025, 5_000, 16_000, 100_000):
        for name, opener in (
            ("array", b"\x91"),
            ("wide array", b"\xdc\x00\x10"),
            ("map", b"\x81\x01"),
            ("arrays of 15", b"\x9f"),
        ):
            yield f"{depth} nested: {name}", frame(Ping.TYPE, opener * depth + b"\xc0")
            yield (
                f"{depth} nested in a shuffle: {name}",
                frame(Shuffle.TYPE, b"\x92" + opener * depth + b"\xc0\xc2"),
            )


def _values() -> Iterator[tuple[str, bytes]]:
    good = CONTACT[1][0]
    texts = [
        "",
        "ip4",
        "/ä",
        "/\n",
        "/\x00",
        "/\x7f",
        "/" + "a" * LAPTOP.address_bytes_max,
        "/\U0001f600",
        "/\u202e",
    ]
    lists: list[Any] = [[text] for text in texts]
    lists += [[good] * 5, [good.encode()], [None], [[good]], [1], [good, good, good, ""]]
    for number, addresses in enumerate(lists):
        yield f"hello with addresses {number}", packed(Hello, [SWARM, SWARM, addresses])
        yield f"shuffle with addresses {number}", packed(Shuffle, [[[KEY, addresses]], False])
        yield f"introduction with addresses {number}", packed(ForwardJoin, [[KEY, addresses], 1])
    contacts: list[Any] = [
        [],
        [KEY],
        [KEY, [], 1],
        [bytes(31), []],
        [bytes(33), []],
        ["x" * 32, []],
        [KEY, "/"],
        {},
        None,
    ]
    for number, contact in enumerate(contacts):
        yield f"shuffle with contact {number}", packed(Shuffle, [[contact], False])
    yield "shuffle of nine", packed(Shuffle, [[CONTACT] * 9, False])
    for hops in (HOPS_MAX + 1, 255, -1):
        yield f"{hops} hops", packed(ForwardJoin, [CONTACT, hops])
    for reason in (max(CloseReason) + 1, 255, -1):
        yield f"goodbye {reason}", packed(Bye, [reason, ""])
    for text in ("\n", "\x1b[2J", "a\x00", "é" * 101, "\u202e", "x" * 201):
        yield f"goodbye of {text!r}", packed(Bye, [0, text])
    for raw in (b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"\xf4\x90\x80\x80", b"\xe2\x82"):
        yield (
            f"goodbye of bytes {raw.hex()}",
            frame(Bye.TYPE, b"\x92\x00" + bytes((0xA0 | len(raw),)) + raw),
        )
    for first, count in ((INDEX_MAX + 1, 1), (0, INDEX_MAX + 1), (-1, 1), (0, -1)):
        yield f"want {first} {count}", packed(Want, [KEY, first, count])
    yield (
        "frame of the most bytes and one",
        packed(Ping, [0]).ljust(LAPTOP.frame_bytes_max + 1, b"\x00"),
    )
    yield "megabyte", frame(Hello.TYPE, bytes(1 << 20))


def _offers() -> Iterator[tuple[str, bytes]]:
    fields = [KEY, 1, 2, 3, KEY, 4]
    bodies = [
        b"",
        b"\xc1",
        b"\x90",
        BODY + b"\x00",
        BODY[:-1],
        msgpack.packb(dict(enumerate(fields))),
        msgpack.packb(1),
        msgpack.packb(fields[:-1]),
        msgpack.packb([*fields, 5]),
        b"\x91" * 500,
    ]
    for at, hint in enumerate(hints_of(Offer)):
        bodies += [
            msgpack.packb([*fields[:at], value, *fields[at + 1 :]])
            for value in STRANGE
            if not fits(hint, value)
        ]
    for number, body in enumerate(bodies):
        yield f"offer of body {number}", packed(SignedOffer, [body, bytes(SIGNATURE_BYTES), False])
    for size in (0, 1, 63, 65, 512):
        yield f"signature of {size}", packed(SignedOffer, [BODY, bytes(size), False])


def _chunks() -> Iterator[tuple[str, bytes]]:
    for hashes in (1, 2, 31, 32, 33, 64, 128, 255):
        yield (
            f"chunk without its {hashes} hashes",
            frame(Chunk.TYPE, bytes(36) + bytes((hashes,)) + bytes(16)),
        )
    yield "chunk too big", frame(Chunk.TYPE, bytes(37 + CHUNK_BYTES + 1))
    yield (
        "chunk too big for its proof",
        frame(Chunk.TYPE, bytes(36) + b"\x01" + bytes(32 + CHUNK_BYTES + 1)),
    )
    yield "chunk of a megabyte", frame(Chunk.TYPE, bytes(1 << 20))


def _records() -> Iterator[tuple[str, bytes]]:
    wrong: list[Any] = [
        [RECORD] * (RECORDS_MAX + 1),
        [*RECORD],
        [[*RECORD, 0]],
        [RECORD[:-1]],
        [RECORD, None],
        {},
        [{}],
    ]
    for at, sizes in enumerate(((RECORD_BYTES_MAX + 1,), (0, 63, 65))):
        wrong += [[[*RECORD[:at], bytes(size), *RECORD[at + 1 :]]] for size in sizes]
    for at in range(len(RECORD)):
        wrong += [
            [[*RECORD[:at], value, *RECORD[at + 1 :]]]
            for value in (None, -1, 86_401, "text", [], {})
        ]
    for number, records in enumerate(wrong):
        yield f"records {number}", packed(Records, [0, records, b""])
    for kind in (max(RecordKind) + 1, 255, -1):
        yield f"records of kind {kind}", packed(Records, [kind, [RECORD], b""])
        yield f"marks of kind {kind}", packed(RecordVersionVector, [kind, b""])
    yield "too many marks", packed(RecordVersionVector, [1, bytes(RECORD_VECTOR_BYTES_MAX + 1)])
    yield "too much wanted", packed(Records, [1, [], bytes(RECORD_VECTOR_BYTES_MAX + 1)])


def _scalars() -> Iterator[tuple[str, bytes]]:
    whole_after = {
        "vector": (3, 48),
        "vector, last part": (3 + 30, 48),
    }  # Truncating at an item boundary gives a valid message.
    for name in (
        "standing",
        "vector",
        "ask 255",
        "runs",
        "prune",
        "vector, last part",
        "checkpoint ask",
        "checkpoint offer",
    ):
        whole = encode(frames()[name])
        start, item = whole_after.get(name, (len(whole), 1))
        for length in range(2, len(whole)):
            means_something = length >= start and (length - start) % item == 0
            if not means_something and (name != "runs" or length not in _RUN_ENDS):
                yield f"{name} truncated to {length}", whole[:length]
        yield f"{name} with trailing byte", whole + b"\x00"
    for kind, flags in (
        (VersionVector, 5),
        (VersionVector, 7),
        (SignedBatches, 4),
        (VersionVector, 255),
    ):
        yield f"{kind.__name__} with flags {flags}", frame(kind.TYPE, bytes((flags,)))
    for part in (0, 1):
        yield f"no runs as part {part}", frame(SignedBatches.TYPE, bytes((part,)))
    yield "vector of 251", frame(VersionVector.TYPE, bytes(1 + 251 * 48))
    yield (
        "vector with a base above its count",
        frame(VersionVector.TYPE, bytes(26) + b"\x01" + bytes(22)),
    )
    yield "question for 65 authors", packed(BatchRequest, [[WANT] * 65])
    yield from _wrong_runs()
    for flags in (8, 9, 13):
        yield (
            f"vector with totals and flags {flags}",
            frame(VersionVector.TYPE, bytes((flags,)) + bytes(28)),
        )
    yield "vector with a repeated row", frame(VersionVector.TYPE, bytes(1 + 2 * 48))


def _wrong_runs() -> Iterator[tuple[str, bytes]]:
    wrong = {
        "of no entries": (0, 0, 0, 1, 0),
        "of 1025 entries": (0, 0, 1025, 1, 0),
        "at the end": (0xFFFF, 0xFFFFFFFF, 1, 1, 0),
        "without a payload": (0, 0, 1, 0, 0),
        "of more than any entry has": (0, 0, 1, PAYLOAD_BYTES_MAX + 1, 0),
        "past its frame": (0, 0, 1024, 4096, 0),
        "with a path of 21 hashes": (0, 0, 1, 1, 21),
        "with a path past its frame": (0, 0, 1, 1, 20),
    }
    for name, fields in wrong.items():
        size, hashes = fields[-2:]
        rest = bytes(64 + (5 if "past its frame" in name else size + 32 * hashes))
        yield f"run {name}", frame(SignedBatches.TYPE, b"\x00" + RUN.pack(KEY, *fields) + rest)


def malformed() -> dict[str, bytes]:
    """Return named frames that every decoder must reject."""
    parts = (
        _headers(),
        _truncated(),
        _field_by_field(),
        _lies(),
        _values(),
        _offers(),
        _chunks(),
        _records(),
        _scalars(),
    )
    return {name: data for part in parts for name, data in part}


def heaviest() -> dict[str, bytes]:
    """Return frames that maximize the decoder's memory use."""
    room = LAPTOP.frame_bytes_max - 8
    found = {}
    for wide, slots in (
        (b"\xdc\x00\x20", 32),
        (b"\xdc\x00\x10", 16),
        (b"\x9f", 15),
        (b"\x98", 8),
        (b"\x96", 6),
    ):
        chain = b"\x91" * 1022 + b"\xc0"
        opened = wide * 1022
        body = wide + chain * min(slots - 1, max(0, (room - len(opened)) // len(chain))) + opened
        found[f"chains, then open arrays of {slots}"] = frame(Shuffle.TYPE, body)
        for name, leaf in (
            ("empty maps", b"\x80"),
            ("empty arrays", b"\x90"),
            ("texts", b"\xa2ab"),
            ("numbers", b"\xcd\xff\xff"),
        ):
            inner = wide + leaf * (slots - 1)
            body = inner * 1000
            found[f"{name} in arrays of {slots}"] = frame(Shuffle.TYPE, body[:room])
    chains = b"\x98" + (b"\x91" * 1000 + b"\xc0") * 8
    found["chains in two levels"] = frame(Shuffle.TYPE, (b"\x92" + chains + chains)[:room])
    for size in (LAPTOP.frame_bytes_max, 64 << 10, 256 << 10, 1 << 20):
        for name, opener in (
            ("arrays", b"\x91"),
            ("wide arrays", b"\xdd\x00\x00\x00\x20"),
            ("lying arrays", b"\xdd\xff\xff\xff\xff"),
        ):
            for kind in (Shuffle, Chunk):
                found[f"{size} of {name} as {kind.__name__}"] = frame(
                    kind.TYPE, (opener * size)[: size - 2]
                )
    found["vector of the most rows"] = frame(VersionVector.TYPE, bytes(1 + 250 * 48))
    found["runs of one entry"] = frame(
        SignedBatches.TYPE, b"\x00" + (RUN.pack(KEY, 0, 0, 1, 1, 0) + bytes(65)) * 114
    )
    found["question for the most authors"] = packed(BatchRequest, [[WANT] * 64])
    nested = b"\xdc\x00\x40" * 860 + (b"\x91" * 160 + b"\xc0") * 63
    found["chains in arrays of 64"] = frame(BatchRequest.TYPE, nested[:room])
    return found


def hostile() -> dict[str, bytes]:
    """Return frames with a flipped bit, swapped signatures, or non-minimal number encodings."""
    found: dict[str, bytes] = {}
    good = {name: encode(message) for name, message in frames().items()}
    plain = (
        "hello",
        "shuffle empty",
        "offer 1",
        "want 1",
        "reply yes",
        "chunk with proof",
        "goodbye 3",
    )
    scalars = (
        "standing",
        "vector",
        "ask 255",
        "runs",
        "prune",
        "vector, last part",
        "checkpoint ask",
        "checkpoint offer",
    )
    for name in (*plain, "ban", "record marks", *scalars):
        for bit in range(8 * len(good[name])):
            flipped = bytearray(good[name])
            flipped[bit // 8] ^= 1 << bit % 8
            found[f"{name} bit {bit}"] = bytes(flipped)
    offer_frame = good["offer 1"]
    other = good["offer 127"]
    cut = len(offer_frame) - SIGNATURE_BYTES - 1
    found["swapped signatures"] = offer_frame[:cut] + other[cut:]
    found["ping the long way"] = frame(Ping.TYPE, b"\x91\xcf" + bytes(7) + b"\x07")
    found["array the long way"] = frame(Ping.TYPE, b"\xdd\x00\x00\x00\x01\x07")
    return found


def mutations(count: int, seed: int) -> Iterator[bytes]:
    """Generate `count` frames by truncation, splicing, bit flips and insertion, or as noise."""
    draw = random.Random(seed)
    good = [encode(message) for name, message in frames().items() if "largest" not in name]
    bad = [data for data in malformed().values() if len(data) < 2000]
    for _ in range(count):
        data = bytearray(draw.choice(good if draw.random() < 0.8 else bad))
        for _ in range(draw.choice((1, 1, 2, 5))):
            at = draw.randrange(len(data) + 1)
            match draw.randrange(6):
                case 0 if data:
                    data[at % len(data)] ^= 1 << draw.randrange(8)
                case 1 if data:
                    data[at % len(data)] = draw.choice(
                        (
                            0,
                            1,
                            0x7F,
                            0x80,
                            0x90,
                            0xC0,
                            0xC1,
                            0xC4,
                            0xCB,
                            0xCF,
                            0xDC,
                            0xDD,
                            0xDF,
                            0xFF,
                        )
                    )
                case 2:
                    data[at:at] = draw.randbytes(draw.randrange(1, 9))
                case 3:
                    del data[at : at + draw.randrange(1, 9)]
                case 4:
                    other = draw.choice(good)
                    data[at:] = other[draw.randrange(len(other)) :]
                case _:
                    data[2:] = draw.randbytes(draw.randrange(64))
        yield bytes(data)
