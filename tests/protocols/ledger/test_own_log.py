"""The local log across backups and rollbacks, and the adoption of checkpoints."""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger, LedgerChange
from p2pnode.protocols.ledger.log_table import CheckpointRefusal
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.identity import start_of
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE
from tests.support.ledgers import (
    ALICE,
    BOB,
    EVE,
    FULL,
    ME,
    RECIPE,
    SCOPE,
    Replica,
    batch,
    check_equal,
    codes_of,
    identity,
    ledger_of,
    meet_until_quiet,
    other,
    run_of,
)

# --- the local log --------------------------------------------------------------------------------


def test_unsigned_entries_are_invisible_to_peers() -> None:
    ledger = ledger_of()
    codes = codes_of(1, 0, 2500)
    local_log = ledger.own_log
    assert ledger.append_own(local_log, 0, codes) == LedgerChange()
    assert (ledger.next_step, ledger.unpublished, ledger.entries, ledger.rows()) == (
        2500,
        2500,
        0,
        (),
    )
    assert ledger.digest == ledger_of().digest
    assert ledger.batches_from(local_log, 0, FULL) == ()
    assert ledger.ranges_after({}) == (EntryRange(local_log, 0, codes),)
    batches = ledger.sign(identity(1), 600, 256)
    assert [(signed_batch.first, signed_batch.count) for signed_batch in batches] == [
        (0, 256),
        (256, 256),
        (512, 88),
    ]
    assert (ledger.next_step, ledger.unpublished, ledger.entries) == (2500, 1900, 600)
    assert ledger_of(*batches, author=9).digest == ledger.digest
    assert ledger.sign(identity(1), 600, 256) == ()
    # No batch exceeds batch_entries_max.
    assert sum(signed_batch.count for signed_batch in ledger.sign(identity(1), 9999, 5000)) == 1900


def restored(
    batches: tuple[SignedBatch, ...],
    prefixes: tuple[PrefixHash, ...] = (),
    proofs: tuple[EquivocationProof, ...] = (),
) -> Ledger:
    return Ledger(
        ME, SCOPE, RECIPE.rule, LAPTOP, prefixes=prefixes, batches=batches, proofs=proofs, start=99
    )


def test_restored_backup_causes_no_fork() -> None:
    """Each start begins a new log, so a node need not know what it signed after the backup."""
    node = Replica(1)
    friend = Replica(5)
    node.train(codes_of(1, 0, 100))
    node.publish(100, 100)
    backup = list(node.disk.batches)
    node.train(codes_of(1, 100, 150))
    node.publish(150, 25)
    friend.ask(node)
    node.disk.batches = backup
    node.ledger = restored(tuple(backup))
    node.restart()
    node.train(codes_of(1, 0, 70, seed=3))
    node.publish(70, 70)
    meet_until_quiet([node, friend])
    check_equal([node, friend])
    assert sorted(friend.ledger.counts().values()) == [70, 150]
    assert not friend.ledger.forked_logs


def test_rolled_back_process_begins_a_new_log() -> None:
    """A running virtual machine cannot detect that it was restored from a snapshot."""
    node = Replica(1)
    friend = Replica(5)
    node.train(codes_of(1, 0, 300))
    node.publish(280, 256)
    log = node.ledger.own_log
    friend.ask(node)
    # From the other branch.
    friend.receive(
        sign_batch(identity(1), SCOPE, 280, 30, codes_of(1, 280, 310, seed=1), start_of(log))
    )
    node.ask(friend)
    assert (
        node.ledger.own_log > log,
        node.ledger.next_step,
        node.ledger.unpublished,
        node.ledger.forked_logs,
    ) == (True, 0, 0, ())
    node.train(codes_of(1, 0, 10))
    node.publish(10, 10)
    meet_until_quiet([node, friend])
    check_equal([node, friend])


