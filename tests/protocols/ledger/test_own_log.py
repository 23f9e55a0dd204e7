"""Our own log, before and after disasters, and checkpoints: what a ledger forgets, and what it
takes from checkpoints.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger, LedgerChange
from p2pnode.protocols.wire.entries import EntryRange, EquivocationProof, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import start_of
from p2pnode.protocols.wire.limits import LAPTOP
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

# --- our own --------------------------------------------------------------------------------------


def test_our_own_are_seen_by_nobody_until_they_are_signed() -> None:
    ledger = ledger_of()
    codes = codes_of(1, 0, 2500)
    mine = ledger.own_log
    assert ledger.own(mine, 0, codes) == LedgerChange()
    assert (ledger.next_step, ledger.unpublished, ledger.entries, ledger.rows()) == (
        2500,
        2500,
        0,
        (),
    )
    assert ledger.digest == ledger_of().digest
    assert ledger.batches_from(mine, 0, FULL) == ()
    assert ledger.ranges_after({}) == (EntryRange(mine, 0, codes),)
    batches = ledger.sign(identity(1), 600, 256)
    assert [(one.first, one.count) for one in batches] == [(0, 256), (256, 256), (512, 88)]
    assert (ledger.next_step, ledger.unpublished, ledger.entries) == (2500, 1900, 600)
    assert ledger_of(*batches, author=9).digest == ledger.digest
    assert ledger.sign(identity(1), 600, 256) == ()
    # No run above batch_entries_max.
    assert sum(one.count for one in ledger.sign(identity(1), 9999, 5000)) == 1900


def restored(
    batches: tuple[SignedBatch, ...],
    prefixes: tuple[PrefixHash, ...] = (),
    proofs: tuple[EquivocationProof, ...] = (),
) -> Ledger:
    return Ledger(ME, SCOPE, RECIPE.rule, LAPTOP, prefixes, batches, proofs, start=99)


def test_a_restored_backup_contradicts_nothing() -> None:
    """Each start begins a new log, so a node needn't know what it signed after the backup was
    made.
    """
    node = Replica(1)
    friend = Replica(5)
    node.probe(codes_of(1, 0, 100))
    node.say(100, 100)
    backup = list(node.disk.batches)
    node.probe(codes_of(1, 100, 150))
    node.say(150, 25)
    friend.ask(node)
    node.disk.batches = backup
    node.ledger = restored(tuple(backup))
    node.restart()
    node.probe(codes_of(1, 0, 70, seed=3))
    node.say(70, 70)
    meet_until_quiet([node, friend])
    check_equal([node, friend])
    assert sorted(friend.ledger.counts().values()) == [70, 150]
    assert not friend.ledger.ended


def test_who_runs_on_from_an_old_picture_of_itself_begins_another_log() -> None:
    """As a virtual machine that is put back while it runs: it can't notice that by itself."""
    node = Replica(1)
    friend = Replica(5)
    node.probe(codes_of(1, 0, 300))
    node.say(280, 256)
    log = node.ledger.own_log
    friend.ask(node)
    # Of the other future.
    friend.hear(
        sign_batch(identity(1), SCOPE, 280, 30, codes_of(1, 280, 310, seed=1), start_of(log))
    )
    node.ask(friend)
    assert (
        node.ledger.own_log > log,
        node.ledger.next_step,
        node.ledger.unpublished,
        node.ledger.ended,
    ) == (True, 0, 0, ())
    node.probe(codes_of(1, 0, 10))
    node.say(10, 10)
    meet_until_quiet([node, friend])
    check_equal([node, friend])


def test_a_fork_ends_one_log_and_not_its_author() -> None:
    node = Replica(1)
    friend = Replica(5)
    node.probe(codes_of(1, 0, 300))
    node.say(280, 256)
    log = node.ledger.own_log
    node.hear(sign_batch(identity(1), SCOPE, 0, 20, codes_of(1, 0, 20, seed=1), start_of(log)))
    assert (node.ledger.ended, node.ledger.forks(ME), node.ledger.next_step) == ((log,), 1, 0)
    late = EntryRange(log, 300, b"\1\2")  # made meanwhile
    assert node.ledger.own(log, 300, late.codes) == LedgerChange(retract=(late,))
    node.probe(codes_of(1, 0, 50))
    node.say(50, 50)
    meet_until_quiet([node, friend])
    check_equal([node, friend])
    assert friend.ledger.counts() == {node.ledger.own_log: 50}


def test_two_copies_that_ran_on_from_one_picture_choose_different_logs() -> None:
    copies = [Replica(1), Replica(1)]
    friend = Replica(5)
    for seed, copy in enumerate(copies):
        copy.probe(codes_of(1, 0, 300, seed=seed))
        copy.say(300, 256)
    meet_until_quiet([*copies, friend])
    assert copies[0].ledger.own_log != copies[1].ledger.own_log
    assert friend.ledger.forks(ME) == 1


