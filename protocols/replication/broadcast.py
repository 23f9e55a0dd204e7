"""Spread entries along one broadcast tree per log. `anti_entropy` finds what a tree has missed.

* **Push.** An author pushes its batches to its active peers. A node that receives a new log
  announces it once to its other peers. A peer that still lacks the entries after a while requests
  them, which subscribes it to the log. A duplicate is answered with `Prune`, which unsubscribes.
  This is Plumtree, except that trees are built by requests: flooding first and pruning later cost a
  fifth of all bytes on slow links.
* **Tree repair.** When a link fails, the logs that it delivered are requested from other peers. If
  all remaining peers receive a log from this node, they are asked to push everything again
  (*graft*).
* **Forwarding.** An author with a slow uplink may ask peers to push its log to others in its place.
  Only the author can end that, because a receiver would not know that it has no other source.

Pushes never exceed a peer's rate limits; the peer requests the rest later.

Source: Leitão, Pereira and Rodrigues 2007 (Plumtree).
"""

import math
from collections.abc import Mapping

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.messages import (
    ASK_ITEMS_MAX,
    BATCHES_HEADER_BYTES,
    FRAME_OVERHEAD_BYTES,
    BatchesKind,
    Forward,
    Prune,
    SignedBatches,
    VectorKind,
    batch_bytes,
    split_into_frames,
)
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.wire.entries import SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

PRUNE_RETRY_S = 5.0  # In case a prune was lost.