def test_fork_ends_the_log_but_not_its_author() -> None:
    node = Replica(1)
    friend = Replica(5)
    node.train(codes_of(1, 0, 300))
    node.publish(280, 256)
    log = node.ledger.own_log
    node.receive(sign_batch(identity(1), SCOPE, 0, 20, codes_of(1, 0, 20, seed=1), start_of(log)))
    assert (node.ledger.forked_logs, node.ledger.count_forks(ME), node.ledger.next_step) == (
        (log,),
        1,
        0,
    )
    late = EntryRange(log, 300, b"\1\2")  # made meanwhile
    assert node.ledger.append_own(log, 300, late.codes) == LedgerChange(retract=(late,))
    node.train(codes_of(1, 0, 50))
    node.publish(50, 50)
    meet_until_quiet([node, friend])
    check_equal([node, friend])
    assert friend.ledger.counts() == {node.ledger.own_log: 50}


def test_clones_of_a_process_choose_different_logs() -> None:
    copies = [Replica(1), Replica(1)]
    friend = Replica(5)
    for seed, copy in enumerate(copies):
        copy.train(codes_of(1, 0, 300, seed=seed))
        copy.publish(300, 256)
    meet_until_quiet([*copies, friend])
    assert copies[0].ledger.own_log != copies[1].ledger.own_log
    assert friend.ledger.count_forks(ME) == 1


def test_incremental_digest_equals_a_fresh_digest() -> None:
    """The digest is updated as logs are added, extended and removed, in any order."""
    ledger = ledger_of()
    seen = set()
    batches = [batch(number, 0, 20 + number) for number in (9, 2, 7, 5, 3, 8, 4, 6)]
    for signed_batch in batches:
        ledger.add(signed_batch, 0.0)
        seen.add(ledger.digest)
    for attacker in (5, 9, 2):
        ledger.add_proof(EquivocationProof(batch(attacker, 0, 5), batch(attacker, 0, 5, seed=1)))
        seen.add(ledger.digest)
    assert len(seen) == 11
    assert (
        ledger.digest
        == ledger_of(
            *(
                signed_batch
                for signed_batch in reversed(batches)
                if signed_batch.log in ledger.counts()
            )
        ).digest
    )
    assert len(ledger.counts()) == 5


def test_handles_an_inconsistent_saved_ledger() -> None:
    # The rest can be fetched again.
    assert restored((batch(2, 0, 10), batch(2, 20, 30))).counts() == {ALICE: 10}
    assert restored((replace(batch(2, 0, 10), payload=b"\x01" * 10),)).counts() == {}, (
        "corrupted entries are left out"
    )
    with pytest.raises(ValueError, match="saved ledger") as caught:
        restored((sign_batch(identity(2), SCOPE, 0, 10, b"\x80" * 10),))
    assert caught.value.__cause__.penalty == PENALTY_MALFORMED
    with pytest.raises(ValueError, match=CheckpointRefusal.DUPLICATE_LOG.value):
        restored((), (PrefixHash(ALICE, 256, bytes(32)), PrefixHash(ALICE, 256, b"b" + bytes(31))))
    with pytest.raises(ValueError, match="saved ledger") as caught:
        restored((), (), (EquivocationProof(batch(2, 0, 10), batch(2, 0, 10)),))
    assert caught.value.__cause__.penalty == PENALTY_SIGNATURE
    # Both signed: that is a proof.
    assert restored((batch(2, 0, 20), other(0, 20, 3))).forked_logs == (ALICE,)


# --- checkpoints ----------------------------------------------------------------------------------


