"""A ledger validates untrusted batches, enforces its limits, adopts checkpoints and restarts."""

import math
import os
import struct
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.author_log import BATCH_BYTES, POSITION_MAX
from p2pnode.protocols.ledger.ledger import NEW_LOGS_BURST_MAX, NEW_LOGS_PER_S_MAX, Ledger
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash, SavedLedger, SignedBatch
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.ledgers import (
    ALICE,
    BOB,
    EVE,
    FULL,
    ME,
    SCALARS_CONFIG,
    SCOPE,
    batch,
    codes_of,
    compact_to,
    decoded,
    fault,
    forged,
    identity,
    ledger_of,
    log_of,
    other,
    vector_of,
)

# --- adding batches -------------------------------------------------------------------------------


def test_adds_each_batch_once_and_without_gaps() -> None:
    ledger = ledger_of()
    first = batch(2, 0, 10)
    assert ledger.add(first, 0.0) == (first,)
    assert not ledger.add(first, 0.0)
    assert not ledger.add(batch(2, 11, 20), 0.0)  # a gap
    assert not ledger.add(batch(3, 1, 20), 0.0)
    assert ledger.counts() == {ALICE: 10}
    assert ledger.entries == 10


def test_early_batch_is_added_with_its_predecessor() -> None:
    ledger = ledger_of()
    first = batch(2, 0, 10)
    second = batch(2, 10, 20)
    third = batch(2, 20, 30)
    for early in (third, second, second):
        assert ledger.add(early, 0.0) == ()
    added = ledger.add(first, 0.0)
    assert added == (first, second, third)
    assert decoded(ledger.ranges_of(added)) == (EntryRange(ALICE, 0, codes_of(2, 0, 30)),)
    assert ledger.counts() == {ALICE: 30}
    assert ledger.add(third, 0.0) == ()


def test_overtaken_early_batch_leaves_no_gap() -> None:
    """Otherwise the node would request a range that it already has, and all entries in transit."""
    ledger = ledger_of()
    ledger.add(batch(2, 10, 20), 0.0)
    assert ledger.next_early_position(ALICE) == 10
    ledger.add(batch(2, 0, 12), 0.0)
    assert ledger.next_early_position(ALICE) is None


def test_early_batches_are_verified_and_bounded() -> None:
    ledger = ledger_of(limits=replace(LAPTOP, early_bytes_max=2 * (BATCH_BYTES + 10)))
    assert (
        fault(ledger.add, replace(batch(2, 10, 20), signature=bytes(64)), 0.0).penalty
        == PENALTY_SIGNATURE
    )
    for at in (10, 20, 30):
        ledger.add(batch(2, at, at + 10), 0.0)
    assert len(ledger.add(batch(2, 0, 10), 0.0)) == 1, "the oldest batch was evicted"
    assert len(ledger.add(batch(2, 10, 20), 0.0)) == 3


@pytest.mark.parametrize(
    "bad",
    [
        replace(batch(2, 0, 10), payload=b"\x80" * 10),  # a code that `log` doesn't have
        replace(batch(2, 0, 10), count=11),
        replace(batch(2, 0, 10), count=0),
        replace(batch(2, 0, 10), first=-1),
        batch(2, 0, 10, start=1 << 56),  # Its tag would be that of another log.
        replace(batch(2, 0, 10), first=POSITION_MAX),
        batch(2, 0, LAPTOP.batch_entries_max + 1),
    ],
)
def test_malformed_batch_penalizes_its_sender(bad: SignedBatch) -> None:
    ledger = ledger_of()
    assert fault(ledger.add, bad, 0.0).penalty == PENALTY_MALFORMED
    assert (ledger.logs, ledger.memory_bytes, ledger.entries) == ({}, 0, 0)


@pytest.mark.parametrize(
    "bad",
    [
        forged(batch(2, 0, 10)),
        replace(batch(2, 0, 10), log=BOB),
        replace(batch(2, 10, 20), first=0),
        replace(batch(2, 0, 10), signature=b""),
        replace(batch(2, 0, 10), log=LogId(b"\xfe" * 32 + bytes(8))),
        replace(batch(2, 0, 10), payload=codes_of(2, 0, 9) + b"\1"),
        sign_batch(identity(2), b"another swarm's scope, 32 bytes.", 0, 10, codes_of(2, 0, 10)),
    ],
)
def test_signature_covers_author_position_entries_and_swarm(bad: SignedBatch) -> None:
    ledger = ledger_of()
    assert fault(ledger.add, bad, 0.0).penalty == PENALTY_SIGNATURE
    assert not ledger.logs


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
    # The author may still send a valid entry.
    assert ledgers[0].add(sign_batch(identity(2), SCOPE, 2, 1, struct.pack(">f", 0.25)), 0.0)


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
    before = (ledger.digest, ledger.memory_bytes, ledger.counts())
    bad = SignedBatch(log_of(author), first, count, payload, signature)
    with suppress(RemoteError):
        assert ledger.add(bad, 0.0) == ()
    assert (ledger.digest, ledger.memory_bytes, ledger.counts()) == before


