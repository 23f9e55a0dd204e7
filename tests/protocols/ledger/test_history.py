"""Two nodes agree on whether their histories conflict, and on which of them yields."""

import math
import os
from dataclasses import dataclass, replace
from functools import cache

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.ledger.author_log import POSITION_MAX
from p2pnode.protocols.ledger.history import LogRelation, compare_histories, relate
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.wire.entries import SignedBatch
from tests.support.ledgers import (
    ALICE,
    FULL,
    batch,
    compact_to,
    difference,
    identity,
    ledger_of,
    log_of,
    other,
    vector_of,
)

AUTHORS = (2, 3, 4)
BATCH_ENTRIES = 10
THOROUGHLY = settings(max_examples=int(os.environ.get("LEDGER_EXAMPLES", "100")), deadline=None)


@dataclass(frozen=True)
class Copy:
    """One node's copy of a log: its number of batches, how many are compacted, and its branch."""

    count: int
    compacted: int
    branch: int = 0


@cache
def nth_batch(author: int, index: int, branch: int) -> SignedBatch:
    return batch(author, index * BATCH_ENTRIES, (index + 1) * BATCH_ENTRIES, seed=branch)


def ledger_with(copies: list[Copy]) -> Ledger:
    ledger = ledger_of()
    for author, copy in zip(AUTHORS, copies, strict=False):
        for index in range(copy.count):
            ledger.add(nth_batch(author, index, copy.branch), 0.0)
        compact_to(ledger, {log_of(author): copy.compacted * BATCH_ENTRIES})
    return ledger


def can_merge(first: Copy, second: Copy) -> bool:
    is_forked = first.branch != second.branch and first.count and second.count
    return not is_forked and first.compacted <= second.count and second.compacted <= first.count


copies = st.builds(
    lambda count, compacted, branch: Copy(count, min(count, compacted), branch),
    st.integers(0, 4),
    st.sampled_from([0, 0, 1, 2, 4]),
    st.sampled_from([0, 0, 0, 0, 1]),
)
histories = st.lists(copies, min_size=len(AUTHORS), max_size=len(AUTHORS))


@THOROUGHLY
@given(histories, histories)
@example([Copy(2, 2), Copy(0, 0)], [Copy(0, 0), Copy(2, 2)])  # A tie, with nothing in memory.
@example([Copy(3, 2), Copy(1, 0)], [Copy(1, 0), Copy(3, 2)])
@example([Copy(2, 0)], [Copy(2, 0, branch=1)])
@example([Copy(2, 2)], [Copy(2, 2, branch=1)])
def test_exactly_one_of_two_conflicting_ledgers_yields(
    ours: list[Copy], theirs: list[Copy]
) -> None:
    first = ledger_with(ours)
    second = ledger_with(theirs)
    views = (difference(first, second), difference(second, first))
    if any(view.is_reachable for view in views):
        return
    assert views[0].should_yield(unit=4) != views[1].should_yield(unit=4)
    loser, winner = (first, second) if views[0].should_yield(unit=4) else (second, first)

    loser.adopt(vector_of(winner))
    assert difference(loser, winner).is_reachable
    assert difference(winner, loser).is_reachable


@THOROUGHLY
@given(histories, histories)
@example([Copy(4, 4), Copy(2, 2)], [Copy(4, 0), Copy(3, 2)])
def test_ledgers_conflict_only_if_entries_cannot_merge_them(
    ours: list[Copy], theirs: list[Copy]
) -> None:
    first = ledger_with(ours)
    second = ledger_with(theirs)
    is_mergeable = all(map(can_merge, ours, theirs, strict=False))
    # A fork may show only on the node that has the longer branch.
    assert is_mergeable == (
        difference(first, second).is_reachable and difference(second, first).is_reachable
    )
    if is_mergeable:
        for receiver, sender in ((first, second), (second, first)):
            for log in sender.live:
                for signed_batch in sender.batches_from(log, receiver.count(log), FULL):
                    receiver.add(signed_batch, 0.0)
        assert first.digest == second.digest


def test_rows_show_which_node_lacks_entries() -> None:
    def relation(ledger: Ledger, peer: Ledger) -> LogRelation:
        return relate(ledger, peer.logs[ALICE].row)

    short = ledger_with([Copy(3, 0)])
    long = ledger_with([Copy(6, 0)])
    compacted = ledger_with([Copy(6, 4)])
    forked = ledger_with([Copy(3, 0, branch=1)])
    assert relation(long, compacted) is relation(compacted, long) is LogRelation.SAME
    assert relation(short, long) is relation(ledger_of(), long) is LogRelation.BEHIND
    assert relation(ledger_with([Copy(4, 0)]), compacted) is LogRelation.BEHIND
    assert relation(long, short) is LogRelation.AHEAD
    assert relation(short, forked) is relation(long, forked) is LogRelation.FORKED
    assert relation(forked, long) is LogRelation.BEHIND  # The peer will notice the fork.
    assert relation(short, compacted) is relation(compacted, short) is LogRelation.COMPACTED
    assert relation(ledger_of(), compacted) is LogRelation.COMPACTED
    ended = ledger_of(batch(2, 0, 256), batch(2, 256, 300))
    ended.add(other(256, 300, 260), 0.0)
    assert relation(ended, ledger_of(batch(2, 0, 256), batch(2, 256, 300))) is LogRelation.SAME, (
        "its further entries are refused"
    )


def test_false_row_changes_nothing() -> None:
    ledger = ledger_of(batch(2, 0, 600))
    before = vector_of(ledger)
    row = ledger.logs[ALICE].row
    for lie in (replace(row, count=POSITION_MAX, base=POSITION_MAX), replace(row, head=bytes(16))):
        assert not compare_histories(ledger, [lie], entries=0, digest=ledger.digest).is_reachable
    assert vector_of(ledger) == before


@pytest.mark.parametrize("lag", [0, 2, 20])
def test_tie_is_broken_although_vectors_are_out_of_date(lag: int) -> None:
    """Two equally fast nodes each see a lead of `lag` entries. A round trip takes twice as many."""
    yielding = 0
    for ours, theirs, handicap in ((2, 3, 0), (3, 2, 2 * lag)):
        ledger = ledger_of(batch(ours, 0, 100 + lag))
        peer = ledger_of(batch(theirs, 0, 100))
        rows = [log.row for log in peer.live.values()]
        view = compare_histories(ledger, rows, entries=100, digest=peer.digest)
        yielding += view.should_yield(unit=4, handicap=handicap)
    assert yielding == 1


def test_work_done_apart_is_added_up_only_if_one_side_has_done_little() -> None:
    first = ledger_with([Copy(4, 0), Copy(1, 0)])
    second = ledger_with([Copy(1, 0), Copy(3, 0)])
    for view in (difference(first, second), difference(second, first)):
        assert view.is_too_large(merge_max=19, catch_up_max=100, heard=())
        assert not view.is_too_large(merge_max=20, catch_up_max=100, heard=())
        assert view.is_too_large(merge_max=math.inf, catch_up_max=29, heard=())
    heard = {first.author_tag(identity(3).peer)}
    assert not difference(first, second).is_too_large(merge_max=19, catch_up_max=100, heard=heard)
