"""Parts of a ledger: entries, signed batches of them, and positions in a log.

Frozen data, no logic.

An *entry* is the result of one step of an author: a projected gradient along a direction that all
nodes can generate from (swarm, log, step), or a sparse update. Each start of a node begins a new
*log* (`LogId`). Its steps are 0, 1, 2 …, so a number of entries names a whole log. Code and recipe
determine an entry's value; the ledger sends and stores entries.

Source: "Just One Byte (per gradient)", Zelikman et al. 2023, arXiv 2306.10015; MeZO, Malladi et al.
2023, arXiv 2305.17333.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.merkle import Digest

CHAIN_BYTES = 32


class EntryCode(Protocol):
    """Encoding of entries, known by its `name` in recipes.

    `log_block`: entries between two kept links of a log's hash chain.

    In memory, in `EntryRange.codes` and for hashes, an entry has `entry_bytes` bytes: its one
    canonical form.
    """

    name: str
    entry_bytes: int
    log_block: int

    def sizes(self, codes: bytes) -> Sequence[int]:
        """Return the size of each entry: how much it adds to the model, sign aside, in units of the
        code.
        """

    def pack(self, codes: bytes) -> bytes:
        """Encode entries for the wire."""

    def unpack(self, payload: bytes, count: int) -> bytes:
        """Return the `count` entries in a stranger's payload.

        Raises ValueError unless it equals what `pack` makes of them.
        """


@dataclass(frozen=True, slots=True)
class SignedBatch:
    """Batch of `count` consecutive entries of a log from step `first` on, packed by the swarm's
    code, and signed together.
    """

    log: LogId
    first: int
    count: int
    payload: bytes
    signature: bytes


@dataclass(frozen=True, slots=True)
class EquivocationProof:
    """Proof of a fork: two batches of one log, both signed by its author, that differ at a common
    step.
    """

    one: SignedBatch
    other: SignedBatch


@dataclass(frozen=True, slots=True)
class EntryRange:
    """Entries of a log from step `first` on, unpacked: a fixed number of bytes each, which the code
    determines.
    """

    log: LogId
    first: int
    codes: bytes


@dataclass(frozen=True, slots=True)
class PrefixHash:
    """Position in a log, after `count` entries. `chain`: the hash of all entries before it."""

    log: LogId
    count: int
    chain: bytes


@dataclass(frozen=True, slots=True)
class AuthorSummary:
    """State of one log at one node. `tag`: names the log (20 bytes).

    `count` entries, `base` of them compacted; `head`: 16 bytes of the hash of them all.
    """

    tag: bytes
    base: int
    count: int
    head: bytes


@dataclass(frozen=True, slots=True)
class SavedLedger:
    """Ledger that a node has kept across a restart.

    `ledger_checkpoint`: the blob that `vector` was compacted into and its size.

    `batches`: all logged batches above the checkpoint, in any order; those of our own without a
    signature were never published.
    """

    vector: tuple[PrefixHash, ...] = ()
    batches: tuple[SignedBatch, ...] = ()
    proofs: tuple[EquivocationProof, ...] = ()
    ledger_checkpoint: tuple[Digest, int] | None = None
