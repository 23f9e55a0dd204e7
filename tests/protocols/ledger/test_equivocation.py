"""One signature per update, and proofs of equivocation: what counts as one, and what it voids."""

from __future__ import annotations

import random
from dataclasses import replace
from itertools import pairwise
from unittest.mock import Mock, create_autospec

import pytest

from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.errors import RemoteError, Violation
from p2pnode.protocols.ledger.ledger import NO_CHANGE, Ledger, LedgerChange
from p2pnode.protocols.ledger.messages import (
    PATH_HASHES_MAX,
    BatchesKind,
    Equivocation,
    SignedBatches,
)
from p2pnode.protocols.ledger.settings import SparseSettings, adapt_limits
from p2pnode.protocols.sparse.code import PAYLOAD_BYTES_MAX, SLICE, SparseCode, UpdateHeader
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.entries import (
    PATH_HASH_BYTES,
    EntryRange,
    EquivocationProof,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import Identity, verify
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.ledger_swarm import sparse_entry
from tests.support.ledgers import (
    ALICE,
    BOB,
    FULL,
    ME,
    SCOPE,
    batch,
    codes_of,
    compact_to,
    decoded,
    difference,
    fault,
    forged,
    identity,
    ledger_of,
    other,
    vector_of,
)

# --- forks ----------------------------------------------------------------------------------------


# Alice's first 600 entries. A block has 256.
HONEST = tuple(batch(2, first, last) for first, last in pairwise((0, 200, 256, 300, 512, 600)))


@pytest.mark.parametrize(
    ("lie", "count"),
    [
        (other(512, 600, 599), 512),  # same range, at the tip
        (other(590, 620, 599), 512),  # across the tip
        (other(0, 10, 3), 0),  # deep
        (other(256, 400, 256), 256),  # other boundaries, at a block's edge
        (other(255, 300, 255), 0),
        (batch(2, 512, 550), 512),  # the same entries, signed twice
    ],
)
def test_conflicting_entries_void_the_log_from_their_block(lie: SignedBatch, count: int) -> None:
    ledger = ledger_of(*HONEST, batch(3, 0, 50))
    change = ledger.add(lie, 0.0)
    assert ledger.counts() == ({ALICE: count, BOB: 50} if count else {BOB: 50})
    assert decoded(change.retract) == (EntryRange(ALICE, count, codes_of(2, count, 600)),)
    assert (change.batches, ledger.forked_logs) == ((), (ALICE,))
    assert change.proof is not None
    other_node = ledger_of(batch(3, 0, 50), *HONEST)
    assert decoded(other_node.add_proof(change.proof).retract) == decoded(change.retract)
    assert (other_node.digest, other_node.proofs_digest) == (ledger.digest, ledger.proofs_digest)
    # A node without her entries accepts only that prefix later.
    stranger = ledger_of(batch(3, 0, 50))
    assert stranger.add_proof(change.proof) == LedgerChange(proof=change.proof)
    for signed_batch in HONEST:
        stranger.add(signed_batch, 0.0)
    assert stranger.digest == ledger.digest


def test_void_entries_stay_void_and_are_not_served() -> None:
    ledger = ledger_of(*HONEST)
    ledger.add(other(512, 600, 580), 0.0)
    assert ledger.batches_from(ALICE, 0, FULL) == HONEST[:4]
    ledger.add(other(256, 300, 290), 0.0)
    assert ledger.batches_from(ALICE, 0, FULL) == HONEST[:2]
    assert ledger.batches_from(ALICE, 256, FULL) == ()
    for late in (*HONEST, other(256, 600, 300)):
        assert ledger.add(late, 0.0) == NO_CHANGE
    assert decoded(ledger.ranges_after({})) == (EntryRange(ALICE, 0, codes_of(2, 0, 256)),)


def test_batch_across_the_start_of_a_void_block_is_void_on_every_node() -> None:
    batches = (batch(2, 0, 200), batch(2, 200, 300), batch(2, 300, 400))
    proof = EquivocationProof(batches[2], other(300, 400, 350))
    late = ledger_of(*batches)
    late.add_proof(proof)
    early = ledger_of()
    early.add_proof(proof)
    for signed_batch in batches:
        early.add(signed_batch, 0.0)
    assert early.counts() == late.counts() == {ALICE: 200}


def test_attacker_causes_at_most_one_rollback_per_block() -> None:
    """Otherwise an author could make every node roll back one entry at a time."""
    ledger = ledger_of(*(batch(2, step, step + 4) for step in range(0, 1000, 4)))
    changes = [ledger.add(other(step, step + 1, step), 0.0) for step in range(999, -1, -1)]
    assert sum(change.proof is not None for change in changes) == 4
    assert len(ledger.proofs) == 1


def test_accepts_only_valid_proofs() -> None:
    honest = batch(2, 0, 20)
    lie = other(0, 20, 7)
    ledger = ledger_of(honest)
    for bad in (
        EquivocationProof(honest, honest),
        EquivocationProof(honest, batch(2, 20, 30, seed=1)),
        EquivocationProof(honest, batch(3, 0, 20)),
        EquivocationProof(honest, forged(lie)),
        EquivocationProof(forged(lie), honest),
        EquivocationProof(honest, replace(lie, signature=honest.signature)),
    ):
        assert fault(ledger.add_proof, bad).penalty == PENALTY_SIGNATURE
    assert ledger.forked_logs == ()
    assert ledger.counts() == {ALICE: 20}
    assert ledger.add_proof(EquivocationProof(lie, honest)).proof == EquivocationProof(lie, honest)
    assert ledger.add_proof(EquivocationProof(honest, lie)) is NO_CHANGE


def test_proofs_digest_depends_only_on_disputed_blocks() -> None:
    first = ledger_of(batch(2, 0, 20))
    second = ledger_of(batch(2, 0, 30))
    assert first.proofs_digest == second.proofs_digest
    first.add(other(0, 20, 7), 0.0)
    assert first.proofs_digest != second.proofs_digest
    second.add(other(5, 15, 9), 0.0)
    assert first.proofs_digest == second.proofs_digest


def test_forged_batch_is_not_a_proof() -> None:
    ledger = ledger_of(batch(2, 0, 20))
    assert fault(ledger.add, forged(other(0, 20, 7)), 0.0).penalty == PENALTY_SIGNATURE
    assert ledger.forked_logs == ()


def test_compacted_entries_survive_a_proof() -> None:
    late = ledger_of(*HONEST)
    early = ledger_of(*HONEST)
    compact_to(late, {ALICE: 512})
    early.add(other(0, 200, 3), 0.0)
    assert decoded(late.add_proof(early.proofs[0]).retract) == (
        EntryRange(ALICE, 512, codes_of(2, 512, 600)),
    )
    assert (early.counts(), late.counts()) == ({}, {ALICE: 512})
    conflict = difference(early, late)
    assert not conflict.is_reachable
    assert conflict.should_yield(unit=4)
    early.adopt(vector_of(late))
    assert early.digest == late.digest


# --- one signature per update ---------------------------------------------------------------------

WIDE = SparseCode(37 * SLICE)
WIDE_LIMITS = adapt_limits(WIDE, LAPTOP)


def wide_update(author: Identity, level: int = 100, rounds: int = 1) -> tuple[SignedBatch, ...]:
    ledger = Ledger(author.peer, SCOPE, WIDE, WIDE_LIMITS)
    ledger.append_own(rounds * WIDE.slices * sparse_entry(WIDE, level))
    return ledger.sign(author, rounds * WIDE.slices, 1)


def test_update_of_many_slices_is_signed_and_verified_once(monkeypatch: pytest.MonkeyPatch) -> None:
    signing = create_autospec(Identity.sign, side_effect=Identity.sign)
    monkeypatch.setattr(Identity, "sign", signing)
    verifying = Mock(wraps=verify)
    chunks = list(wide_update(identity(2)))
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS, verify=verifying)
    random.Random(0).shuffle(chunks)
    for chunk in chunks:
        receiver.add(chunk, 0.0)
    assert receiver.counts() == {ALICE: 37}
    assert (signing.call_count, verifying.call_count) == (1, 1)


