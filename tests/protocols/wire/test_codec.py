"""The codec: golden frames, malformed frames, the cost of decoding, and round trips."""

import subprocess
import sys
import time
import tracemalloc
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.replication import messages as ledger
from p2pnode.protocols.replication.messages import COUNT_MAX
from p2pnode.protocols.rounds.planned.gradients import GradientPart
from p2pnode.protocols.wire import messages as m
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.signatures import check_offer, check_record, sign_offer
from tests import corpus, golden
from tests.corpus.generated import GENERATED, GENERATED_SEED
from tests.project.house_rules import ROOT
from tests.support.cpu import slowdown
from tests.support.errors import raises_violation
from tests.support.messages import values


def lines() -> dict[str, bytes]:
    parts = (line.split("\t") for line in golden.FILE.read_text("utf-8").splitlines())
    return {name: bytes.fromhex(text) for name, text in parts}


def outcome(data: bytes) -> m.Message | RemoteError:
    """Return the result of decoding a frame. An unexpected exception fails the test."""
    try:
        return decode(data, LAPTOP)
    except RemoteError as error:
        return error


# --- golden ---------------------------------------------------------------------------------------


def golden_messages(kind: type[m.Message]) -> list[m.Message]:
    return [message for message in map(outcome, lines().values()) if isinstance(message, kind)]


def test_golden_frames_encode_and_decode() -> None:
    written = lines()
    made = golden.frames()
    assert len(written) >= 60
    assert list(written) == list(made), "python -m tools.golden writes new ones"
    assert {data[1] for data in written.values()} == set(m.MESSAGES)
    assert [name for name in made if encode(made[name]) != written[name]] == []
    assert [name for name in made if decode(written[name], LAPTOP) != made[name]] == []


def test_golden_offers_are_signed() -> None:
    offers = golden_messages(m.SignedOffer)
    brought = golden_messages(m.ForwardedOffer)
    assert (len(offers), len(brought)) == (len(golden.UINTS), 2)
    offers += [contribution.signed for contribution in brought]
    for offer in offers:
        check_offer(offer, golden.SCOPE)
        with raises_violation(Violation.BAD_SIGNATURE):
            check_offer(offer, b"\x01" * 32)


def test_golden_records_are_signed_by_their_makers_for_one_swarm_and_kind() -> None:
    found = golden_messages(m.Records)
    signed = {(message.kind, record) for message in found for record in message.records}
    assert Counter(kind.name for kind, _ in signed) == {
        "PRESENCE": 3,
        "ADMISSION": 2,
        "BAN": 3,
        "STATISTICS": 1,
        "PROGRESS": 1,
        "RUNNING_STATISTICS": 1,
        "SETUP": 1,
        "LABELS": 1,
    }
    assert {kind for kind, _ in signed} == set(m.RecordKind)
    membership = (m.RecordKind.ADMISSION, m.RecordKind.BAN)
    maker = golden.KEY.peer
    for kind, record in signed:
        scope = golden.SWARM_ID if kind in membership else golden.SCOPE
        other = next(another for another in m.RecordKind if another is not kind)
        check_record(record, maker, kind, scope)
        altered = replace(record, body=record.body + b"\x00")
        for wrong in (
            (altered, maker, kind, scope),
            (record, golden.PEER, kind, scope),
            (record, maker, other, scope),
            (record, maker, kind, bytes(8)),
        ):
            with raises_violation(Violation.BAD_SIGNATURE):
                check_record(*wrong)


def test_the_largest_honest_frames_fit() -> None:
    assert len(lines()["shuffle largest"]) < LAPTOP.frame_bytes_max
    chunk = m.Chunk(golden.DIGEST, 5, bytes(32 * 32), bytes(CHUNK_BYTES))
    assert len(encode(chunk)) == m.CHUNK_FRAME_BYTES_MAX
    assert decode(encode(chunk), LAPTOP) == chunk


# --- malformed ------------------------------------------------------------------------------------


