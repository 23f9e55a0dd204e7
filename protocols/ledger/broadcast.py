"""Spread entries along one broadcast tree per log, with anti-entropy to find what a tree missed.

* **Push.** An author pushes its batches to all active peers. A node that receives a new log
  announces it once to its other peers. A peer that still lacks the entries after a while requests
  them, which subscribes it to the log. A duplicate is answered with `Prune`, which unsubscribes.
  This is Plumtree, except that trees are built by requests: flooding first and pruning later cost a
  fifth of all bytes on slow links.
* **Anti-entropy.** Peers exchange a `LedgerSummary` when they meet, and periodically while their
  ledgers change. If the digests differ, the peer with more entries sends its `VersionVector`. The
  other answers with the rows in which it is ahead, and requests what it lacks (see `repair`). Each
  kind of message may cost `vector_share` of a link's batch traffic, or one message per `vector_s`.
* **Tree repair.** When a link fails, the logs that it delivered are requested from other peers. If
  all of those depend on this node for a log, they are asked to push everything again (*graft*).

Pushes never exceed a peer's rate limits; the peer requests the rest later. Summaries also reveal
missing proofs of equivocation, and sums that have diverged.

Sources: Leitão, Pereira and Rodrigues 2007 (Plumtree); Demers et al. 1987 (anti-entropy).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.log_comparison import LogRelation
from p2pnode.protocols.ledger.messages import (
    BATCHES_HEADER_BYTES,
    ROWS_MAX,
    BatchesKind,
    Equivocation,
    LedgerSummary,
    Prune,
    SignedBatches,
    VersionVector,
    batch_bytes,
    split_into_frames,
)
from p2pnode.protocols.ledger.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Ping

FRAME_OVERHEAD_BYTES = 40  # Approximate cost of Noise, yamux, TCP and IP.
ROW_BYTES = 44
SUMMARY_BYTES = 73 + FRAME_OVERHEAD_BYTES
FINGERPRINTS_KEPT = 16  # For comparison with peers that are slightly ahead or behind. Not tuned.
NO_FINGERPRINT = (bytes(16), bytes(16))
PRUNE_RETRY_S = 5.0  # In case a prune was lost. Not tuned.
IDLE_SUMMARY_S = 1.0  # While training is paused, users are waiting for the nodes to agree.


class Broadcast:
    """Pushes batches to the active peers, and compares ledgers with them.

    Attributes:
        is_idle: True while training is paused. Ledgers are then compared more often.
        new_batches: Number of new batches, received or produced.
        duplicates: Number of batches that were pushed to this node a second time.
        diverged: How often a peer reported a different sum for the same ledger.
    """

    def __init__(
        self, ledger: Ledger, limits: Limits, peer_states: Mapping[PeerId, PeerLedgerState]
    ) -> None:
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        self._parents: dict[LogId, PeerId] = {}  # Who first pushed each log's newest batch.
        self._fingerprints: deque[tuple[bytes, bytes]] = deque(maxlen=FINGERPRINTS_KEPT)
        self._last_divergence: tuple[PeerId, bytes] | None = None  # Peer and ledger digest.
        self._summary: LedgerSummary | None = None
        self._summary_changes = 0  # The value of `Ledger.changes` for which `_summary` is valid.
        self.is_idle = False
        self.new_batches = 0
        self.duplicates = 0
        self.diverged = 0

    # Pushing

    def push_to_peers(self, batch: SignedBatch, source: PeerLedgerState | None) -> None:
        """Queue a new batch for subscribed peers, and announce its log to the others."""
        self.new_batches += 1
        tag = self._ledger.tag(batch.log)
        for state in self._peer_states.values():
            if state is source or state.counts.get(tag, 0) >= batch.first + batch.count:
                continue
            if tag in state.eager:
                state.outbox.append(batch)
            elif tag not in state.announced:
                state.announced[tag] = None
                state.to_announce[tag] = None

    def push_own_log(self, state: PeerLedgerState) -> None:
        """Subscribe a peer to this node's current log."""
        state.eager[self._ledger.tag(self._ledger.own_log)] = None

    def push_own_log_to_all(self) -> None:
        """Subscribe all peers to this node's current log."""
        for state in self._peer_states.values():
            self.push_own_log(state)

    def recompare_all(self) -> None:
        """Compare ledgers with all peers again, after a new checkpoint or a change of members."""
        for state in self._peer_states.values():
            state.is_compared = False
            state.needs_summary = True
            state.vector_sent_at = NEVER
            state.summary_sent_at = NEVER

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
        end = batch.first + batch.count
        local_count = self._ledger.signed_count(batch.log)
        state.entry_bytes += batch_bytes(batch)
        if batch.log not in self._ledger.forked_logs:
            state.record_count(tag, end, local_count, self._limits)
        if kind is not BatchesKind.PUSH:
            return

        peer = state.link.peer
        if is_new:
            self._parents[batch.log] = peer
            state.pruned.pop(tag, None)
        elif end <= local_count:
            self.duplicates += 1
            has_other_parent = self._parents.get(batch.log, peer) != peer
            if has_other_parent and now >= state.pruned.get(tag, NEVER) + PRUNE_RETRY_S:
                state.pruned[tag] = now
                state.to_prune[tag] = None
                state.eager.pop(tag, None)

    def send_pending(self, turn: Turn) -> None:
        """Send the prunes, announcements and batches that are queued for each peer."""
        for state in self._peer_states.values():
            self._send_prunes(state, turn)
            self._announce(state, turn)
            self._push(state, turn)

    def _send_prunes(self, state: PeerLedgerState, turn: Turn) -> None:
        tags = tuple(state.to_prune)
        state.to_prune = {}
        size = self._limits.ask_items_max
        for start in range(0, len(tags), size):
            turn.send(state.link.peer, Prune(tags[start : start + size]))

    def _announce(self, state: PeerLedgerState, turn: Turn) -> None:
        if not state.to_announce:
            return
        rows = tuple(row for row in self._ledger.rows() if row.tag in state.to_announce)
        state.to_announce = {}
        for start in range(0, len(rows), ROWS_MAX):
            vector = VersionVector(rows[start : start + ROWS_MAX], more=True, answer=True)
            turn.send(state.link.peer, vector)

    def _push(self, state: PeerLedgerState, turn: Turn) -> None:
        """Push what fits in the congestion window. Other peers may deliver the rest meanwhile."""
        state.window.tick(turn.now)
        batches = [batch for batch in state.outbox if self._lacks(state, batch)]
        count = state.window.count_sendable(map(batch_bytes, batches))
        state.outbox = batches[count : count + self._limits.waiting_batches_max]
        for group in split_into_frames(batches[:count], self._limits):
            if not state.push_bucket.take(turn.now):
                break
            self.send_batches(state, SignedBatches(group, BatchesKind.PUSH), turn)
        if (token := state.window.ping(turn.now)) is not None:
            turn.send(state.link.peer, Ping(token))

    def _lacks(self, state: PeerLedgerState, batch: SignedBatch) -> bool:
        """Return True if the peer subscribes to this batch's log and is not known to have it."""
        tag = self._ledger.tag(batch.log)
        return state.counts.get(tag, 0) < batch.first + batch.count and tag in state.eager

    def send_batches(self, state: PeerLedgerState, message: SignedBatches, turn: Turn) -> None:
        """Send batches to a peer, and record that it has them."""
        turn.send(state.link.peer, message)
        size = BATCHES_HEADER_BYTES + FRAME_OVERHEAD_BYTES + sum(map(batch_bytes, message.batches))
        state.entry_bytes += size
        state.window.on_sent(size)
        for batch in message.batches:
            tag = self._ledger.tag(batch.log)
            local_count = self._ledger.signed_count(batch.log)
            state.record_count(tag, batch.first + batch.count, local_count, self._limits)

    def has_parent(self, log: LogId) -> bool:
        """Return True if a peer pushes this log to this node."""
        return log in self._parents

    # Summaries

    def on_fingerprint(self, ledger: bytes, state: bytes) -> None:
        """Record that the sum had hash `state` when the ledger had digest `ledger`."""
        self._fingerprints.append((ledger, state))
        self._summary = None

    @property
    def _cached_summary(self) -> LedgerSummary | None:
        """The last summary, unless it is out of date."""
        return self._summary if self._summary_changes == self._ledger.changes else None

    def _summarize(self) -> LedgerSummary:
        if self._cached_summary is not None:
            return self._cached_summary
        fingerprinted, state = self._fingerprints[-1] if self._fingerprints else NO_FINGERPRINT
        self._summary_changes = self._ledger.changes
        self._summary = LedgerSummary(
            ledger=self._ledger.digest,
            entries=self._ledger.entries,
            proofs=self._ledger.proofs_digest,
            fingerprinted=fingerprinted,
            state=state,
            graft=False,
        )
        return self._summary

    def _summary_due_at(self, state: PeerLedgerState, summary: LedgerSummary | None) -> float:
        """Return when to send a peer the summary, which is None if it must be recomputed."""
        if state.needs_summary:
            return -math.inf
        sent = state.sent_summary
        received = state.received_summary
        if sent is not None and received is not None and sent == summary:
            is_in_sync = received.ledger == sent.ledger and received.proofs == sent.proofs
            if is_in_sync:
                return math.inf
        if self.is_idle:
            return state.summary_sent_at + max(IDLE_SUMMARY_S, 2 * state.round_trip_s)
        if self._is_affordable(state, SUMMARY_BYTES) or not state.is_compared:
            return state.summary_sent_at + self._limits.summary_s
        return state.summary_sent_at + self._limits.vector_s

    def _is_affordable(self, state: PeerLedgerState, size: float) -> bool:
        """Return True if the link's batch traffic justifies `size` bytes of anti-entropy."""
        return state.entry_bytes * self._limits.vector_share >= size

    def tick(self, turn: Turn) -> None:
        """Send a summary to each peer for which one is due."""
        summary = self._summarize()
        cost = SUMMARY_BYTES / self._limits.vector_share
        for state in self._peer_states.values():
            if turn.now >= self._summary_due_at(state, summary):
                turn.send(state.link.peer, replace(summary, graft=state.needs_graft))
                state.sent_summary = summary
                state.summary_sent_at = turn.now
                state.entry_bytes = max(0.0, state.entry_bytes - cost)
                state.needs_summary = False
                state.needs_graft = False

    @property
    def deadline(self) -> float:
        """The time at which a summary is due, or a blocked push can continue."""
        summary = self._cached_summary
        states = self._peer_states.values()
        deadlines = [self._summary_due_at(state, summary) for state in states]
        deadlines += [state.window.pong_deadline for state in states if state.outbox]
        return min(deadlines, default=math.inf)

    def on_peer_lost(self, lost: PeerLedgerState) -> None:
        """Find new parents for the logs that a lost peer was pushing."""
        orphans = [log for log, peer in self._parents.items() if peer == lost.link.peer]
        for index, log in enumerate(orphans):
            del self._parents[log]
            tag = self._ledger.tag(log)
            # A peer that receives the log from this node cannot be its parent.
            candidates = [state for state in self._peer_states.values() if tag not in state.eager]
            if candidates:
                candidates[index % len(candidates)].orphans[tag] = None
                continue
            for state in self._peer_states.values():
                state.needs_summary = True
                state.needs_graft = True

    def on_summary(self, state: PeerLedgerState, summary: LedgerSummary, turn: Turn) -> None:
        """Compare a peer's summary with the ledger, and send proofs or a version vector if
        needed.
        """
        ledger = self._ledger
        state.received_summary = summary
        if summary.graft:
            state.eager.update(dict.fromkeys(row.tag for row in ledger.rows()))
        self._check_divergence(state.link.peer, summary, turn)
        if summary.proofs != ledger.proofs_digest:
            self._send_proofs(state, summary.proofs, turn)
        if summary.ledger == ledger.digest:
            state.is_compared = True
            state.lacks_checkpoint = False
            state.ahead.clear()
            # No version vector will follow to confirm that the peer has this node's entries.
            own_count = ledger.signed_count(ledger.own_log)
            state.record_count(ledger.tag(ledger.own_log), own_count, own_count, self._limits)
        elif (summary.entries, summary.ledger) < (ledger.entries, ledger.digest):
            self._send_all_versions(state, turn)

    def _check_divergence(self, peer: PeerId, summary: LedgerSummary, turn: Turn) -> None:
        """Report a different sum for the same ledger.

        Either of the two machines may be at fault.
        """
        for digest, sum_hash in self._fingerprints:
            has_diverged = digest == summary.fingerprinted and sum_hash != summary.state
            if has_diverged and (peer, digest) != self._last_divergence:
                self._last_divergence = (peer, digest)
                self.diverged += 1
                turn.report(ReportKind.DIVERGED, peer, "has another state for the same ledger")

    # Version vectors

    def _send_all_versions(self, state: PeerLedgerState, turn: Turn) -> None:
        """Send the whole version vector, if it is affordable or overdue."""
        rows = self._ledger.rows()
        size = (ROW_BYTES + FRAME_OVERHEAD_BYTES / ROWS_MAX) * len(rows) + FRAME_OVERHEAD_BYTES
        interval_s = self._limits.vector_s
        if self.is_idle:
            interval_s = min(interval_s, 2 * max(IDLE_SUMMARY_S, state.round_trip_s))
        if self._is_affordable(state, size) or turn.now >= state.vector_sent_at + interval_s:
            state.vector_sent_at = turn.now
            state.entry_bytes = 0.0
            self.send_versions(state, rows, turn, answer=False)

    def send_versions(
        self, state: PeerLedgerState, rows: Sequence[AuthorSummary], turn: Turn, *, answer: bool
    ) -> None:
        """Send rows of the version vector, in at least one message."""
        for start in range(0, max(1, len(rows)), ROWS_MAX):
            end = start + ROWS_MAX
            vector = VersionVector(tuple(rows[start:end]), more=end < len(rows), answer=answer)
            turn.send(state.link.peer, vector)

    def on_vector(self, state: PeerLedgerState, vector: VersionVector, turn: Turn) -> bool:
        """Compare a peer's version vector with the ledger.

        Return True if a checkpoint is needed.
        """
        needs_checkpoint = False
        ahead = []
        for row in vector.rows:
            comparison = self._ledger.compare(row)
            local_count = 0 if comparison.log is None else self._ledger.signed_count(comparison.log)
            match comparison.kind:
                case LogRelation.SAME:
                    state.record_count(row.tag, row.count, row.count, self._limits)
                case LogRelation.MISSING | LogRelation.UNKNOWN:
                    state.record_count(row.tag, row.count, local_count, self._limits)
                case LogRelation.FORKED:
                    if len(state.forked) < self._limits.ask_items_max:
                        state.forked.setdefault(row.tag, comparison.first)
                case LogRelation.BELOW:
                    needs_checkpoint = True
                    if len(state.bases) < self._limits.ledger_logs_max:
                        state.bases[row.tag] = row.base
                case LogRelation.AHEAD:
                    state.record_count(
                        row.tag, min(row.count, local_count), local_count, self._limits
                    )
                    ahead.append(row.tag)
        if vector.answer:
            state.is_compared = state.is_compared or not vector.more
        elif state.answer_bucket.take(turn.now):
            self._answer(state, vector, ahead, turn)
        return needs_checkpoint

    def _answer(
        self, state: PeerLedgerState, vector: VersionVector, ahead: list[bytes], turn: Turn
    ) -> None:
        """Send the rows in which this node is ahead and, at the end, those that the peer
        omitted.
        """
        state.vector_tags.update(dict.fromkeys(row.tag for row in vector.rows))
        if len(state.vector_tags) > 2 * self._limits.ledger_logs_max:
            state.vector_tags.clear()
        wanted = set(ahead)
        is_last_part = not vector.more
        rows = [
            row
            for row in self._ledger.rows()
            if row.tag in wanted or (is_last_part and row.tag not in state.vector_tags)
        ]
        if is_last_part:
            state.vector_tags.clear()
            state.is_compared = True
        if rows or is_last_part:
            self.send_versions(state, rows, turn, answer=True)

    # Proofs

    def _send_proofs(self, state: PeerLedgerState, peer_digest: bytes, turn: Turn) -> None:
        """Send all proofs once for each digest that the peer reports.

        Proofs that exceed its rate limit follow after its next summaries.
        """
        proofs = self._ledger.proofs
        if state.proofs_digest != peer_digest:
            state.proofs_digest = peer_digest
            state.proofs_left = len(proofs)
        while state.proofs_left and state.push_bucket.take(turn.now):
            state.proofs_left -= 1
            state.last_proof_index = (state.last_proof_index + 1) % len(proofs)
            turn.send(state.link.peer, Equivocation(proofs[state.last_proof_index]))

    def broadcast_proof(
        self, message: Equivocation, source: PeerLedgerState | None, turn: Turn
    ) -> None:
        """Report a fork, and forward its proof. Rate-limited peers receive it by anti-entropy."""
        author = author_of(message.proof.first.log)
        text = (
            f"{peer_text(author)} signed two entries at one step, as a second copy of it would; "
            "that log ends there"
        )
        turn.report(ReportKind.FORKED, author, text)
        for state in self._peer_states.values():
            if state is not source and state.push_bucket.take(turn.now):
                turn.send(state.link.peer, message)