# --- limits ---------------------------------------------------------------------------------------


def test_rate_limits_each_author() -> None:
    ledger = ledger_of(limits=replace(LAPTOP, entries_per_s_max=10.0, entries_burst_max=50))
    assert ledger.add(batch(2, 0, 50), 100.0)
    assert ledger.add(batch(2, 50, 60), 100.0) == ()
    assert ledger.add(batch(3, 0, 10), 100.0)  # Each author has its own limit.
    assert ledger.add(batch(2, 50, 60), 100.9) == ()
    assert ledger.add(batch(2, 50, 60), 101.0)
    assert ledger.add(batch(2, 60, 110), 1000.0)  # never more than the burst
    assert ledger.add(batch(2, 110, 111), 1000.0) == ()
    # A clock that goes back adds no tokens.
    assert ledger.add(batch(2, 110, 111), 0.0) == ()


def test_limits_logs() -> None:
    """One place in the table is reserved for the local log."""
    ledger = ledger_of(batch(2, 0, 10), batch(3, 0, 10), limits=replace(LAPTOP, ledger_logs_max=3))
    assert ledger.add(batch(4, 0, 10), 0.0) == ()
    assert ledger.logs.keys() == {ALICE, BOB}
    assert ledger.add(batch(2, 10, 20), 0.0)


def test_rate_limits_each_authors_new_logs() -> None:
    burst = int(NEW_LOGS_BURST_MAX)
    ledger = ledger_of(*(batch(2, 0, 1, start=start) for start in range(burst + 1)))
    assert len(ledger.logs) == burst
    assert ledger.add(batch(3, 0, 1), 0.0)
    assert ledger.add(batch(2, 0, 1, start=burst), 1 / NEW_LOGS_PER_S_MAX)


def test_full_memory_refuses_only_peers_entries() -> None:
    limits = replace(LAPTOP, ledger_bytes_max=2400)
    full = ledger_of(batch(2, 0, 700), batch(2, 700, 1000), batch(2, 1000, 1010), limits=limits)
    assert full.counts() == {ALICE: 1000}
    assert full.memory_bytes <= limits.ledger_bytes_max
    full.compact({ALICE: 700}, keep=full.own_log)
    assert full.add(batch(2, 1000, 1010), 0.0)
    full.append_own(b"\1" * 9000)
    full.sign(identity(1), 9000, 1000)
    assert full.count(full.own_log) == 9000


def test_memory_estimate_follows_the_contents() -> None:
    ledger = ledger_of(
        *(batch(number, first, first + 100) for number in (2, 3) for first in range(0, 1000, 100))
    )
    assert ledger.memory_bytes == 2000 + 20 * BATCH_BYTES
    compact_to(ledger, {ALICE: 768, BOB: 768})
    assert ledger.memory_bytes == 600 + 6 * BATCH_BYTES
    ledger.adopt(ledger.vector_at({ALICE: 700, BOB: 700}), merge_max=0)
    assert ledger.memory_bytes == 0
    assert ledger.entries == 2 * 700


# --- serving --------------------------------------------------------------------------------------


def test_serves_batches_from_a_step_within_a_byte_limit() -> None:
    batches = [batch(2, first, first + 100) for first in range(0, 1000, 100)]
    ledger = ledger_of(*batches)
    assert ledger.batches_from(ALICE, 250, FULL) == tuple(batches[2:])
    assert ledger.batches_from(ALICE, 200, 2 * 164) == tuple(batches[2:4])
    assert ledger.batches_from(ALICE, 200, 1) == (batches[2],)
    assert ledger.batches_from(ALICE, 1000, FULL) == ledger.batches_from(BOB, 0, FULL) == ()
    compact_to(ledger, {ALICE: 512})
    assert ledger.batches_from(ALICE, 0, FULL) == tuple(batches[5:])


@pytest.mark.parametrize("code", ["log", "sign", "float32"])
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
    assert decoded(ledger.ranges_after({})) == (EntryRange(ALICE, 0, codes),)


# --- checkpoints ----------------------------------------------------------------------------------

ALICES = tuple(batch(2, first, first + 100) for first in range(0, 1000, 100))