def test_batches_are_as_long_as_their_compression_ratio_allows() -> None:
    author = Ledger(identity(2).peer, SCOPE, WIDE, WIDE_LIMITS)
    codes = b"".join(
        count * sparse_entry(WIDE, header=UpdateHeader(compression_ratio=ratio))
        for count, ratio in ((5, 8), (32, 64), (37, 256))
    )
    author.append_own(codes)
    batches = author.sign(identity(2), author.unpublished, SparseSettings.batch_entries)
    assert [batch.count for batch in batches] == [2, 2, 1, 16, 16, 37]
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS)
    for chunk in batches:
        receiver.add(chunk, 0.0)
    assert receiver.digest == author.digest
    assert b"".join(entries.codes for entries in decoded(receiver.ranges_after({}))) == codes


def test_verified_signature_covers_only_the_chunks_of_its_update() -> None:
    first, second, third, *_ = wide_update(identity(2))
    foreign = wide_update(identity(2), level=101)[1]
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS)
    assert receiver.add(first, 0.0).batches
    for bad in (
        replace(second, path=b""),
        replace(second, path=third.path),
        replace(second, path=second.path[:-PATH_HASH_BYTES]),
        replace(second, path=second.path + bytes(PATH_HASH_BYTES)),
        replace(second, payload=foreign.payload),
        replace(third, first=1),
        replace(first, log=BOB),
        replace(foreign, signature=second.signature),
        forged(second),
    ):
        assert fault(receiver.add, bad, 0.0).code is Violation.BAD_SIGNATURE
    assert receiver.counts() == {ALICE: 1}
    assert receiver.add(second, 0.0).batches


def test_chunks_of_two_updates_prove_a_fork() -> None:
    receiver = Ledger(ME, SCOPE, WIDE, WIDE_LIMITS)
    for chunk in wide_update(identity(2), rounds=8):
        receiver.add(chunk, 0.0)
    other = wide_update(identity(2), level=101, rounds=8)
    proof = receiver.add(other[WIDE.log_block + 4], 0.0).proof
    assert proof is not None
    assert receiver.counts() == {ALICE: WIDE.log_block}
    witness = Ledger(identity(3).peer, SCOPE, WIDE, WIDE_LIMITS)
    assert witness.add_proof(proof).proof == proof


@pytest.mark.parametrize("limits", [LAPTOP, EDGE], ids=["laptop", "edge"])
def test_proof_of_two_maximal_chunks_fits_into_a_frame(limits: Limits) -> None:
    path = bytes(PATH_HASHES_MAX * PATH_HASH_BYTES)
    chunk = SignedBatch(ALICE, 0, 1, bytes(PAYLOAD_BYTES_MAX), bytes(64), path)
    message = Equivocation(EquivocationProof(chunk, chunk))
    frame = encode(message)
    assert len(frame) <= TransportLimits().control_frame_bytes_max
    assert decode(frame, limits) == message

    alone = SignedBatches((chunk,), BatchesKind.PUSH)
    assert decode(encode(alone), limits) == alone
    with pytest.raises(RemoteError):
        decode(encode(SignedBatches((chunk, chunk), BatchesKind.PUSH)), limits)
