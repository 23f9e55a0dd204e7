"""A single log: batch coverage, the hash chain, compaction and forks."""

from __future__ import annotations

from hashlib import sha256
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.ledger.author_log import (
    HEAD_BYTES,
    LOG_CONTEXT,
    SIZE_BYTES,
    AuthorLog,
    first_difference,
    total_size,
)
from p2pnode.protocols.spsa.codes import LOG_BLOCK as BLOCK
from p2pnode.protocols.wire.entries import PrefixHash
from tests.support.ledgers import SCOPE, codes_of, identity

ME = identity(1).peer
CODES = codes_of(1, 0, 1200)


def sizes(codes: bytes) -> bytes:
    """Use each one-byte entry's value as its size."""
    return codes


def linked(link: bytes, codes: bytes) -> bytes:
    """Return the chain's hash after these entries."""
    for code in codes:
        total = total_size(link) + code
        link = sha256(link + bytes([code])).digest()[:-SIZE_BYTES] + total.to_bytes(
            SIZE_BYTES, "big"
        )
    return link


def log_of(*batches: tuple[int, int], width: int = 1) -> AuthorLog:
    """Build a log of CODES, each repeated `width` times, from half-open ranges of steps."""
    log = AuthorLog(SCOPE, ME, width, BLOCK, sizes)
    for first, last in batches:
        log.extend(first, wide(first, last, width), b"%064d" % last)
    return log


def wide(first: int, last: int, width: int = 1) -> bytes:
    return b"".join(bytes([code]) * width for code in CODES[first:last])


def ranges(log: AuthorLog, first: int = 0) -> list[tuple[int, int]]:
    return [(batch.first, batch.last) for batch in log.batches_from(first)]


# --- hashes ---------------------------------------------------------------------------------------


def test_chain_matches_its_specification() -> None:
    chain = sha256(LOG_CONTEXT + SCOPE + ME).digest()[:-SIZE_BYTES] + bytes(SIZE_BYTES)
    log = log_of((0, 600))
    for block in range(2):
        assert log.chain_at(BLOCK * block) == chain
        chain = linked(chain, CODES[BLOCK * block : BLOCK * (block + 1)])
    assert log.prefix_hash(512) == PrefixHash(ME, 512, chain)
    assert log.head(600) == linked(chain, CODES[512:600])[:HEAD_BYTES]
    assert log.head(512) == chain[:HEAD_BYTES]
    assert total_size(log.chain_at(600)) == sum(CODES[:600])


@pytest.mark.parametrize("width", [1, 4])
def test_heads_do_not_depend_on_batch_boundaries(width: int) -> None:
    original = log_of((0, 600), width=width)
    other = log_of((0, 1), (0, 300), (299, 301), (256, 600), width=width)
    assert [original.head(n) for n in range(601)] == [other.head(n) for n in range(601)]
    assert len({original.head(n) for n in range(601)}) == 601


def test_compaction_preserves_later_heads() -> None:
    log = log_of((0, 250), (250, 700), (700, 1100))
    whole = log_of((0, 1100))
    log.adopt(log.prefix_hash(512))
    assert [log.head(n) for n in range(512, 1101)] == [whole.head(n) for n in range(512, 1101)]
    assert log.chain_at(1024) == whole.chain_at(1024)
    for count in (511, 1101):
        with pytest.raises(ValueError, match=str(count)):
            log.head(count)
    for count in (256, 1280):
        with pytest.raises(ValueError, match=str(count)):
            log.chain_at(count)


@given(
    st.binary(min_size=1, max_size=40).flatmap(
        lambda original: st.tuples(st.just(original), st.lists(st.integers(0, len(original) - 1)))
    )
)
def test_first_difference_finds_the_earliest_step(example: tuple[bytes, list[int]]) -> None:
    original, places = example
    other = bytearray(original)
    for place in set(places):
        other[place] ^= 1
    assert first_difference(original, bytes(other), 7, 1) == (7 + min(places) if places else None)
    wide_one, wide_other = (
        b"".join(b"\0\0\0" + bytes([b]) for b in codes) for codes in (original, other)
    )
    assert first_difference(wide_one, wide_other, 7, 4) == (7 + min(places) if places else None)


# --- batches --------------------------------------------------------------------------------------


