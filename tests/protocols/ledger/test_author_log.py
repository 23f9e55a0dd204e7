"""A single log: the hash chain, compaction and truncation."""

from hashlib import sha256
from itertools import pairwise

from p2pnode.protocols.ledger.author_log import (
    HEAD_BYTES,
    LOG_CONTEXT,
    SIZE_BYTES,
    TOTAL_SIZE_MAX,
    AuthorLog,
    total_size,
)
from p2pnode.protocols.wire.entries import AuthorSummary, PrefixHash
from tests.support.ledgers import ALICE, SCOPE, batch

TAG = bytes(20)


def log_of(*boundaries: int) -> AuthorLog:
    """Build a log of batches between these steps, in which every entry has size 3."""
    log = AuthorLog(SCOPE, ALICE, TAG)
    for first, last in pairwise(boundaries):
        log.append(batch(2, first, last), size=3 * (last - first), arrival=last)
    return log


def test_chain_matches_its_specification() -> None:
    chain = sha256(LOG_CONTEXT + SCOPE + ALICE).digest()[:22] + bytes(2 + SIZE_BYTES)
    log = log_of(0, 250, 600)
    for first, last in ((0, 250), (250, 600)):
        assert log.prefix_at(first) == PrefixHash(ALICE, first, chain)
        hashed = chain + (last - first).to_bytes(4, "big") + batch(2, first, last).payload
        chain = sha256(hashed).digest()[:22] + bytes(2) + (3 * last).to_bytes(SIZE_BYTES, "big")
    assert log.row == AuthorSummary(TAG, 0, 600, chain[:HEAD_BYTES])
    assert total_size(log.chain) == 1800


def test_total_size_saturates() -> None:
    log = log_of(0)
    log.base = PrefixHash(ALICE, 10, b"\xff" * 32)
    log.append(batch(2, 10, 20), size=TOTAL_SIZE_MAX, arrival=1)
    assert total_size(log.chain) == TOTAL_SIZE_MAX


def test_compaction_drops_whole_batches_and_preserves_later_hashes() -> None:
    log = log_of(0, 250, 700, 1100)
    whole = log_of(0, 250, 700, 1100)
    assert [stored.end for stored in log.compact(699)] == [250]
    assert log.base == whole.prefix_at(250)
    for count in (250, 700, 1100):
        assert log.prefix_at(count) == whole.prefix_at(count) is not None
    for count in (0, 249, 699, 1101):
        assert log.prefix_at(count) is None
    log.compact(1100)
    assert (log.stored, log.count, log.chain) == ([], 1100, whole.chain)


def test_truncation_drops_whole_batches_but_no_compacted_entries() -> None:
    log = log_of(0, 300, 700, 900)
    assert log.truncate(900) == []
    assert [stored.end for stored in log.truncate(899)] == [900]
    assert log.row == log_of(0, 300, 700).row
    log.compact(300)
    log.truncate(0)
    assert (log.count, log.chain) == (300, log_of(0, 300).chain)
