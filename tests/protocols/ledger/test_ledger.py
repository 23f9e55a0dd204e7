"""A ledger validates untrusted batches, enforces its limits, and compares version vectors."""

from __future__ import annotations

import os
import struct
from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.author_log import STEPS_MAX
from p2pnode.protocols.ledger.early_batches import OVERHEAD_BYTES
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import NO_CHANGE, Ledger, LedgerChange
from p2pnode.protocols.ledger.log_comparison import LogRelation
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.ledgers import (
    ALICE,
    BOB,
    EVE,
    FULL,
    SCOPE,
    batch,
    codes_of,
    fault,
    forged,
    identity,
    ledger_of,
    log_of,
    other,
)

# --- adding batches -------------------------------------------------------------------------------


def test_adds_only_the_new_part_of_a_batch() -> None:
    ledger = ledger_of()
    first = batch(2, 0, 10)
    assert ledger.add(first, 0.0) == LedgerChange(
        add=(EntryRange(ALICE, 0, codes_of(2, 0, 10)),), batches=(first,)
    )
    assert ledger.add(first, 0.0) is NO_CHANGE
    assert ledger.add(batch(2, 3, 9), 0.0) is NO_CHANGE
    assert ledger.add(batch(2, 11, 20), 0.0) is NO_CHANGE  # a gap
    assert ledger.add(batch(3, 1, 20), 0.0) is NO_CHANGE
    assert ledger.add(batch(2, 5, 12), 0.0).add == (EntryRange(ALICE, 10, codes_of(2, 10, 12)),)
    assert ledger.counts() == {ALICE: 12}
    assert ledger.entries == 12


def test_early_batch_is_added_with_its_predecessor() -> None:
    ledger = ledger_of()
    first = batch(2, 0, 10)
    second = batch(2, 10, 20)
    third = batch(2, 20, 30)
    for early in (third, second, second):
        assert ledger.add(early, 0.0) is NO_CHANGE
    change = ledger.add(first, 0.0)
    assert change.batches == (first, second, third)
    assert b"".join(span.codes for span in change.add) == codes_of(2, 0, 30)
    assert ledger.counts() == {ALICE: 30}
    assert ledger.add(third, 0.0) is NO_CHANGE


def test_overtaken_early_batch_leaves_no_gap() -> None:
    """Otherwise the node would request a range that it already has, and all entries in transit."""
    ledger = ledger_of()
    ledger.add(batch(2, 10, 20), 0.0)
    assert ledger.next_early_step(ALICE) == 10
    ledger.add(batch(2, 0, 12), 0.0)
    assert ledger.next_early_step(ALICE) is None


def test_early_batches_are_verified_and_bounded() -> None:
    ledger = ledger_of(limits=replace(LAPTOP, early_bytes_max=2 * (OVERHEAD_BYTES + 10)))
    assert (
        fault(ledger.add, replace(batch(2, 10, 20), signature=bytes(64)), 0.0).penalty
        == PENALTY_SIGNATURE
    )
    for at in (10, 20, 30):
        ledger.add(batch(2, at, at + 10), 0.0)
    assert len(ledger.add(batch(2, 0, 10), 0.0).batches) == 1, "the oldest batch was evicted"
    assert len(ledger.add(batch(2, 10, 20), 0.0).batches) == 3


@pytest.mark.parametrize(
    "bad",
    [
        replace(batch(2, 0, 10), payload=b"\x80" * 10),  # a code that `linear` doesn't have
        replace(batch(2, 0, 10), count=11),
        replace(batch(2, 0, 10), count=0),
        replace(batch(2, 0, 10), first=-1),
        replace(batch(2, 0, 10), first=STEPS_MAX),
        batch(2, 0, LAPTOP.batch_entries_max + 1),
    ],
)
def test_malformed_batch_penalizes_its_sender(bad: SignedBatch) -> None:
    ledger = ledger_of()
    assert fault(ledger.add, bad, 0.0).penalty == PENALTY_MALFORMED
    assert (ledger.logs, ledger.memory_bytes, ledger.entries) == ((), 0, 0)


@pytest.mark.parametrize(
    "bad",
    [
        forged(batch(2, 0, 10)),
        replace(batch(2, 0, 10), log=BOB),
        replace(batch(2, 10, 20), first=0),
        replace(batch(2, 0, 10), signature=b""),
        replace(batch(2, 0, 10), log=LogId(b"\xfe" * 40)),
        replace(batch(2, 0, 10), payload=codes_of(2, 0, 9) + b"\1"),
        sign_batch(identity(2), b"another swarm's scope, 32 bytes.", 0, 10, codes_of(2, 0, 10)),
    ],
)
def test_signature_covers_author_position_entries_and_swarm(bad: SignedBatch) -> None:
    ledger = ledger_of()
    assert fault(ledger.add, bad, 0.0).penalty == PENALTY_SIGNATURE
    assert ledger.logs == ()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf"), 1.5, -0.0])
