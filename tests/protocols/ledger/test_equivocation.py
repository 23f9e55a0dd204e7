"""Proofs of equivocation: what counts as one, what it voids, and that all nodes agree."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.ledger.ledger import NO_CHANGE, LedgerChange
from p2pnode.protocols.ledger.log_comparison import LogRelation
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, SignedBatch
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.ledgers import ALICE, BOB, FULL, batch, codes_of, fault, forged, ledger_of, other

# --- forks ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lie", "count"),
    [
        (other(0, 600, 599), 512),  # same range, at the tip
        (other(590, 620, 599), 512),  # across the tip
        (other(0, 10, 3), 0),  # deep
        (other(200, 300, 256), 256),  # other boundaries, at a block's edge
        (other(200, 300, 255), 0),
    ],
)
def test_conflicting_entries_void_the_log_from_their_block(lie: SignedBatch, count: int) -> None:
    ledger = ledger_of(batch(2, 0, 300), batch(2, 300, 600), batch(3, 0, 50))
    change = ledger.add(lie, 0.0)
    assert ledger.counts() == ({ALICE: count, BOB: 50} if count else {BOB: 50})
    assert change.retract == (EntryRange(ALICE, count, codes_of(2, count, 600)),)
    assert (change.add, change.batches, ledger.forked_logs) == ((), (), (ALICE,))
    assert change.proof is not None
    other_node = ledger_of(batch(2, 0, 600), batch(3, 0, 50))
    assert other_node.add_proof(change.proof).retract == change.retract
    assert (other_node.digest, other_node.proofs_digest) == (ledger.digest, ledger.proofs_digest)
    # A node without her entries accepts only that prefix later.
    stranger = ledger_of(batch(3, 0, 50))
    assert stranger.add_proof(change.proof) == LedgerChange(proof=change.proof)
    stranger.add(batch(2, 0, 300), 0.0)
    stranger.add(batch(2, 300, 600), 0.0)
    assert stranger.digest == ledger.digest


def test_void_entries_stay_void_and_are_not_served() -> None:
    ledger = ledger_of(batch(2, 0, 300), batch(2, 300, 600))
    ledger.add(other(0, 600, 580), 0.0)
    # Signed as a whole.
    assert [
        (signed_batch.first, signed_batch.count)
        for signed_batch in ledger.batches_from(ALICE, 0, FULL)
    ] == [
        (0, 300),
        (300, 300),
    ]
    ledger.add(other(0, 600, 290), 0.0)
    assert [
        (signed_batch.first, signed_batch.count)
        for signed_batch in ledger.batches_from(ALICE, 0, FULL)
    ] == [(0, 300)]
    assert ledger.batches_from(ALICE, 256, FULL) == ()
    assert ledger.add(batch(2, 300, 600), 0.0) is NO_CHANGE
    assert ledger.add(batch(2, 200, 600), 0.0) is NO_CHANGE
    assert ledger.add(other(0, 600, 300), 0.0) is NO_CHANGE  # An earlier fork is already known.
    assert ledger.ranges_after({}) == (EntryRange(ALICE, 0, codes_of(2, 0, 256)),)


def test_attacker_causes_at_most_one_rollback_per_block() -> None:
    """Otherwise an author could make every node roll back one entry at a time."""
    ledger = ledger_of(batch(2, 0, 1000))
    changes = [ledger.add(other(0, 1000, step), 0.0) for step in range(999, -1, -1)]
    assert sum(change.proof is not None for change in changes) == 4
    assert len(ledger.proofs) == 1


def test_accepts_only_valid_proofs() -> None:
    honest = batch(2, 0, 20)
    lie = other(0, 20, 7)
    ledger = ledger_of(honest)
    for bad in (
        EquivocationProof(honest, honest),
        EquivocationProof(honest, batch(2, 10, 30)),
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
    late = ledger_of(batch(2, 0, 1000))
    early = ledger_of(batch(2, 0, 1000))
    late.compact((late.prefix_at(ALICE, 512),))
    early.add(other(0, 1000, 3), 0.0)
    assert late.add_proof(early.proofs[0]).retract == (
        EntryRange(ALICE, 512, codes_of(2, 512, 1000)),
    )
    assert (early.counts(), late.counts()) == ({}, {ALICE: 512})
    row = late.row(ALICE)
    assert row is not None
    assert early.compare(row).kind is LogRelation.BELOW
    assert early.adopt(late.checkpoint_vector) == NO_CHANGE
    assert early.digest == late.digest
