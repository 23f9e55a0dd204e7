"""Records that make up a ledger: entries, signed batches, and positions in a log.

An *entry* is one slice of a sparse update, or one projected gradient along a direction that every
node can derive from (swarm, log, position). Each start of a node begins a new *log*. An entry's
*position* is its index in the log, from 0, so an entry count identifies a prefix of a log. The
ledger only stores and sends entries; the swarm's code and step sizes define their values.

Sources: Zelikman et al. 2023, "Just One Byte (per gradient)", arXiv 2306.10015; Malladi et al. 2023
(MeZO), arXiv 2305.17333.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pnode.protocols.wire.identity import LOG_ID_BYTES, LogId
from p2pnode.protocols.wire.merkle import Digest

CHAIN_BYTES = 32
CODE_STATE_BYTES = 2
PATH_HASH_BYTES = 32
# In a checkpoint's version vector, this stands for all logs that are too old to be listed.
FORGOTTEN_LOGS = LogId(bytes(LOG_ID_BYTES))


class EntryCode(Protocol):
    """An encoding of ledger entries.

    Attributes:
        name: Identifies the code in settings and in `ScalarsConfig`.
        entry_bytes: Length of an entry in its *canonical form*, in which it is applied.
    """

    name: str
    entry_bytes: int

    def sizes(self, codes: bytes) -> Sequence[int]:
        """Return the magnitude of each entry's effect on the model, in the code's units."""

    def state_after(self, state: bytes, first: int, codes: bytes) -> bytes | None:
        """Return a log's state after the entries from position `first`, or None if it forbids them.

        The state has `CODE_STATE_BYTES`, which are zeros at the start of a log.
        """

    def count_batchable(self, codes: bytes, offset: int = 0) -> int:
        """Return how many entries from byte `offset` on can share a batch: at least one."""

    def pack(self, codes: bytes) -> bytes:
        """Encode entries for the wire."""

    def unpack(self, payload: bytes, count: int) -> bytes:
        """Decode `count` entries from an untrusted payload.

        Raises:
            ValueError: The payload is not exactly what `pack` would produce.
        """


@dataclass(frozen=True, slots=True)
class SignedBatch:
    """`count` consecutive entries of a log, starting at position `first`. It fits into one frame.

    An update is one signed record. If it needs several batches, they are its chunks: the signature
    covers the root of a Merkle tree over them, and `path` holds the hashes that lead to that root.
    """

    log: LogId
    first: int
    count: int
    payload: bytes
    signature: bytes
    path: bytes = b""

    @property
    def end(self) -> int:
        """The position after the last entry."""
        return self.first + self.count


@dataclass(frozen=True, slots=True)
class EntryRange:
    """Consecutive entries of a log in canonical form, starting at position `first`."""

    log: LogId
    first: int
    codes: bytes


@dataclass(frozen=True, slots=True)
class PrefixHash:
    """The hash `chain` of the first `count` entries of a log.

    A tuple of these, one per log, is the version vector of a checkpoint.
    """

    log: LogId
    count: int
    chain: bytes


@dataclass(frozen=True, slots=True)
class AuthorSummary:
    """One row of a version vector: the state of one log at one node.

    Attributes:
        tag: The log's short name (20 bytes).
        base: Number of entries that have been compacted.
        count: Total number of entries.
        head: Hash of all `count` entries (16 bytes).
    """

    tag: bytes
    base: int
    count: int
    head: bytes


@dataclass(frozen=True, slots=True)
class SavedLedger:
    """The part of a ledger that survives a restart.

    Attributes:
        vector: The version vector of the checkpoint.
        batches: Stored batches, below or above the checkpoint, in any order and possibly with gaps.
        ledger_checkpoint: Digest and size of the checkpoint's blob, if there is one.
        bases: The bases in `TrimLedger.retained`, at which the logs' stored batches begin.
    """

    vector: tuple[PrefixHash, ...] = ()
    batches: tuple[SignedBatch, ...] = ()
    ledger_checkpoint: tuple[Digest, int] | None = None
    bases: tuple[PrefixHash, ...] = ()


def counts_of(vector: Iterable[PrefixHash]) -> dict[LogId, int]:
    """Return the number of entries of each log that has any."""
    return {prefix.log: prefix.count for prefix in vector if prefix.count}
