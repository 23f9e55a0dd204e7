"""Compacting and forgetting bound a ledger's memory, and change neither its digest nor its sum."""

from dataclasses import replace

import pytest

from p2pnode.protocols.ledger.author_log import POSITION_MAX
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS, PrefixHash
from p2pnode.protocols.wire.identity import LogId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.ledgers import (
    ALICE,
    BOB,
    ME,
    batch,
    compact_to,
    difference,
    identity,
    ledger_of,
    other,
    vector_of,
)

LITTLE_MEMORY = replace(LAPTOP, ledger_bytes_max=15_000)  # 30 batches of 20 entries.
FEW_LOGS = replace(LAPTOP, ledger_logs_max=16)
CHAIN = bytes(32)


def compact(ledger: Ledger) -> list[LogId]:
    """Compact a ledger whose entries are all in the sum."""
    return ledger.compact(ledger.counts(), keep=ledger.own_log)


def after_many_starts(starts: int) -> tuple[Ledger, Ledger, list[LogId]]:
    """Return a ledger that has forgotten logs, its unlimited twin, and the forgotten logs."""
    ledger = ledger_of(limits=FEW_LOGS)
    ledger.append_own(b"\1\2")
    twin = ledger_of(*ledger.sign(identity(1), 2, 2), author=9)
    forgotten = []
    for start in range(starts):
        for receiver in (ledger, twin):
            assert receiver.add(batch(2, 0, 5, start=start), 0.0)
        forgotten += compact(ledger)
        assert (ledger.digest, ledger.entries) == (twin.digest, twin.entries)
    return ledger, twin, forgotten


def test_compaction_keeps_the_digest_and_bounds_memory() -> None:
    ledger = ledger_of(limits=LITTLE_MEMORY)
    twin = ledger_of()
    for first in range(0, 2000, 20):
        for author in (2, 3):
            for receiver in (ledger, twin):
                assert receiver.add(batch(author, first, first + 20), 0.0)
            compact(ledger)
            assert (ledger.digest, ledger.entries) == (twin.digest, twin.entries)
            assert ledger.memory_bytes <= 2 / 3 * LITTLE_MEMORY.ledger_bytes_max
            assert ledger.uncompacted_entries >= min(ledger.entries, 200), "a third is retained"
    assert ledger.compactions == 17
    assert vector_of(ledger) == vector_of(twin)


def test_compaction_drops_the_oldest_entries_that_are_in_the_sum() -> None:
    ledger = ledger_of(limits=LITTLE_MEMORY)
    for author in (2, 3, 4):
        for first in range(0, 140, 20):
            ledger.add(batch(author, first, first + 20), 0.0)
    ledger.compact({}, keep=ledger.own_log)
    assert (ledger.uncompacted_entries, ledger.compactions) == (420, 0)
    ledger.compact(ledger.counts() | {ALICE: 40}, keep=ledger.own_log)
    assert [log.base.count for log in ledger.logs.values()] == [40, 140, 40]


def test_forgets_the_longest_idle_logs_but_never_the_local_log() -> None:
    ledger, _, forgotten = after_many_starts(50)
    assert len(ledger.logs) < FEW_LOGS.ledger_logs_max
    assert forgotten == [log_id(identity(2).peer, start) for start in range(51 - len(ledger.logs))]
    assert ledger.count(ledger.own_log) == 2
    assert vector_of(ledger)[0].log == FORGOTTEN_LOGS
    assert vector_of(ledger)[0].count == 5 * len(forgotten)


def test_logs_with_entries_outside_the_sum_are_not_forgotten() -> None:
    ledger = ledger_of(*(batch(2, 0, 5, start=start) for start in range(15)), limits=FEW_LOGS)
    assert ledger.compact({}, keep=ledger.own_log) == []
    assert ledger.uncompacted_entries == 75


def test_forgotten_logs_are_not_requested_from_a_peer_that_still_lists_them() -> None:
    """Their entries are in the sum, and would be applied twice."""
    ledger, twin, _ = after_many_starts(50)
    assert not difference(ledger, twin).is_reachable, "the peer still has their entries"
    compact_to(twin, twin.counts())
    for found in (difference(ledger, twin), difference(twin, ledger)):
        assert found.is_reachable
        assert found.ahead.total() == found.behind.total() == 0


