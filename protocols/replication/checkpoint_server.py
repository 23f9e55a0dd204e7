"""Offer this node's ledger checkpoint to peers, and have a fresh one written if it is too old.

The checkpoint is also the node's own durable state. It is written on the driver's schedule, so
compaction costs no disk writes. Writes for peers are rate-limited.
"""

from p2pnode.protocols.api.effects import TrimLedger
from p2pnode.protocols.api.events import SumSaved
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.messages import LedgerCheckpointOffer, LedgerCheckpointRequest
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest

# A fresh checkpoint lacks at most this fraction of what the peer lacks.
STALENESS_MAX = 1 / 8
WRITE_OVERHEAD_BYTES = 1 << 16  # The database commit that goes with each checkpoint (measured).
OLD_CHECKPOINTS_MAX = 3  # Replaced checkpoints that stay on disk while peers are fetching them.


class CheckpointServer:
    """Holds the node's checkpoint, and answers requests for it.

    Attributes:
        vector: The version vector of the checkpoint, or empty if there is none.
    """

    def __init__(self, ledger: Ledger, context: ModeContext, limits: Limits) -> None:
        self._ledger = ledger
        self._limits = limits
        self._active = context.active
        self._server = context.server
        # Once a write has succeeded, the rate follows from its size.
        self._writes = TokenBucket(1 / limits.checkpoint_retry_s, limits.checkpoints_burst_max)
        self._waiting: dict[PeerId, None] = {}  # Peers that get an offer after the next write.
        self._offer: LedgerCheckpointOffer | None = None
        self._offered_at: dict[Digest, float] = {}  # The checkpoints that peers may be fetching.
        saved = context.saved.ledger
        self.vector = saved.vector
        if saved.ledger_checkpoint is not None:
            self._hold(*saved.ledger_checkpoint, Turn(context.now))

    def on_request(self, peer: PeerId, request: LedgerCheckpointRequest, turn: Turn) -> bool:
        """Answer a request. Return True if a new checkpoint must be written first."""
        if not self._server.bulk or peer in self._waiting:
            return False
        age = self._age()
        fresh_age_max = min(STALENESS_MAX * request.missing, self._limits.catch_up_entries_max / 2)
        is_fresh = age is not None and age <= fresh_age_max
        if not is_fresh and (self._waiting or self._writes.take(turn.now)):
            self._waiting[peer] = None
            return len(self._waiting) == 1
        if is_fresh or (age is not None and age < request.missing):
            self._send_offer(peer, turn)
        return False

    def _age(self) -> int | None:
        """Return the number of entries since the checkpoint, or None if they are not in memory."""
        if self._offer is None or not self._ledger.continues(self.vector):
            return None
        return self._ledger.entries - sum(prefix.count for prefix in self.vector)

    def on_saved(self, vector: tuple[PrefixHash, ...], result: SumSaved, turn: Turn) -> None:
        """Replace the checkpoint with one that has just been written, and offer it."""
        if not result.reason:
            self.vector = vector
            retained = tuple((log.base, log.count) for log in self._ledger.live.values())
            turn.add(TrimLedger(vector, retained))
            self._hold(result.digest, result.size, turn)
            for peer in self._waiting:
                if peer in self._active:
                    self._send_offer(peer, turn)
        self.forget_requests()

    def forget_requests(self) -> None:
        """Stop waiting for a write. The peers will ask again."""
        self._waiting = {}

    def _hold(self, digest: Digest, size: int, turn: Turn) -> None:
        previous = self._offer
        self._offer = LedgerCheckpointOffer(digest, size)
        self._writes.per_s = self._limits.checkpoint_bytes_per_s_max / (size + WRITE_OVERHEAD_BYTES)
        self._server.serve(digest, size, turn.now)
        if previous is not None:
            self._server.stop_serving(previous.digest, turn)
        self._release_unused(turn)

    def _send_offer(self, peer: PeerId, turn: Turn) -> None:
        offer = self._offer
        assert offer is not None, "a checkpoint has been written"
        if offer.digest not in self._offered_at:
            self._server.serve(offer.digest, offer.size, turn.now)
        self._offered_at[offer.digest] = turn.now
        turn.send(peer, offer)

    def _release_unused(self, turn: Turn) -> None:
        """Stop serving the offered checkpoints that no peer has requested for long."""

        def used_at(digest: Digest) -> float:
            return max(self._offered_at[digest], self._server.requested_at(digest))

        newest_first = sorted(self._offered_at, key=used_at, reverse=True)
        for index, digest in enumerate(newest_first):
            is_unused = turn.now > used_at(digest) + self._limits.offer_age_s_max
            if is_unused or index >= OLD_CHECKPOINTS_MAX:
                del self._offered_at[digest]
                self._server.stop_serving(digest, turn)