def test_invalid_float_ends_the_log_on_every_node(value: float) -> None:
    """All nodes reject a signed invalid entry alike, so their logs end at the same step."""
    good = struct.pack(">ff", 0.5, -1.0)
    sound = sign_batch(identity(2), SCOPE, 0, 2, good)
    nonsense = sign_batch(identity(2), SCOPE, 2, 1, struct.pack(">f", value))
    beyond = sign_batch(identity(2), SCOPE, 3, 1, struct.pack(">f", 0.5))
    ledgers = [ledger_of(code="float32") for _ in range(2)]
    for ledger, order in zip(
        ledgers, ([sound, nonsense, beyond], [beyond, nonsense, nonsense, sound]), strict=True
    ):
        for signed_batch in order:
            if signed_batch is nonsense:
                assert fault(ledger.add, signed_batch, 0.0).penalty == PENALTY_MALFORMED
            else:
                ledger.add(signed_batch, 0.0)
    assert ledgers[0].counts() == ledgers[1].counts() == {ALICE: 2}
    assert ledgers[0].digest == ledgers[1].digest
    assert (
        fault(ledgers[0].add_proof, EquivocationProof(sound, nonsense)).penalty == PENALTY_MALFORMED
    )  # An invalid entry does not prove a fork.
    # The author may still send a valid entry.
    assert ledgers[0].add(sign_batch(identity(2), SCOPE, 2, 1, struct.pack(">f", 0.25)), 0.0).add


@settings(max_examples=int(os.environ.get("LEDGER_EXAMPLES", "60")), deadline=None)
@given(
    st.binary(max_size=64),
    st.integers(-5, 300),
    st.integers(-5, 300),
    st.binary(max_size=70),
    st.sampled_from([2, 3]),
)
def test_arbitrary_batches_raise_only_remote_error(
    payload: bytes, first: int, count: int, signature: bytes, author: int
) -> None:
    ledger = ledger_of(batch(2, 0, 20))
    before = (ledger.digest, ledger.memory_bytes, ledger.logs)
    bad = SignedBatch(log_of(author), first, count, payload, signature)
    for call in (
        lambda: ledger.add(bad, 0.0),
        lambda: ledger.add_proof(EquivocationProof(bad, batch(2, 0, 20))),
    ):
        with suppress(RemoteError):
            assert call() is NO_CHANGE
    assert (ledger.digest, ledger.memory_bytes, ledger.logs) == before


# --- limits ---------------------------------------------------------------------------------------


def test_rate_limits_each_author() -> None:
    ledger = ledger_of(limits=replace(LAPTOP, entries_per_s_max=10.0, entries_burst_max=50))
    assert ledger.add(batch(2, 0, 50), 100.0).add
    assert ledger.add(batch(2, 50, 60), 100.0) is NO_CHANGE
    assert ledger.add(batch(3, 0, 10), 100.0).add  # Each author has its own limit.
    assert ledger.add(batch(2, 50, 60), 100.9) is NO_CHANGE
    assert ledger.add(batch(2, 50, 60), 101.0).add
    assert ledger.add(batch(2, 60, 110), 1000.0).add  # never more than the burst
    assert ledger.add(batch(2, 110, 111), 1000.0) is NO_CHANGE
    # A clock that goes back adds no tokens.
    assert ledger.add(batch(2, 110, 111), 0.0) is NO_CHANGE


def test_limits_authors_and_memory() -> None:
    ledger = ledger_of(
        batch(2, 0, 10), batch(3, 0, 10), limits=replace(LAPTOP, ledger_logs_max=2)
    )
    assert ledger.add(batch(4, 0, 10), 0.0) is NO_CHANGE
    assert (
        ledger.add_proof(EquivocationProof(batch(4, 0, 10), batch(4, 0, 10, seed=1))) is NO_CHANGE
    )
    assert ledger.logs == tuple(sorted((ALICE, BOB)))
    assert ledger.add(batch(2, 10, 20), 0.0).add
    assert ledger.refusal((PrefixHash(EVE, 256, b"c" * 32),))
    full = ledger_of(
        batch(2, 0, 700),
        batch(2, 700, 1000),
        batch(2, 1000, 1005),
        limits=replace(LAPTOP, ledger_bytes_max=2950),
    )
    assert full.counts() == {ALICE: 1000}
    assert full.memory_bytes <= 2950
    assert full.add(batch(2, 1000, 1010), 0.0) is NO_CHANGE
    full.compact((full.prefix_at(ALICE, 768),))
    assert full.add(batch(2, 1000, 1010), 0.0).add
    # Local entries are never refused.
    assert not full.append_own(full.own_log, 0, b"\1" * 9000).retract


def test_memory_estimate_follows_the_contents() -> None:
    ledger = ledger_of(
        *(batch(number, first, first + 100) for number in (2, 3) for first in range(0, 1000, 100))
    )
    assert 2000 < ledger.memory_bytes < 2 * 1024 + 2000 + 20 * 400 + 500
    before = ledger.memory_bytes
    ledger.compact(ledger.vector_at({ALICE: 768, BOB: 768}))
    assert ledger.memory_bytes < before - 1200
    ledger.add_proof(EquivocationProof(batch(2, 0, 10), batch(2, 0, 10, seed=1)))
    ledger.add_proof(EquivocationProof(batch(3, 0, 10), batch(3, 0, 10, seed=1)))
    assert ledger.memory_bytes < 3000
    assert ledger.entries == 2 * 768