def test_a_recently_forgotten_log_is_not_added_again_if_a_peer_pushes_it() -> None:
    ledger, _, forgotten = after_many_starts(50)
    digest = ledger.digest
    assert not ledger.add(batch(2, 0, 5, start=len(forgotten) - 1), 1e6)
    assert ledger.digest == digest


def test_checkpoint_with_forgotten_logs_replaces_their_entries() -> None:
    """The adopter must not keep those entries as if they came after the checkpoint."""
    ledger, twin, _ = after_many_starts(50)
    vector = vector_of(ledger)
    assert twin.losses(vector, 1000) == (0, 0)
    twin.adopt(vector)
    assert (twin.digest, twin.entries) == (ledger.digest, ledger.entries)
    assert twin.ranges_after({prefix.log: prefix.count for prefix in vector}) == ()


def test_continues_a_checkpoint_while_all_later_entries_are_in_memory() -> None:
    ledger = ledger_of(batch(2, 0, 256))
    vector = vector_of(ledger)
    for later in (batch(2, 256, 300), batch(3, 0, 10)):
        ledger.add(later, 0.0)
    assert ledger.continues(())
    compact_to(ledger, {ALICE: 256})
    assert ledger.continues(vector)
    assert not ledger.continues(())
    compact_to(ledger, {BOB: 10})
    assert not ledger.continues(vector)

    vector = vector_of(ledger)
    assert ledger.continues(vector)
    ledger.adopt(vector_of(ledger_of(other(0, 300, 260))))
    assert not ledger.continues(vector), "the checkpoint has another branch"


def test_does_not_continue_a_checkpoint_after_forgetting_logs() -> None:
    ledger, twin, _ = after_many_starts(50)
    assert ledger.continues(vector_of(ledger))
    assert not ledger.continues(vector_of(ledger)[1:])
    assert not ledger.continues(vector_of(twin))


@pytest.mark.parametrize(
    "vector",
    [
        [PrefixHash(ALICE, 1, CHAIN), PrefixHash(ALICE, 2, CHAIN)],
        [PrefixHash(FORGOTTEN_LOGS, 1, CHAIN), PrefixHash(FORGOTTEN_LOGS, 2, CHAIN)],
        [PrefixHash(ALICE, 0, CHAIN)],
        [PrefixHash(ALICE, -1, CHAIN)],
        [PrefixHash(ALICE, POSITION_MAX + 1, CHAIN)],
        [PrefixHash(FORGOTTEN_LOGS, POSITION_MAX + 1, CHAIN)],
        [PrefixHash(ALICE, 1, b"")],
        [PrefixHash(ALICE, 1, bytes(33))],
        [PrefixHash(log_id(ME, 1 << 56), 1, CHAIN)],
        [PrefixHash(LogId(ALICE[:32]), 1, CHAIN)],
        [PrefixHash(LogId(ALICE + b"x"), 1, CHAIN)],
        [PrefixHash(log_id(ME, start), 1, CHAIN) for start in range(17)],
    ],
)
def test_cannot_hold_a_malformed_or_oversized_vector(vector: list[PrefixHash]) -> None:
    ledger = ledger_of(batch(2, 0, 10), limits=FEW_LOGS)
    assert not ledger.can_hold(vector)


def test_survives_the_most_extreme_vector_that_it_can_hold() -> None:
    ledger = ledger_of(batch(2, 0, 10), limits=FEW_LOGS)
    logs = [FORGOTTEN_LOGS, *(log_id(ME, start) for start in range(16))]
    vector = [PrefixHash(log, POSITION_MAX, b"\xff" * 32) for log in logs]
    assert ledger.can_hold(vector)
    assert min(ledger.losses(vector, 0)) >= 0
    ledger.adopt(vector)
    assert compact(ledger)
    ledger.append_own(b"\1\2")
    assert ledger.sign(identity(1), 2, 2)[0].first == 0
    assert ledger.add(batch(3, 0, 10), 0.0)
    assert ledger.can_hold(vector_of(ledger)), "the node can restart from its next checkpoint"


def test_checkpoint_records_which_logs_have_been_idle_longest() -> None:
    """A log that is still growing must not be forgotten, or its entries would be applied again."""
    newest_last = [batch(2, 0, 5, start=start) for start in reversed(range(15))]
    vector = vector_of(ledger_of(*newest_last))
    adopter = ledger_of(limits=FEW_LOGS)
    adopter.adopt(vector)
    assert compact(adopter) == [oldest.log for oldest in newest_last[:3]]
