"""Serve this node's checkpoint, and fetch one if peers have compacted entries that it lacks.

A node asks all active peers for offers, and fetches the checkpoint that most of them hold, as an
ordinary blob. The checkpoint replaces the sum, and the entries above it are applied again,
including unpublished entries. A checkpoint that would lose entries is never adopted. Checkpoints
are not signed, so the node trusts the majority of the peers that it asked.

Source: Castro and Liskov 1999 (PBFT), section 4.3.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import LedgerCheckpointOffer, LedgerCheckpointRequest
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import Digest

TRIES_MAX = 4  # A request or its answer may be lost. Not tuned.
UNUSABLE_MAX = 8  # How many rejected checkpoints are remembered.


class CheckpointSync(Requester):
    """Serves, chooses and fetches checkpoints. It calls `on_arrived` when a fetch is complete.

    Attributes:
        local: The checkpoint that this node serves.
        wanted: A checkpoint that is stored and ready to be adopted.
        deadline: When `tick` chooses among the offers.
    """

    def __init__(
        self,
        ledger: Ledger,
        context: ModeContext,
        peer_states: Mapping[PeerId, PeerLedgerState],
        on_arrived: Callable[[Turn], None],
    ) -> None:
        self._on_arrived = on_arrived
        self._ledger = ledger
        self._limits = context.limits
        self._peer_states = peer_states
        self._transfers = context.transfers
        self._server = context.server
        self._refs = context.refs
        self.local: LedgerCheckpointOffer | None = None
        self.wanted: Digest | None = None
        # The peers that were asked, and their offers.
        self._offers: dict[PeerId, LedgerCheckpointOffer | None] = {}
        self._tries_left = 0
        self.deadline = math.inf
        self._fetching: Digest | None = None  # Until it has been adopted.
        self._size = 0
        self._sources: list[PeerId] = []
        self._source_seen_at = -math.inf  # When one of `_sources` was last active.
        self._unusable: dict[Digest, None] = {}

    # Serving

    def serve(self, digest: Digest, size: int, turn: Turn) -> None:
        """Serve this checkpoint from now on, and release the last one."""
        old = self.local
        self.local = LedgerCheckpointOffer(
            digest, size, sum(prefix.count for prefix in self._ledger.checkpoint_vector)
        )
        self._server.serve(digest, size, turn.now)
        if old is not None:
            self._server.stop_serving(old.digest, turn)

    def discard(self, digest: Digest, turn: Turn) -> None:
        """Release a checkpoint that this node made but cannot use."""
        self._refs.keep(digest)
        self._refs.release(digest, turn)

    def on_request(self, link: Link, turn: Turn) -> None:
        """Offer the local checkpoint, if there is one."""
        if self.local is not None:
            turn.send(link.peer, self.local)

    # Fetching

    @property
    def is_busy(self) -> bool:
        """True if a checkpoint is being fetched or adopted."""
        return self._fetching is not None or self.wanted is not None

    @property
    def is_needed(self) -> bool:
        """True if this node is known to lack entries that only a checkpoint holds."""
        return self.is_busy or bool(self._offers)

    def request_checkpoint(self, turn: Turn) -> None:
        """Ask all active peers for offers, unless a request is outstanding."""
        if not self._offers:
            self._tries_left = TRIES_MAX
            self._ask(turn)

    def _ask(self, turn: Turn) -> None:
        self._tries_left -= 1
        self.deadline = turn.now + self._limits.checkpoint_offer_wait_s
        self._offers = dict.fromkeys(self._peer_states)
        for peer in self._peer_states:
            turn.send(peer, LedgerCheckpointRequest())

    def on_offer(self, link: Link, offer: LedgerCheckpointOffer, turn: Turn) -> None:
        """Count an offer as a vote, and its sender as a source if that checkpoint is being
        fetched.
        """
        if offer.digest == self._fetching and link.peer in self._peer_states:
            if link.peer not in self._sources:
                self._sources.append(link.peer)
            self._add_source(offer.digest, link.peer, turn)
        if (
            link.peer not in self._offers
            or offer.size > self._limits.model_bytes_max
            or offer.digest in self._unusable
        ):
            return
        self._offers[link.peer] = offer
        if all(self._offers.values()):
            self.deadline = turn.now
            self._choose(turn)

    def on_gone(self, peer: PeerId, digest: Digest) -> None:
        """Drop a source that no longer has the checkpoint."""
        if digest == self._fetching and peer in self._sources:
            self._sources.remove(peer)

    def _add_source(self, digest: Digest, peer: PeerId, turn: Turn) -> None:
        if digest in self._transfers.fetching:
            self._transfers.add_sources(digest, [peer], turn)
        elif digest in self._transfers.parked and self._transfers.has_free_slot:
            self._transfers.resume(digest, [peer], turn)

    def _choose(self, turn: Turn) -> None:
        """Fetch the checkpoint that most peers offer, or ask again if too few agree."""
        offers = {
            peer: offer
            for peer, offer in self._offers.items()
            if offer is not None and peer in self._peer_states
        }
        num_asked = len(self._offers)
        self._offers = {}
        self.deadline = math.inf

        candidates = list(offers.values())
        if self.local is not None:
            candidates.append(self.local)
        votes = Counter((offer.digest, offer.size) for offer in candidates)
        entries = {(offer.digest, offer.size): offer.entries for offer in candidates}
        best = max(votes, key=lambda key: (votes[key], entries[key], key), default=None)
        # Peers' checkpoints may differ for a while, so two votes are enough after the last try.
        if best is not None and (
            2 * votes[best] > num_asked or (not self._tries_left and votes[best] >= 2)
        ):
            sources = [peer for peer, offer in offers.items() if (offer.digest, offer.size) == best]
            digest, size = best
            self._fetch(digest, size, sources, turn)
        elif self._tries_left:
            self._ask(turn)

    def _fetch(self, digest: Digest, size: int, sources: list[PeerId], turn: Turn) -> None:
        if self._fetching is not None:
            if self._fetching == digest or self._fetching in self._transfers.fetching:
                return
            if self._fetching in self._transfers.parked:  # Its sources have gone.
                self._transfers.forget(self._fetching, turn)
            self._fetching = None
        if self.local is not None and digest == self.local.digest:
            return  # The peer that has compacted further is in the minority.
        if digest in self._transfers:
            return  # Another mode is fetching it, or it is unavailable.
        if digest in self._refs:
            self._refs.keep(digest)
            self._fetching = digest
            self._size = size
            self.wanted = digest
        elif self._server.bulk and self._transfers.room_for(size, 0):
            self._fetching = digest
            self._size = size
            self._sources = sources
            deadline = turn.now + self._limits.checkpoint_fetch_s_max
            self._transfers.fetch(
                digest, size, self, sources, stale_at=deadline, complete_bytes=0, turn=turn
            )

    def on_fetched(self, turn: Turn) -> None:
        """Mark the fetched checkpoint for adoption."""
        assert self._fetching is not None, "no checkpoint was requested"
        self.wanted = self._fetching
        self._on_arrived(turn)

    def on_given_up(self) -> None:
        """Forget a fetch that failed or took too long."""
        self._fetching = None

    def on_adopted(self, reason: str, turn: Turn, *, replaced: bool) -> None:
        """Serve the adopted checkpoint, or remember it as unusable.

        Args:
            reason: Why the checkpoint was rejected, or empty if it was accepted.
            turn: Collects the effects.
            replaced: True if it has already replaced the sum. After a rejection, the local
                checkpoint must then be restored.
        """
        if self._fetching is None:  # The local checkpoint has been restored.
            self.wanted = None
            return
        digest = self._fetching
        self._fetching = None
        self.wanted = self.local.digest if replaced and reason and self.local is not None else None
        if not reason:
            self.serve(digest, self._size, turn)
        else:
            remember(self._unusable, digest, None, UNUSABLE_MAX)
            turn.report(ReportKind.TRANSFER_FAILED, None, f"a checkpoint wasn't adopted: {reason}")
        self._refs.release(digest, turn)

    # Timers

    def peer_active(self, peer_state: PeerLedgerState, turn: Turn) -> None:
        """Resume the fetch from a peer that is active again."""
        if self._fetching is not None and self._fetching in self._transfers.resumable_from(
            peer_state.link.peer
        ):
            self._add_source(self._fetching, peer_state.link.peer, turn)

    def tick(self, turn: Turn) -> None:
        """Choose among the offers if they are due, and resume a parked fetch if a source is
        back.
        """
        if self._fetching is not None and self.wanted is None and self._server.bulk:
            active_sources = [peer for peer in self._sources if peer in self._peer_states]
            if active_sources or not self._peer_states:
                self._source_seen_at = turn.now
            elif turn.now >= self._source_seen_at + self._limits.checkpoint_retry_s:
                self._source_seen_at = turn.now
                self.request_checkpoint(turn)
            for peer in active_sources if self._fetching in self._transfers.parked else ():
                self._add_source(self._fetching, peer, turn)
        if turn.now >= self.deadline:
            self._choose(turn)