class Broadcast:
    """Pushes batches to the active peers.

    Attributes:
        new_batches: Number of new batches, received or produced.
        duplicates: Number of batches that were pushed to this node a second time.
    """

    def __init__(
        self, ledger: Ledger, limits: Limits, peer_states: Mapping[PeerId, PeerLedgerState]
    ) -> None:
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        self._parents: dict[LogId, PeerId] = {}  # Who first pushed each log's newest batch.
        self._routes: dict[PeerId, PeerId] = {}  # See `delegate`.
        self.new_batches = 0
        self.duplicates = 0

    def push_to_peers(self, batch: SignedBatch, source: PeerLedgerState | None) -> None:
        """Queue a new batch for subscribed peers, and announce its log to unsubscribed peers."""
        self.new_batches += 1
        tag = self._ledger.tag(batch.log)
        for state in self._peer_states.values():
            if state is source or state.conflict or state.counts.get(tag, 0) >= batch.end:
                continue
            if state.is_subscribed(tag):
                state.outbox.append(batch)
            elif tag not in state.announced:
                remember(state.announced, tag, None, self._limits.ledger_logs_max)
                state.to_announce[tag] = None

    def push_own_log(self, state: PeerLedgerState) -> None:
        """Subscribe a peer to this node's current log."""
        tag = self._ledger.tag(self._ledger.own_log)
        remember(state.eager, tag, None, self._limits.ledger_logs_max)

    def push_new_log(self, state: PeerLedgerState, log: LogId) -> None:
        """Subscribe a peer to a log, unless that has entries and so has a tree already."""
        if not self._ledger.count(log):
            remember(state.eager, self._ledger.tag(log), None, self._limits.ledger_logs_max)

    def push_own_log_to_all(self) -> None:
        """Subscribe all peers to this node's current log."""
        for state in self._peer_states.values():
            self.push_own_log(state)

    def delegate(self, routes: Mapping[PeerId, PeerId], turn: Turn) -> None:
        """Have the next batches of this node's log reach each receiver through its forwarder."""
        states = self._peer_states
        tag = self._ledger.tag(self._ledger.own_log)
        earlier = self._routes
        self._routes = {to: by for to, by in routes.items() if to in states and by in states}
        forwarders = {*earlier.values(), *self._routes.values()}
        for peer, state in states.items():
            if peer in self._routes:
                state.eager.pop(tag, None)
                remember(state.announced, tag, None, self._limits.ledger_logs_max)
            elif peer in earlier or peer in forwarders:
                self.push_own_log(state)
            if peer in forwarders:
                receivers = sorted(to for to, by in self._routes.items() if by == peer)
                turn.send(peer, Forward(tag, tuple(receivers)))

    def on_forward(self, sender: PeerLedgerState, request: Forward) -> None:
        """Push a peer's own log to the receivers that it names."""
        log = self._ledger.resolve(request.tag)
        if log is None or author_of(log) != sender.link.peer:
            return
        for peer, state in self._peer_states.items():
            if peer in request.receivers:
                remember(state.forwarded, request.tag, None, self._limits.ledger_logs_max)
            else:
                state.forwarded.pop(request.tag, None)

    def on_batch(
        self,
        state: PeerLedgerState,
        batch: SignedBatch,
        kind: BatchesKind,
        now: float,
        *,
        is_new: bool,
    ) -> None:
        """Record a received batch, and prune its sender if it pushed a duplicate."""
        tag = self._ledger.tag(batch.log)
        local_count = self._ledger.count(batch.log)
        state.record_traffic(batch_bytes(batch))
        if state.conflict is None:
            state.record_count(tag, batch.end, local_count)
        if kind is not BatchesKind.PUSH:
            return

        peer = state.link.peer
        if is_new:
            remember(self._parents, batch.log, peer, self._limits.ledger_logs_max)
            state.pruned.pop(tag, None)
        elif batch.end <= local_count:
            self.duplicates += 1
            has_other_parent = self._parents.get(batch.log, peer) != peer
            if has_other_parent and now >= state.pruned.get(tag, NEVER) + PRUNE_RETRY_S:
                remember(state.pruned, tag, now, self._limits.ledger_logs_max)
                state.to_prune[tag] = None
                state.eager.pop(tag, None)

    def send_pending(self, turn: Turn) -> None:
        """Send the prunes, announcements and batches that are queued for each peer."""
        for state in self._peer_states.values():
            if state.to_prune:
                self._send_prunes(state, turn)
            if state.to_announce:
                self._announce(state, turn)
            self._push(state, turn)

    def _send_prunes(self, state: PeerLedgerState, turn: Turn) -> None:
        tags = tuple(state.to_prune)
        state.to_prune.clear()
        for start in range(0, len(tags), ASK_ITEMS_MAX):
            turn.send(state.link.peer, Prune(tags[start : start + ASK_ITEMS_MAX]))

    def _announce(self, state: PeerLedgerState, turn: Turn) -> None:
        rows = [log.row for log in map(self._ledger.find, state.to_announce) if log is not None]
        state.to_announce.clear()
        state.send_vector(rows, VectorKind.UPDATE, turn)

    def _push(self, state: PeerLedgerState, turn: Turn) -> None:
        """Push what fits in the congestion window. Other peers may deliver the rest meanwhile."""
        state.window.tick(turn.now)
        if state.outbox:
            self._send_outbox(state, turn)
        state.ping_if_due(turn)

    def _send_outbox(self, state: PeerLedgerState, turn: Turn) -> None:
        # This runs after every event, and thousands of batches may be waiting for the window.
        head = state.outbox[0]
        is_bounded = len(state.outbox) <= self._limits.waiting_batches_max
        is_waiting = is_bounded and self._lacks(state, head)
        if is_waiting and not state.window.count_sendable([batch_bytes(head)]):
            return
        batches = [batch for batch in state.outbox if self._lacks(state, batch)]
        for group in split_into_frames(state.take_sendable(batches), self._limits):
            if not state.push_bucket.take(turn.now):
                break
            self.send_batches(state, SignedBatches(group, BatchesKind.PUSH), turn)

    def _lacks(self, state: PeerLedgerState, batch: SignedBatch) -> bool:
        """Return True if the peer subscribes to this batch's log and is not known to have it."""
        tag = self._ledger.tag(batch.log)
        return state.counts.get(tag, 0) < batch.end and state.is_subscribed(tag)

    def send_batches(self, state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        """Send batches to a peer, and record that it has them."""
        turn.send(state.link.peer, message)
        size = BATCHES_HEADER_BYTES + FRAME_OVERHEAD_BYTES + sum(map(batch_bytes, message.batches))
        state.record_traffic(size)
        state.window.on_sent(size)
        for batch in message.batches:
            tag = self._ledger.tag(batch.log)
            local_count = self._ledger.count(batch.log)
            state.record_count(tag, batch.end, local_count)

    def has_parent(self, log: LogId) -> bool:
        """Return True if a peer pushes this log to this node."""
        return log in self._parents

    @property
    def deadline(self) -> float:
        """The time at which a blocked push can continue."""
        blocked = [state for state in self._peer_states.values() if state.outbox]
        return min((state.window.pong_deadline for state in blocked), default=math.inf)

    def on_peer_lost(self, lost: PeerLedgerState) -> None:
        """Find new parents for the logs that a lost peer was pushing."""
        for receiver, forwarder in self._routes.items():
            if forwarder == lost.link.peer and (state := self._peer_states.get(receiver)):
                state.to_announce[self._ledger.tag(self._ledger.own_log)] = None
        orphans = [log for log, peer in self._parents.items() if peer == lost.link.peer]
        for index, log in enumerate(orphans):
            del self._parents[log]
            if log not in self._ledger.live:
                continue
            tag = self._ledger.tag(log)
            # A peer that receives the log from this node cannot be its parent.
            states = self._peer_states.values()
            candidates = [state for state in states if not state.is_subscribed(tag)]
            if candidates:
                candidates[index % len(candidates)].orphans[tag] = None
                continue
            for state in self._peer_states.values():
                state.expire_summary(graft=True)
