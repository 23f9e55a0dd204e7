"""The local log across backups, rollbacks and forks."""

import pytest

from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import start_of
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.ledgers import (
    ALICE,
    BOB,
    FULL,
    SCOPE,
    Replica,
    batch,
    check_equal,
    codes_of,
    compact_to,
    decoded,
    identity,
    ledger_of,
    meet_until_quiet,
    other,
    vector_of,
)

# --- the local log --------------------------------------------------------------------------------


def test_unsigned_entries_are_invisible_to_peers() -> None:
    ledger = ledger_of()
    codes = codes_of(1, 0, 2500)
    local_log = ledger.own_log
    ledger.append_own(codes)
    assert (ledger.next_position, ledger.unpublished, ledger.entries) == (2500, 2500, 0)
    assert ledger.logs == {}
    assert ledger.digest == ledger_of().digest
    assert ledger.batches_from(local_log, 0, FULL) == ()
    assert decoded(ledger.ranges_after({})) == (EntryRange(local_log, 0, codes),)
    batches = ledger.sign(identity(1), 600, 256)
    assert [(signed_batch.first, signed_batch.count) for signed_batch in batches] == [
        (0, 256),
        (256, 256),
        (512, 88),
    ]
    assert (ledger.next_position, ledger.unpublished, ledger.entries) == (2500, 1900, 600)
    assert ledger_of(*batches, author=9).digest == ledger.digest
    assert ledger.sign(identity(1), 0, 256) == ()
    rest = ledger.sign(identity(1), 9999, 5000)
    assert [part.count for part in rest] == [LAPTOP.batch_entries_max, 876]


def test_restored_backup_causes_no_fork() -> None:
    """Each start begins a new log, so a node need not know what it signed after the backup."""
    node = Replica(1)
    friend = Replica(5)
    node.train(codes_of(1, 0, 100))
    node.publish(100, 100)
    backup = list(node.disk.batches)
    node.train(codes_of(1, 100, 150))
    node.publish(50, 25)
    friend.ask(node)
    node.disk.batches = backup
    node.restart()
    node.train(codes_of(1, 0, 70, seed=3))
    node.publish(70, 70)
    meet_until_quiet([node, friend])
    check_equal([node, friend])
    assert sorted(friend.ledger.counts().values()) == [70, 150]
    assert node.adoptions == friend.adoptions == 0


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
    assert (node.ledger.own_log > log, node.ledger.next_position) == (True, 0)
    node.train(codes_of(1, 0, 10))
    node.publish(10, 10)
    meet_until_quiet([node, friend])
    check_equal([node, friend])


def test_clones_of_a_process_choose_different_logs() -> None:
    copies = [Replica(1), Replica(1)]
    friend = Replica(5)
    for seed, copy in enumerate(copies):
        copy.train(codes_of(1, 0, 300, seed=seed))
        copy.publish(300, 256)
    meet_until_quiet([*copies, friend])
    assert copies[0].ledger.own_log != copies[1].ledger.own_log
    check_equal([*copies, friend])


def test_incremental_digest_equals_a_fresh_digest() -> None:
    """The digest is updated as logs are added, and extended, in any order."""
    ledger = ledger_of()
    seen = set()
    batches = [batch(number, 0, 20 + number) for number in (9, 2, 7, 5, 3, 8, 4, 6)]
    for signed_batch in batches:
        ledger.add(signed_batch, 0.0)
        seen.add(ledger.digest)
    assert len(seen) == len(batches)
    assert ledger.digest == ledger_of(*reversed(batches)).digest


def test_checkpoint_ahead_of_the_local_log_begins_a_new_log() -> None:
    node = ledger_of()
    log = node.own_log
    node.append_own(codes_of(1, 0, 100))
    past = ledger_of(batch(1, 0, 600), author=9)
    node.adopt(vector_of(past))
    assert node.own_log != log
    assert (node.next_position, node.unpublished, node.digest) == (0, 0, past.digest)


@pytest.mark.parametrize(("merge_max", "is_kept"), [(100, True), (99, False)])
def test_giving_up_signed_entries_begins_a_new_log(merge_max: int, is_kept: bool) -> None:
    """Otherwise the node would sign those steps a second time (invariant S3)."""
    node = ledger_of()
    log = node.own_log
    node.append_own(codes_of(1, 0, 150))
    shared, _, _ = node.sign(identity(1), 150, 50)
    node.adopt(vector_of(ledger_of(shared, batch(2, 0, 900), author=9)), merge_max)
    assert node.counts() == {log: 150 if is_kept else 50, ALICE: 900}
    assert (node.own_log == log, node.next_position) == (is_kept, 150 if is_kept else 0)


@pytest.mark.parametrize("informed", range(3))
def test_converges_after_a_fork_below_compacted_entries(informed: int) -> None:
    """One node compacts a branch, a second holds it, and a third holds another branch.

    All nodes converge on the compacted branch.
    """
    replicas = [Replica(number) for number in (5, 6, 7)]
    for replica in replicas[:2]:
        replica.receive(batch(2, 0, 768), batch(2, 768, 1000), batch(3, 0, 300))
    compact_to(replicas[0].ledger, {ALICE: 768})
    replicas[informed].receive(other(0, 900, 10))
    replicas[2].receive(other(0, 40, 30))
    meet_until_quiet(replicas)
    check_equal(replicas)
    assert replicas[0].ledger.counts() == {ALICE: 1000, BOB: 300}