def test_hand_made_malformed_frames_are_refused() -> None:
    frames = corpus.malformed()
    assert len(frames) >= 500
    for name, data in frames.items():
        error = outcome(data)
        assert isinstance(error, RemoteError), name
        assert error.penalty > 0, name
        assert len(str(error)) < 200, name


@pytest.mark.realtime
@pytest.mark.parametrize("every", [20, pytest.param(1, marks=pytest.mark.long)], ids=["few", "all"])
def test_decoding_yields_a_message_or_remote_error_in_bounded_memory(
    every: int, record_property: Callable[[str, object], None]
) -> None:
    """Checks W2 and W4 on handmade and heavy frames, bit flips, and 20,000 generated frames.

    The short form uses a sample of the last two groups.
    """
    made = [*corpus.hostile().values(), *corpus.mutations(GENERATED, GENERATED_SEED)]
    frames = [*corpus.malformed().values(), *corpus.heaviest().values(), *made[::every]]
    messages = sum(not isinstance(outcome(data), RemoteError) for data in frames)
    assert 1000 / every < messages < len(frames) / 2, "both outcomes are common"
    worst, ratio = _heaviest(frames)
    slowest = max(_cpu_s(data) for data in frames) / slowdown()
    if slowest >= 0.5:  # The garbage collector may have run.
        slowest = max(min(_cpu_s(data) for _ in range(3)) for data in frames) / slowdown()
    record_property("frames", len(frames))
    record_property("worst_share_of_the_allowance", round(ratio, 3))
    record_property("slowest_decode_ms", round(slowest * 1000, 3))
    assert ratio <= 1, (
        f"{len(worst)} bytes starting {worst[:16].hex()} allocate {ratio:.2f} of the allowance"
    )
    assert slowest < 0.5


def _cpu_s(data: bytes) -> float:
    started = time.thread_time()
    outcome(data)
    return time.thread_time() - started


def _heaviest(frames: Iterable[bytes]) -> tuple[bytes, float]:
    """Return the frame that uses most of its allowance (4 * size + 1 MiB), and the fraction."""
    worst = b""
    most = 0.0
    tracemalloc.start()
    try:
        for data in frames:
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            outcome(data)
            share = (tracemalloc.get_traced_memory()[1] - before) / (4 * len(data) + (1 << 20))
            if share > most:
                worst = data
                most = share
    finally:
        tracemalloc.stop()
    return worst, most


RSS = """
import re
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from tests import corpus

def peak():
    with open("/proc/self/status") as status:
        return 1024 * int(re.search(r"VmHWM:\\s+(\\d+)", status.read()).group(1))

frames = sorted(corpus.heaviest().values(), key=len)
spare = bytearray(1 << 20); del spare
for data in frames:
    before = peak()
    try:
        decode(data, LAPTOP)
    except RemoteError:
        pass
    print(len(data), peak() - before)
"""


@pytest.mark.realtime
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_resident_memory_of_the_heaviest_frames() -> None:
    """Only the kernel sees the allocations of msgpack's C code."""
    done = subprocess.run(
        [sys.executable, "-c", RSS], cwd=ROOT, capture_output=True, text=True, check=True
    )
    grown = [tuple(map(int, line.split())) for line in done.stdout.splitlines()]
    assert len(grown) > 30
    assert all(growth <= 4 * size + (1 << 20) for size, growth in grown), grown
    assert sum(growth for _, growth in grown) <= 2 << 20, "memory does not accumulate"


# --- round trips ----------------------------------------------------------------------------------

uints = st.integers(0, UINT_MAX)
digests = values(Digest)
peers = values(PeerId)
signatures = values(m.Signature)
half = st.binary(min_size=16, max_size=16)
tags = st.binary(min_size=20, max_size=20)
counts = st.integers(0, COUNT_MAX)
proofs = st.integers(0, 32).map(lambda n: bytes(range(n)) * 32)
offers = st.builds(
    lambda seed, offer, pull: sign_offer(
        Identity(seed), golden.SCOPE, replace(offer, author=Identity(seed).peer), pull
    ),
    st.binary(min_size=32, max_size=32),
    values(m.Offer),
    st.booleans(),
)


