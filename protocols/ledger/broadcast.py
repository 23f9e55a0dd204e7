"""Spreading of entries: pushed along a tree for each author, with anti-entropy to find what the
tree has missed.

Owns the choice of what is pushed to which peer, and the comparison of ledgers between two active
peers:

- **Push.** An author's batches go to all its active peers. A node that gets them announces the
  author once to its own peers. A peer that still lacks them after a while requests them, and is
  pushed the following ones. A second copy is answered with `Prune`: that link carries no more of
  this author. So there is a tree for each author (Plumtree, but built by requests: to flood first
  and prune then cost a fifth of all bytes over thin lines).
- **Summaries.** When a peer becomes active, and now and then while something changes, each sends
  the digest of its ledger. Where they differ, the peer with more entries sends its number of
  entries of each author (`VersionVector`). The other answers with the rows in which it is ahead,
  and requests what it lacks (`repair`). Either may cost an eighth of the bytes of entries on a
  link, or one each `vector_s`.
- **Repair.** A batch that leaves a gap causes a request at once. When a link goes down, the authors
  whose entries it brought are requested from other peers, which push them from then on. Where all
  other peers had them from here, all authors are (`graft`).

Must never push faster than a peer's rate limits allow: the rest isn't pushed, and is requested
later. Proofs of forks and comparisons of states use the same messages. Sources: Leitão, Pereira,
Rodrigues 2007 (Plumtree: Epidemic Broadcast Trees); Demers et al. 1987 (anti-entropy).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.author_log import LogRelation
from p2pnode.protocols.ledger.ledger import Ledger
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

FRAME_OVERHEAD_BYTES = 40  # of a frame on the wire, about: Noise, yamux, TCP and IP
ROW_BYTES = 44
SUMMARY_BYTES = 73 + FRAME_OVERHEAD_BYTES
# Of our own hashes, to compare with those of peers who are a little ahead or behind (guess).
FINGERPRINTS_KEPT = 16
PRUNE_AGAIN_S = 5.0  # a prune that was lost is sent again (guess)
IDLE_S = 1.0  # between two summaries while nothing is measured: people wait for nodes to agree


class Broadcast:
    """Ledger messages between one node and its peers. `peer_states`: by active peer."""

    def __init__(
        self, ledger: Ledger, limits: Limits, peer_states: Mapping[PeerId, PeerLedgerState]
    ) -> None:
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        # The peer that first pushed us a log's newest batch.
        self._parents: dict[LogId, PeerId] = {}
        self._fingerprints: deque[tuple[bytes, bytes]] = deque(maxlen=FINGERPRINTS_KEPT)
        # The last peer reported for another state, and the ledger's digest.
        self._strange: tuple[PeerId, bytes] | None = None
        # Our summary, and the ledger's number of changes when it was made.
        self._summary: tuple[int, LedgerSummary] | None = None
        self.idle = False  # nothing is measured: send summaries at once
        # New batches; batches that came a second time; other states seen.
        self.news = self.copies = self.diverged = 0

    # --- pushing ----------------------------------------------------------------------------------

    def push_to_peers(self, batch: SignedBatch, source: PeerLedgerState | None) -> None:
        """Queue a new batch for all peers that may lack it, to be sent when the turn ends."""
        self.news += 1
        tag = self._ledger.tag(batch.log)
        for peer_state in self._peer_states.values():
            if peer_state is source or peer_state.theirs.get(tag, 0) >= batch.first + batch.count:
                continue
            if tag in peer_state.eager:
                peer_state.out.append(batch)
            elif tag not in peer_state.announced:
                peer_state.announced[tag] = peer_state.to_announce[tag] = None

    def push_own(self, peer_state: PeerLedgerState) -> None:
        """Push the batches of our present log to a peer from now on."""
        peer_state.eager[self._ledger.tag(self._ledger.own_log)] = None

    def recompare_all(self) -> None:
        """Compare with all peers again: their entries above our new base aren't known, those of our
        own log least of all.
        """
        for peer_state in self._peer_states.values():
            peer_state.compared = False
            peer_state.urgent = True
            peer_state.vector_sent_at = peer_state.said_at = NEVER

    def on_batch(
        self,
        peer_state: PeerLedgerState,
        batch: SignedBatch,
        part: BatchesKind,
        *,
        new: bool,
        turn: Turn,
    ) -> None:
        """Record that `peer_state` has sent this batch; `new`: it was new here."""
        tag = self._ledger.tag(batch.log)
        ours = self.count(batch.log)
        peer_state.entry_bytes += batch_bytes(batch)
        if batch.log not in self._ledger.ended:
            peer_state.notes(tag, batch.first + batch.count, ours, self._limits)
        if part is not BatchesKind.NEWS:
            return
        peer = peer_state.link.peer
        if new:
            self._parents[batch.log] = peer
            peer_state.pruned.pop(tag, None)
        elif batch.first + batch.count <= ours:
            self.copies += 1
            if (
                self._parents.get(batch.log, peer) != peer
                and turn.now >= peer_state.pruned.get(tag, -math.inf) + PRUNE_AGAIN_S
            ):
                peer_state.pruned[tag] = turn.now
                peer_state.to_prune[tag] = None
                peer_state.eager.pop(tag, None)

    def send_pending(self, turn: Turn) -> None:
        """Send what this turn has queued for each peer."""
        for peer_state in self._peer_states.values():
            tags = tuple(peer_state.to_prune)
            peer_state.to_prune = {}
            for at in range(0, len(tags), self._limits.ask_items_max):
                turn.send(peer_state.link.peer, Prune(tags[at : at + self._limits.ask_items_max]))
            self._announce(peer_state, turn)
            self._push(peer_state, turn)

    def _announce(self, peer_state: PeerLedgerState, turn: Turn) -> None:
        """Announce new authors to a peer. It requests what it still lacks after a while."""
        rows = (
            [row for row in self._ledger.rows() if row.tag in peer_state.to_announce]
            if peer_state.to_announce
            else []
        )
        peer_state.to_announce = {}
        for at in range(0, len(rows), ROWS_MAX):
            turn.send(
                peer_state.link.peer,
                VersionVector(tuple(rows[at : at + ROWS_MAX]), more=True, answer=True),
            )

    def _push(self, peer_state: PeerLedgerState, turn: Turn) -> None:
        """Push the new batches that the line has room for.

        The rest waits: other peers may bring them meanwhile.
        """
        peer_state.line.tick(turn.now)
        batches = [batch for batch in peer_state.out if self._lacks(peer_state, batch)]
        count = peer_state.line.fitting(map(batch_bytes, batches))
        peer_state.out = batches[count : count + self._limits.waiting_batches_max]
        for group in split_into_frames(batches[:count], self._limits):
            if not peer_state.pushes.take(turn.now):
                break
            self.send_batches(peer_state, SignedBatches(group, BatchesKind.NEWS), turn)
        if (token := peer_state.line.ping(turn.now)) is not None:
            turn.send(peer_state.link.peer, Ping(token))

    def _lacks(self, peer_state: PeerLedgerState, batch: SignedBatch) -> bool:
        """Return True if `peer_state` is to be pushed this batch, and isn't known to have it."""
        tag = self._ledger.tag(batch.log)
        return peer_state.theirs.get(tag, 0) < batch.first + batch.count and tag in peer_state.eager

    def send_batches(self, peer_state: PeerLedgerState, batches: SignedBatches, turn: Turn) -> None:
        """Send batches to a peer, and record that it has them."""
        turn.send(peer_state.link.peer, batches)
        size = BATCHES_HEADER_BYTES + FRAME_OVERHEAD_BYTES + sum(map(batch_bytes, batches.batches))
        peer_state.entry_bytes += size
        peer_state.line.sent(size)
        for batch in batches.batches:
            tag = self._ledger.tag(batch.log)
            peer_state.notes(tag, batch.first + batch.count, self.count(batch.log), self._limits)

    def is_fed(self, log: LogId) -> bool:
        """Return True if a peer pushes this log's batches to us."""
        return log in self._parents

    def count(self, log: LogId) -> int:
        """Return the number of signed entries of a log here."""
        row = self._ledger.row(log)
        return 0 if row is None else row.count

    # --- summaries --------------------------------------------------------------------------------

    def on_fingerprint(self, ledger: bytes, state: bytes) -> None:
        """Keep `state`, the hash of the sum when the ledger's digest was `ledger`."""
        self._fingerprints.append((ledger, state))
        self._summary = None

    @property
    def _known_summary(self) -> LedgerSummary | None:
        """Our last summary; None if anything has changed since."""
        return (
            self._summary[1]
            if self._summary is not None and self._summary[0] == self._ledger.changes
            else None
        )

    def _summarise(self) -> LedgerSummary:
        summary = self._known_summary
        if summary is None:
            here = self._ledger
            (ledger, state) = (
                self._fingerprints[-1] if self._fingerprints else (bytes(16), bytes(16))
            )
            summary = LedgerSummary(
                here.digest, here.entries, here.proofs_digest, ledger, state, graft=False
            )
            self._summary = here.changes, summary
        return summary

    def _summary_due_at(self, peer_state: PeerLedgerState, summary: LedgerSummary | None) -> float:
        """Return the time to send `peer_state` our summary.

        `summary`: None when it has changed since the last one was made.
        """
        said = peer_state.said
        heard = peer_state.heard
        if peer_state.urgent:
            return -math.inf
        known = (
            heard is not None
            and said is not None
            and (heard.ledger, heard.proofs) == (said.ledger, said.proofs)
        )
        if known and said == summary:
            return math.inf
        if self.idle:
            return peer_state.said_at + max(IDLE_S, 2 * peer_state.trip_s)
        paid = (
            peer_state.entry_bytes * self._limits.vector_share >= SUMMARY_BYTES
            or not peer_state.compared
        )
        return peer_state.said_at + (self._limits.summary_s if paid else self._limits.vector_s)

    def tick(self, turn: Turn) -> None:
        """Send our summary to all peers for which it is due."""
        summary = self._summarise()
        for peer_state in self._peer_states.values():
            if turn.now >= self._summary_due_at(peer_state, summary):
                turn.send(peer_state.link.peer, replace(summary, graft=peer_state.graft))
                peer_state.said = summary
                peer_state.said_at = turn.now
                peer_state.entry_bytes = max(
                    0.0, peer_state.entry_bytes - SUMMARY_BYTES / self._limits.vector_share
                )
                peer_state.urgent = peer_state.graft = False

    @property
    def deadline(self) -> float:
        """Earliest time at which `tick` has something to do."""
        summary = self._known_summary
        peer_states = self._peer_states.values()
        times = [self._summary_due_at(one, summary) for one in peer_states]
        return min(
            [*times, *(one.line.lost_at for one in peer_states if one.out)], default=math.inf
        )

    def on_peer_lost(self, peer_state: PeerLedgerState) -> None:
        """Have other peers bring the batches that a lost peer has pushed: those that get them from
        another node than us.
        """
        orphans = [log for log, peer in self._parents.items() if peer == peer_state.link.peer]
        for place, log in enumerate(orphans):
            del self._parents[log]
            tag = self._ledger.tag(log)
            # Others get them from us.
            others = [other for other in self._peer_states.values() if tag not in other.eager]
            if others:
                others[place % len(others)].orphans[tag] = None
            else:
                for other in self._peer_states.values():
                    other.urgent = other.graft = True

    def on_summary(self, peer_state: PeerLedgerState, summary: LedgerSummary, turn: Turn) -> None:
        """Compare a peer's summary with our ledger, and send it the proofs and versions that it may
        lack.
        """
        peer_state.heard = summary
        if summary.graft:
            peer_state.eager.update(dict.fromkeys(row.tag for row in self._ledger.rows()))
        # Another state for the same ledger: one of the two machines is at fault, and it can't be
        # told which
        for ledger, state in self._fingerprints:
            found = (peer_state.link.peer, ledger)
            if (
                ledger == summary.fingerprinted
                and state != summary.state
                and found != self._strange
            ):
                self._strange = found
                self.diverged += 1
                turn.report(
                    ReportKind.DIVERGED,
                    peer_state.link.peer,
                    "has another state for the same ledger",
                )
        if summary.proofs != self._ledger.proofs_digest:
            self._send_proofs(peer_state, summary.proofs, turn)
        if summary.ledger == self._ledger.digest:
            peer_state.compared = True
            peer_state.lacks_checkpoint = False
            peer_state.ahead.clear()
            ours = self.count(self._ledger.own_log)
            tag = self._ledger.tag(self._ledger.own_log)
            # No vector will tell that the peer has them.
            peer_state.notes(tag, ours, ours, self._limits)
        elif (summary.entries, summary.ledger) < (self._ledger.entries, self._ledger.digest):
            self._send_all_versions(peer_state, turn)

    # --- vectors ----------------------------------------------------------------------------------

    def _send_all_versions(self, peer_state: PeerLedgerState, turn: Turn) -> None:
        """Send our number of entries of all authors, if entries on this link have paid for it, or
        the last time is long ago.
        """
        rows = self._ledger.rows()
        cost = (ROW_BYTES + FRAME_OVERHEAD_BYTES / ROWS_MAX) * len(rows) + FRAME_OVERHEAD_BYTES
        gap_s = (
            min(2 * max(IDLE_S, peer_state.trip_s), self._limits.vector_s)
            if self.idle
            else self._limits.vector_s
        )
        if (
            peer_state.entry_bytes * self._limits.vector_share >= cost
            or turn.now >= peer_state.vector_sent_at + gap_s
        ):
            peer_state.vector_sent_at = turn.now
            peer_state.entry_bytes = 0.0
            self.send_versions(peer_state, rows, turn, answer=False)

    def send_versions(
        self,
        peer_state: PeerLedgerState,
        rows: Sequence[AuthorSummary],
        turn: Turn,
        *,
        answer: bool,
    ) -> None:
        """Send our number of entries of these authors, in one part at least."""
        for at in range(0, len(rows) or 1, ROWS_MAX):
            turn.send(
                peer_state.link.peer,
                VersionVector(tuple(rows[at : at + ROWS_MAX]), at + ROWS_MAX < len(rows), answer),
            )

    def on_vector(self, peer_state: PeerLedgerState, vector: VersionVector, turn: Turn) -> bool:
        """Compare a peer's rows with our ledger. Returns whether only its checkpoint helps us."""
        below = False
        ahead = []
        for row in vector.rows:
            found = self._ledger.compare(row)
            ours = 0 if found.log is None else self.count(found.log)
            match found.kind:
                case LogRelation.SAME:
                    peer_state.notes(row.tag, row.count, row.count, self._limits)
                case LogRelation.MISSING | LogRelation.UNKNOWN:
                    peer_state.notes(row.tag, row.count, ours, self._limits)
                case LogRelation.FORKED:
                    if len(peer_state.forked) < self._limits.ask_items_max:
                        peer_state.forked.setdefault(row.tag, found.first)
                case LogRelation.BELOW:
                    below = True
                    if len(peer_state.beyond) < self._limits.ledger_authors_max:
                        peer_state.beyond[row.tag] = row.base
                case LogRelation.AHEAD:
                    peer_state.notes(row.tag, min(row.count, ours), ours, self._limits)
                    ahead.append(row.tag)
        if vector.answer:
            peer_state.compared = peer_state.compared or not vector.more
        elif peer_state.answers.take(turn.now):
            self._answer(peer_state, vector, ahead, turn)
        return below

    def _answer(
        self, peer_state: PeerLedgerState, vector: VersionVector, ahead: list[bytes], turn: Turn
    ) -> None:
        """Send the rows in which we are ahead and, after the last part, those of authors the peer
        doesn't know.
        """
        peer_state.named.update(dict.fromkeys(row.tag for row in vector.rows))
        if len(peer_state.named) > 2 * self._limits.ledger_authors_max:
            peer_state.named.clear()
        wanted = set(ahead)
        last = not vector.more
        rows = [
            row
            for row in self._ledger.rows()
            if row.tag in wanted or (last and row.tag not in peer_state.named)
        ]
        if last:
            peer_state.named.clear()
            peer_state.compared = True
        if rows or last:
            self.send_versions(peer_state, rows, turn, answer=True)

    # --- proofs -----------------------------------------------------------------------------------

    def _send_proofs(self, peer_state: PeerLedgerState, theirs: bytes, turn: Turn) -> None:
        """Send all our proofs to a peer, once for each digest of its own (`theirs`), beginning
        after the last one sent.

        Those over its rate limit follow after its next summaries.
        """
        proofs = self._ledger.proofs
        if peer_state.proofs_given != theirs:
            peer_state.proofs_given = theirs
            peer_state.proofs_left = len(proofs)
        while peer_state.proofs_left and peer_state.pushes.take(turn.now):
            peer_state.proofs_left -= 1
            peer_state.next_proof = (peer_state.next_proof + 1) % len(proofs)
            turn.send(peer_state.link.peer, Equivocation(proofs[peer_state.next_proof]))

    def broadcast_proof(
        self, message: Equivocation, source: PeerLedgerState | None, turn: Turn
    ) -> None:
        """Report a fork and send its proof to all peers.

        Peers over their rate limit get it when summaries are compared.
        """
        author = author_of(message.proof.one.log)
        text = (
            f"{peer_text(author)} signed two entries at one step, as a second copy of it would; "
            "that log ends there"
        )
        turn.report(ReportKind.FORKED, author, text)
        for peer_state in self._peer_states.values():
            if peer_state is not source and peer_state.pushes.take(turn.now):
                turn.send(peer_state.link.peer, message)