def test_adopting_keeps_the_entries_that_continue_the_checkpoint() -> None:
    vector = vector_of(ledger_of(*ALICES[:7], batch(3, 0, 256)))
    node = ledger_of(*ALICES[:9], batch(4, 0, 20))
    assert node.losses(vector, math.inf) == (0, 256)
    node.adopt(vector)
    assert node.digest == ledger_of(*ALICES[:9], batch(3, 0, 256), batch(4, 0, 20)).digest
    assert node.continues(vector)
    assert set(decoded(node.ranges_after({ALICE: 700, BOB: 256}))) == {
        EntryRange(ALICE, 700, codes_of(2, 700, 900)),
        EntryRange(EVE, 0, codes_of(4, 0, 20)),
    }


def test_adopting_drops_the_entries_of_an_author_that_has_done_too_much_apart() -> None:
    """The limit applies to all logs of an author together."""
    vector = vector_of(ledger_of(*ALICES[:7], batch(3, 0, 900)))
    node = ledger_of(*ALICES[:8], batch(2, 0, 60, start=1), batch(4, 0, 150))
    assert node.losses(vector, 150) == (160, 900)
    node.adopt(vector, 150)
    assert node.counts() == {ALICE: 700, BOB: 900, EVE: 150}
    assert node.batches_from(ALICE, 0, FULL) == ALICES[:7], "peers can still get these"


def test_adopting_replaces_other_branches_and_entries_that_cannot_be_applied_again() -> None:
    source = ledger_of(*ALICES[:5], batch(3, 0, 100))
    node = ledger_of(other(0, 600, 7), batch(3, 0, 100), batch(3, 100, 200), batch(4, 0, 20))
    compact_to(node, {BOB: 200, EVE: 20})
    node.adopt(vector_of(source))
    assert (node.digest, node.entries, node.memory_bytes) == (source.digest, 600, 0)
    assert node.add(ALICES[5], 0.0)


def test_adopting_an_empty_checkpoint_can_drop_everything() -> None:
    node = ledger_of(*ALICES)
    assert node.losses((), 0) == (1000, 0)
    node.adopt((), 0)
    assert (node.digest, node.logs, node.memory_bytes) == (ledger_of().digest, {}, 0)


# --- restarts -------------------------------------------------------------------------------------


def restored(**saved: Any) -> Ledger:
    return Ledger(ME, SCOPE, SCALARS_CONFIG.rule, LAPTOP, saved=SavedLedger(**saved), start=99)


def alice_at(batches: int) -> tuple[PrefixHash, ...]:
    return vector_of(ledger_of(*ALICES[:batches]))


@pytest.mark.parametrize(
    ("base", "stored", "served"),
    [
        (0, range(10), range(10)),
        (2, range(2, 10), range(2, 10)),  # Batches below the checkpoint are kept for peers,
        (2, range(10), range(2, 10)),
        (2, [2, 4, 5, 6], range(5, 7)),  # unless they have a gap,
        (2, [2, 3], range(5, 5)),  # or don't reach it,
        (0, range(2, 7), range(5, 7)),  # or their base is unknown.
        (2, [2, 3, 4, 5, 7, 8], range(2, 6)),  # Peers supply what follows a gap.
        (2, [6, 5, 5, 4, 3, 2, 2], range(2, 7)),
    ],
)
def test_restores_batches_around_the_checkpoint(
    base: int, stored: list[int], served: range
) -> None:
    batches = tuple(ALICES[index] for index in stored)
    ledger = restored(vector=alice_at(5), bases=alice_at(base), batches=batches)
    assert ledger.digest == ledger_of(*ALICES[: served.stop]).digest
    assert ledger.batches_from(ALICE, 0, FULL) == ALICES[served.start : served.stop]
    assert ledger.continues(alice_at(5))


def test_restart_ignores_stored_batches_of_another_history() -> None:
    """They were stored before or after an adoption that the checkpoint does not reflect."""
    bob = batch(3, 0, 10)
    batches = (other(0, 500, 7), ALICES[5], batch(3, 10, 20))
    ledger = restored(vector=alice_at(5), bases=vector_of(ledger_of(bob)), batches=batches)
    assert ledger.digest == ledger_of(*ALICES[:6]).digest


def test_handles_an_inconsistent_saved_ledger() -> None:
    corrupted = replace(batch(2, 0, 10), payload=b"\x01" * 10)
    assert restored(batches=(corrupted,)).counts() == {}
    with pytest.raises(ValueError, match="saved ledger") as caught:
        restored(batches=(sign_batch(identity(2), SCOPE, 0, 10, b"\x80" * 10),))
    assert caught.value.__cause__.penalty == PENALTY_MALFORMED
    with pytest.raises(ValueError, match="version vector"):
        restored(vector=(*alice_at(1), *alice_at(2)))
