"""Join an author's old logs into one prefix hash, so that restarts don't fill the ledger.

A node begins a new log at each start. Compaction replaces all but its newest logs with a single
entry count, total size and hash. The joined log has a `past_id`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256

from p2pnode.protocols.ledger.author_log import SIZE_BYTES, STEPS_MAX, TOTAL_SIZE_MAX, total_size
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import LogId, author_of, is_past, past_id

# Per author. The most authors that can agree on a checkpoint then still fit `ledger_logs_max`.
LOGS_KEPT = 8
PAST_CONTEXT = b"p2pnode/1 past\x00"


def join(prefixes: Sequence[PrefixHash]) -> PrefixHash:
    """Join one or more prefix hashes of one author, given in the order of their logs.

    Joining in several steps gives the same result as joining at once, so nodes with different
    checkpoints still compute the same ledger digest.
    """
    count = prefixes[0].count
    chain = prefixes[0].chain
    for prefix in prefixes[1:]:
        count = min(STEPS_MAX, count + prefix.count)
        size = min(TOTAL_SIZE_MAX, total_size(chain) + total_size(prefix.chain))
        digest = sha256(PAST_CONTEXT + chain + prefix.chain).digest()
        chain = digest[:-SIZE_BYTES] + size.to_bytes(SIZE_BYTES, "big")
    return PrefixHash(past_id(prefixes[-1].log), count, chain)


def join_counts(counts: Mapping[LogId, int], logs: Iterable[LogId]) -> dict[LogId, int]:
    """Return `counts` with the entries of old logs attributed to the joined logs in `logs`."""
    pasts = {author_of(log): log for log in logs if is_past(log)}
    joined: dict[LogId, int] = {}
    for log, count in counts.items():
        past = pasts.get(author_of(log), log)
        name = past if log <= past else log
        joined[name] = joined.get(name, 0) + count
    return joined