def by_tag(row: AuthorSummary) -> bytes:
    return row.tag


def in_order(found: list[AuthorSummary]) -> tuple[AuthorSummary, ...]:
    return tuple(sorted(found, key=by_tag))


rows = st.builds(
    lambda tag, a, b, head: AuthorSummary(tag, min(a, b), max(a, b), head),
    tags,
    counts,
    counts,
    half,
)
vector_rows = st.lists(rows, max_size=20, unique_by=by_tag).map(in_order)
totals = st.builds(ledger.VectorTotals, st.integers(0, (1 << 32) - 1), uints, half)
complete_kinds = st.sampled_from(ledger.VectorKind).filter(ledger.VectorKind.OPEN.__le__)
batches = st.builds(
    lambda author, first, payload, signature, path: SignedBatch(
        log_id(author, first), first, len(payload), payload, signature, b"".join(path)
    ),
    peers,
    st.integers(0, COUNT_MAX - 2000),
    st.binary(min_size=1, max_size=300),
    signatures,
    st.lists(digests, max_size=3),
)
# Messages with a `pack` of their own.
BINARY: dict[type[m.Message], st.SearchStrategy[m.Message]] = {
    m.SignedOffer: offers,
    m.ForwardedOffer: st.builds(
        lambda signed, age_s: m.ForwardedOffer(replace(signed, pull=False), age_s), offers, uints
    ),
    m.Chunk: st.builds(
        m.Chunk, digests, st.integers(0, m.INDEX_MAX), proofs, st.binary(max_size=200)
    ),
    GradientPart: st.builds(
        GradientPart, uints, uints, *[st.integers(0, m.INDEX_MAX)] * 2, st.binary(max_size=200)
    ),
    ledger.VersionVector: st.one_of(
        st.builds(ledger.VersionVector, vector_rows, st.sampled_from(ledger.VectorKind), st.none()),
        st.builds(ledger.VersionVector, vector_rows, complete_kinds, totals),
    ),
    ledger.SignedBatches: st.builds(
        ledger.SignedBatches,
        st.lists(batches, min_size=1, max_size=20).map(tuple),
        st.sampled_from(ledger.BatchesKind),
    ),
}
anything = st.one_of(
    *(BINARY[kind] if kind in BINARY else values(kind) for kind in m.MESSAGES.values())
)


@given(anything)
@settings(max_examples=40, deadline=None)
def test_round_trip(message: m.Message) -> None:
    data = encode(message)
    assert decode(data, LAPTOP) == message
    assert encode(decode(data, LAPTOP)) == data
    for longer in (data + b"\x00", data[:-1]):
        if not isinstance(message, m.Chunk | GradientPart):
            assert isinstance(outcome(longer), RemoteError)


@given(st.binary(max_size=300))
@settings(max_examples=40, deadline=None)
def test_random_bytes_raise_only_remote_error(data: bytes) -> None:
    for frame in (
        data,
        bytes((VERSION,)) + data,
        *(bytes((VERSION, kind)) + data for kind in m.MESSAGES),
    ):
        outcome(frame)


def test_cached_contacts_respect_each_readers_limits() -> None:
    far = m.Contact(PeerId(bytes(32)), ("/dns4/" + "a" * 60 + "/tcp/4001",))
    frame = encode(m.Shuffle((far, far), reply=True))
    strict = replace(LAPTOP, address_bytes_max=40)
    for _ in range(2):
        assert decode(frame, LAPTOP) == m.Shuffle((far, far), reply=True)
        with pytest.raises(RemoteError):
            decode(frame, strict)


def test_a_chunk_of_plain_data_is_not_copied() -> None:
    frame = encode(m.Chunk(golden.DIGEST, 0, b"", bytes(CHUNK_BYTES)))
    message = decode(frame, LAPTOP)
    assert isinstance(message, m.Chunk)
    assert isinstance(message.data, memoryview)
    assert message.data.obj is frame