def test_compaction_requires_matching_entries() -> None:
    ledger = ledger_of(batch(2, 0, 600), batch(3, 0, 600))
    vector = ledger.vector_at({ALICE: 512, BOB: 256})
    assert [prefix.count for prefix in sorted(vector, key=lambda prefix: -prefix.count)] == [
        512,
        256,
    ]
    before = ledger.digest
    for bad in (
        (*vector, PrefixHash(EVE, 256, b"c" * 32)),
        (replace(vector[0], chain=b"c" * 32),),
        (replace(vector[0], count=768),),
    ):
        with pytest.raises(ValueError, match=r"at (256|512|768) "):
            ledger.compact(bad)
    assert ledger.checkpoint_vector == ()
    ledger.compact(vector)
    ledger.compact(vector)  # no change
    assert (ledger.checkpoint_vector, ledger.digest, ledger.entries) == (vector, before, 1200)
    late = ledger.vector_at({ALICE: 512, BOB: 512})
    ledger.add(run_of(3, 590, b"\1" * 10), 0.0)
    ledger.compact(late)
    ledger = ledger_of(batch(2, 0, 600))
    late = ledger.vector_at({ALICE: 512})
    ledger.add(other(0, 600, 300), 0.0)
    # A proof came while the checkpoint was made.
    with pytest.raises(ValueError, match="at 512 "):
        ledger.compact(late)


def test_adopts_newer_checkpoints_and_refuses_older_or_malformed_ones() -> None:
    far = ledger_of(batch(2, 0, 1000), batch(3, 0, 1000))
    far.compact(far.vector_at({ALICE: 768, BOB: 256}))
    node = ledger_of(batch(2, 0, 900), batch(4, 0, 20))
    node.append_own(node.own_log, 0, b"\5\6")
    change = node.adopt(far.checkpoint_vector)
    assert set(change.add) == {
        EntryRange(ALICE, 768, codes_of(2, 768, 900)),
        EntryRange(EVE, 0, codes_of(4, 0, 20)),
        EntryRange(node.own_log, 0, b"\5\6"),
    }
    assert node.counts() == {ALICE: 900, BOB: 256, EVE: 20}
    behind = ledger_of(batch(2, 0, 1000))
    behind.compact(behind.vector_at({ALICE: 512}))
    assert node.refusal(behind.checkpoint_vector) is node.refusal(()) is CheckpointRefusal.BEHIND
    with pytest.raises(ValueError, match=CheckpointRefusal.BEHIND.value):
        node.adopt(behind.checkpoint_vector)
    assert node.refusal((*far.checkpoint_vector, far.checkpoint_vector[0]))
    assert node.refusal((replace(far.checkpoint_vector[0], count=-1),))
    assert node.refusal((replace(far.checkpoint_vector[0], chain=b""),))
    attacker = ledger_of(other(0, 1000, 100), batch(3, 0, 256))
    assert attacker.refusal(far.checkpoint_vector) is None
    # The swarm has settled on the other branch; the later entries are identical.
    attacker.adopt(far.checkpoint_vector)
    meet = ledger_of(batch(2, 0, 1000), batch(3, 0, 256))
    assert attacker.digest == meet.digest


def test_checkpoint_ahead_of_the_local_log_begins_a_new_log() -> None:
    node = ledger_of()
    node.append_own(node.own_log, 0, codes_of(1, 0, 100))
    past = ledger_of(sign_batch(identity(1), SCOPE, 0, 600, codes_of(1, 0, 600)), author=9)
    past.compact(past.vector_at(past.counts()))
    assert node.adopt(past.checkpoint_vector).add == ()
    assert (node.next_step, node.unpublished, node.digest) == (0, 0, past.digest), "a new log"


@pytest.mark.parametrize("seed", range(3))
def test_converges_after_a_fork_below_some_checkpoints(seed: int) -> None:
    """One node compacts a branch, a second learns of the fork, and a third knows of neither.

    All nodes converge on the checkpoint's branch.
    """
    replicas = [Replica(number) for number in (5, 6, 7)]
    for replica in replicas[:2]:
        replica.receive(batch(2, 0, 1000), batch(3, 0, 300))
    replicas[0].compact(replicas[0].ledger.vector_at({ALICE: 768}))
    replicas[(1, 2, 0)[seed]].receive(other(0, 900, 10))
    replicas[2].receive(other(0, 40, 30))
    meet_until_quiet(replicas)
    check_equal(replicas)
    assert replicas[0].ledger.counts() == {ALICE: 768, BOB: 300}
