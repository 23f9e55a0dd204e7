"""A reassembly queue, as in TCP, for batches that arrive before their predecessors."""

from p2pnode.protocols.ledger.author_log import memory_bytes
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.identity import LogId


class EarlyBatches:
    """Holds verified batches in at most `bytes_max` bytes of memory.

    The oldest are dropped first.
    """

    def __init__(self, bytes_max: int) -> None:
        self._batches: dict[tuple[LogId, int], SignedBatch] = {}
        # Indexed by log, so that a log with many batches does not slow down other logs.
        self._firsts: dict[LogId, set[int]] = {}
        self._bytes_max = bytes_max
        self.memory_bytes = 0

    def has(self, batch: SignedBatch) -> bool:
        """Return True if a batch with the same log and first position is queued."""
        return (batch.log, batch.first) in self._batches

    def keep(self, batch: SignedBatch) -> None:
        """Queue a batch whose signature has been verified."""
        self._batches[batch.log, batch.first] = batch
        self._firsts.setdefault(batch.log, set()).add(batch.first)
        self.memory_bytes += memory_bytes(batch)
        while self.memory_bytes > self._bytes_max:
            self.pop(*next(iter(self._batches)))

    def next_position(self, log: LogId, after: int) -> int | None:
        """Return the lowest position above `after` at which a queued batch of the log starts."""
        return min((first for first in self._firsts.get(log, ()) if first > after), default=None)

    def pop(self, log: LogId, first: int) -> SignedBatch | None:
        """Remove and return the batch that begins at position `first`; None if there is none."""
        batch = self._batches.pop((log, first), None)
        if batch is not None:
            self.memory_bytes -= memory_bytes(batch)
            self._firsts[log].discard(first)
            if not self._firsts[log]:
                del self._firsts[log]
        return batch