def test_the_digest_is_that_of_a_ledger_that_was_made_at_once() -> None:
    """It is kept while authors come, grow and go; one that heard all in another order, and never
    looked, has the same.
    """
    ledger = ledger_of()
    seen = set()
    batches = [batch(number, 0, 20 + number) for number in (9, 2, 7, 5, 3, 8, 4, 6)]
    for one in batches:
        ledger.add(one, 0.0)
        seen.add(ledger.digest)
    for attacker in (5, 9, 2):
        ledger.convict(EquivocationProof(batch(attacker, 0, 5), batch(attacker, 0, 5, seed=1)))
        seen.add(ledger.digest)
    assert len(seen) == 11
    assert (
        ledger.digest
        == ledger_of(*(one for one in reversed(batches) if one.log in ledger.counts())).digest
    )
    assert len(ledger.counts()) == 5


def test_a_disk_that_contradicts_itself() -> None:
    # The rest can be had again.
    assert restored((batch(2, 0, 10), batch(2, 20, 30))).counts() == {ALICE: 10}
    assert restored((replace(batch(2, 0, 10), payload=b"\x01" * 10),)).counts() == {}, (
        "what the disk has altered is left out"
    )
    with pytest.raises(ValueError, match="fit"):
        restored((sign_batch(identity(2), SCOPE, 0, 10, b"\x80" * 10),))
    with pytest.raises(ValueError, match="two logs"):
        restored((), (PrefixHash(ALICE, 256, bytes(32)), PrefixHash(ALICE, 256, b"b" + bytes(31))))
    with pytest.raises(ValueError, match="contradict"):
        restored((), (), (EquivocationProof(batch(2, 0, 10), batch(2, 0, 10)),))
    # Both signed: that is a proof.
    assert restored((batch(2, 0, 20), other(0, 20, 3))).ended == (ALICE,)


# --- checkpoints ----------------------------------------------------------------------------------


def test_a_cut_must_be_of_our_entries_when_it_is_made() -> None:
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
        with pytest.raises(ValueError, match=r"mark|cut"):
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
    with pytest.raises(ValueError, match="no mark at 512"):
        ledger.compact(late)


def test_snapshots_ahead_behind_unknown_and_of_another_log() -> None:
    far = ledger_of(batch(2, 0, 1000), batch(3, 0, 1000))
    far.compact(far.vector_at({ALICE: 768, BOB: 256}))
    node = ledger_of(batch(2, 0, 900), batch(4, 0, 20))
    node.own(node.own_log, 0, b"\5\6")
    change = node.adopt(far.checkpoint_vector)
    assert set(change.add) == {
        EntryRange(ALICE, 768, codes_of(2, 768, 900)),
        EntryRange(EVE, 0, codes_of(4, 0, 20)),
        EntryRange(node.own_log, 0, b"\5\6"),
    }
    assert node.counts() == {ALICE: 900, BOB: 256, EVE: 20}
    behind = ledger_of(batch(2, 0, 1000))
    behind.compact(behind.vector_at({ALICE: 512}))
    assert node.refusal(behind.checkpoint_vector) == node.refusal(()) == "behind ours"
    with pytest.raises(ValueError, match="behind ours"):
        node.adopt(behind.checkpoint_vector)
    assert node.refusal((*far.checkpoint_vector, far.checkpoint_vector[0]))
    assert node.refusal((replace(far.checkpoint_vector[0], count=-1),))
    assert node.refusal((replace(far.checkpoint_vector[0], chain=b""),))
    attacker = ledger_of(other(0, 1000, 100), batch(3, 0, 256))
    assert attacker.refusal(far.checkpoint_vector) == ""
    # The swarm has settled on the other log; what was said after that is the same.
    attacker.adopt(far.checkpoint_vector)
    meet = ledger_of(batch(2, 0, 1000), batch(3, 0, 256))
    assert attacker.digest == meet.digest


def test_our_own_log_in_a_snapshot_that_knows_more_of_it_than_we_do() -> None:
    node = ledger_of()
    node.own(node.own_log, 0, codes_of(1, 0, 100))
    past = ledger_of(sign_batch(identity(1), SCOPE, 0, 600, codes_of(1, 0, 600)), author=9)
    past.compact(past.vector_at(past.counts()))
    assert node.adopt(past.checkpoint_vector).add == ()
    assert (node.next_step, node.unpublished, node.digest) == (0, 0, past.digest), "a new log"


@pytest.mark.parametrize("seed", range(3))
def test_deep_forks_below_the_cuts_of_some(seed: int) -> None:
    """One has compacted what another then learns to be a lie, a third knows neither: all end with
    the checkpoint's.
    """
    replicas = [Replica(number) for number in (5, 6, 7)]
    for replica in replicas[:2]:
        replica.hear(batch(2, 0, 1000), batch(3, 0, 300))
    replicas[0].compact(replicas[0].ledger.vector_at({ALICE: 768}))
    replicas[(1, 2, 0)[seed]].hear(other(0, 900, 10))
    replicas[2].hear(other(0, 40, 30))
    meet_until_quiet(replicas)
    check_equal(replicas)
    assert replicas[0].ledger.counts() == {ALICE: 768, BOB: 300}