def test_keeps_only_batches_needed_to_cover_the_entries() -> None:
    log = AuthorLog(SCOPE, ME, 1, BLOCK, sizes)
    for first in range(900):
        log.extend(first, wide(first, first + 256), b"s")
    assert log.end == 900 - 1 + 256
    kept = ranges(log)
    assert sum(last - first for first, last in kept) <= 2 * log.end
    assert all(later[0] <= earlier[1] for earlier, later in pairwise(kept))
    assert log.codes(0, log.end) == CODES[: log.end]


def test_covering_batch_replaces_others() -> None:
    assert ranges(log_of((0, 10), (10, 20), (20, 30), (0, 40))) == [(0, 40)]
    assert ranges(log_of((0, 10), (10, 20), (20, 30), (15, 40))) == [(0, 10), (10, 20), (15, 40)]
    assert ranges(log_of((0, 10), (10, 20), (20, 30), (30, 40)), 19) == [
        (10, 20),
        (20, 30),
        (30, 40),
    ]
    assert ranges(log_of((0, 10)), 10) == []


def test_batch_across_the_checkpoint_stays_whole() -> None:
    log = log_of((0, 200), (200, 300), (300, 400))
    log.adopt(log.prefix_hash(256))
    assert (log.base, log.start, log.end) == (256, 200, 400)
    assert ranges(log, 256) == [(200, 300), (300, 400)]
    assert log.codes(200, 400) == CODES[200:400]
    empty = AuthorLog(SCOPE, ME, 1, BLOCK, sizes)
    empty.adopt(log.prefix_hash(256))
    empty.extend(200, CODES[200:300], b"s")
    assert (empty.start, empty.end, empty.head(300)) == (200, 300, log.head(300))


def test_finds_differences_anywhere_in_the_overlap() -> None:
    log = log_of((0, 100), (100, 300))
    assert log.difference(50, CODES[50:400]) is None
    assert log.difference(300, b"\1\2\3") is None
    for step in (50, 99, 100, 250, 299):
        codes = bytearray(CODES[50:400])
        codes[step - 50] ^= 1
        assert log.difference(50, bytes(codes)) == step


# --- forks and adoption ---------------------------------------------------------------------------


def test_fork_voids_entries_from_its_block() -> None:
    log = log_of((0, 300), (300, 700), (700, 900))
    head = log.head(512)
    log.void_at(800)
    assert (log.count, log.limit, log.end) == (768, 768, 900)
    log.void_at(600)
    assert (log.count, log.end, ranges(log)) == (512, 700, [(0, 300), (300, 700)])
    log.void_at(1000)
    assert (log.count, log.head(512)) == (512, head)
    log.void_at(0)
    assert (log.count, log.end, log.memory_bytes < 2000) == (0, 0, True)


def test_fork_does_not_void_compacted_entries() -> None:
    log = log_of((0, 900))
    log.adopt(log.prefix_hash(512))
    log.void_at(10)
    assert (log.base, log.count, log.limit) == (512, 512, 512)
    log.adopt(PrefixHash(ME, 768, b"c" * 32))
    assert (log.base, log.count, log.limit, log.chain_at(768)) == (768, 768, 768, b"c" * 32)


@pytest.mark.parametrize("count", [512, 1024])
def test_adopting_keeps_entries_above_the_checkpoint(count: int) -> None:
    log = log_of((0, 600))
    whole = log_of((0, 1100))
    log.append(CODES[600:1100])
    log.adopt(whole.prefix_hash(count))
    assert (log.base, log.end, log.total) == (count, max(count, 600), 1100)
    assert log.codes(count, 1100) == CODES[count:1100]
    assert log.head(log.end) == whole.head(log.end)


def test_adopting_another_branch_continues_its_chain() -> None:
    log = log_of((0, 600))
    log.chain_at(512)
    log.adopt(PrefixHash(ME, 256, b"x" * 32))
    assert log.head(600) == linked(b"x" * 32, CODES[256:600])[:HEAD_BYTES]
    with pytest.raises(ValueError, match="256"):
        log.adopt(PrefixHash(ME, 0, b"x" * 32))


def test_compaction_and_voiding_release_memory() -> None:
    log = log_of(*((first, first + 100) for first in range(0, 1100, 100)))
    full = log.memory_bytes
    log.adopt(log.prefix_hash(1024))
    assert log.memory_bytes < full - 1000
    log.void_at(0)
    log.adopt(PrefixHash(ME, 2048, b"c" * 32))
    assert log.memory_bytes == AuthorLog(SCOPE, ME, 1, BLOCK, sizes).memory_bytes