# --- rows -----------------------------------------------------------------------------------------


def seen(ours: Ledger, peer_ledger: Ledger, author: LogId = ALICE) -> tuple[LogRelation, int]:
    row = peer_ledger.row(author)
    assert row is not None
    found = ours.compare(row)
    assert (
        found.log == (author if found.kind is not LogRelation.UNKNOWN else None)
        or ours.row(author) is None
    )
    return found.kind, found.first


def test_rows_show_which_node_lacks_entries() -> None:
    short = ledger_of(batch(2, 0, 300))
    long = ledger_of(batch(2, 0, 600))
    none = ledger_of(batch(3, 0, 5))
    assert seen(short, short) == (LogRelation.SAME, 0)
    assert seen(short, long) == (LogRelation.MISSING, 300)
    assert seen(long, short) == (LogRelation.AHEAD, 0)
    assert seen(none, long) == (LogRelation.UNKNOWN, 0)
    forked = ledger_of(other(0, 300, 20))
    assert seen(short, forked) == (LogRelation.FORKED, 0)
    assert seen(long, forked) == (LogRelation.FORKED, 0)
    assert seen(forked, long) == (LogRelation.MISSING, 300)  # Later batches will decide.
    long.compact(long.vector_at({ALICE: 512}))
    assert seen(short, long) == (LogRelation.BELOW, 0)
    assert seen(none, long) == (LogRelation.BELOW, 0)
    assert seen(long, short) == (LogRelation.AHEAD, 0)  # The peer must catch up with this node.
    assert seen(ledger_of(batch(2, 0, 512)), long) == (LogRelation.MISSING, 512)
    assert seen(ledger_of(batch(2, 0, 600)), long) == (LogRelation.SAME, 0)


def test_compacted_branch_wins_a_fork() -> None:
    compacted = ledger_of(batch(2, 0, 600))
    loose = ledger_of(other(0, 600, 100))
    compacted.compact(compacted.vector_at({ALICE: 256}))
    assert seen(compacted, loose) == (LogRelation.FORKED, 256)
    assert seen(loose, compacted) == (LogRelation.BELOW, 0)
    both = ledger_of(other(0, 600, 100))
    both.compact(both.vector_at({ALICE: 256}))
    assert {seen(compacted, both)[0], seen(both, compacted)[0]} == {
        LogRelation.FORKED,
        LogRelation.BELOW,
    }


def test_false_row_changes_nothing() -> None:
    ledger = ledger_of(batch(2, 0, 600))
    before = ledger.digest
    row = ledger.row(ALICE)
    assert row is not None
    for lie in (
        replace(row, count=STEPS_MAX, base=STEPS_MAX),
        replace(row, head=b"\0" * 16),
        replace(row, base=599),
    ):
        ledger.compare(lie)
    assert (ledger.digest, ledger.checkpoint_vector, ledger.counts()) == (before, (), {ALICE: 600})


def test_serves_batches_from_a_step_within_a_byte_limit() -> None:
    batches = [batch(2, first, first + 100) for first in range(0, 1000, 100)]
    ledger = ledger_of(*batches)
    assert ledger.batches_from(ALICE, 250, FULL) == tuple(batches[2:])
    assert ledger.batches_from(ALICE, 200, 2 * 164) == tuple(batches[2:4])
    assert ledger.batches_from(ALICE, 200, 1) == (batches[2],)
    assert ledger.batches_from(ALICE, 1000, FULL) == ledger.batches_from(BOB, 0, FULL) == ()
    ledger.compact(ledger.vector_at({ALICE: 512}))
    assert ledger.batches_from(ALICE, 0, FULL) == tuple(batches[5:])


@pytest.mark.parametrize("code", ["linear", "log", "sign", "float32"])
def test_batches_round_trip_in_every_code(code: str) -> None:
    rule = code_named(code)
    codes = b"".join(rule.encode(((step * 37) % 101 - 50) / 50, 1.0) for step in range(1000))
    batches = []
    at = 0
    for size in (1, 7, 8, 9, 255, 256, 257, 207):
        piece = codes[at * rule.entry_bytes : (at + size) * rule.entry_bytes]
        batches.append(sign_batch(identity(2), SCOPE, at, size, rule.pack(piece)))
        at += size
    ledger = ledger_of(*batches, code=code)
    assert ledger.batches_from(ALICE, 0, FULL) == tuple(batches)
    assert ledger.ranges_after({}) == (EntryRange(ALICE, 0, codes),)
    once = sign_batch(identity(2), SCOPE, 0, 1000, rule.pack(codes))
    assert ledger_of(once, code=code).digest == ledger.digest
