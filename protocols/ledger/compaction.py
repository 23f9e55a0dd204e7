"""Causally stable checkpoints, agreed on by gossip: entries that all nodes have needn't be kept one
by one.

Time is divided into *epochs*. In each, every node contributes once its number of entries of each
log. The entries that all contributors have are the epoch's *stable vector*: the smallest count of
each log. Stable vectors are merged whenever two are compared (the union of contributors, the
minimum of counts), so they need no order. When all authors heard of within `away_s_max` have
contributed, and the stable vector hasn't changed for a while, entries below it are *checkpoint*:
compacted into a checkpoint and forgotten. So a contributor never needs a checkpoint. A node that
was away for longer does.

Checkpoints must not cross: if each of two halves checkpoint entries that the other lacks, neither
could take the other's checkpoint without losing its own entries, and they would stay apart for
good. So a checkpoint always needs contributions from more than half of all participants heard of
within `gone_s_max`: of two checkpoints, one then has a contributor of the other. A half that is no
majority keeps its entries one by one until half of `ledger_bytes_max`; then it measures no more,
and loses nothing. The other half of the room is for the entries of the other nodes. A node that has
used a quarter waits only for that majority.

Owns the epoch, the stable vector and its contributors. Stable vectors aren't signed: an attacker
can hold checkpoints back, or end an epoch without a node, which then returns by checkpoint. An
attacker that invents contributors can make checkpoints cross. It can't take entries from a node
that is present: no node checkpoints entries that it doesn't hold itself, with the very hash that it
holds.

Idea: causal stability (Baquero, Almeida, Shoker 2014); minimum by gossip (Kempe, Dobra, Gehrke
2003).

**Recovery by checkpoint,** for new nodes and for nodes away for so long that peers have compacted
the entries they lack.

Owns the requests for checkpoints, the choice among offers, the fetch, and the checkpoint that we
serve ourselves. The checkpoint offered by most of the asked peers is fetched, by the ordinary
transfer of blobs, from all that offer it. It then replaces our sum, and our entries above its
checkpoint are added again, the unpublished ones too. A checkpoint isn't signed: a node without one
trusts the majority of the peers it has asked. Must never adopt a checkpoint that would lose entries
of ours.

Idea: state transfer behind a stable checkpoint (PBFT, Castro and Liskov 1999, §4.3).
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Container, Mapping, Set

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.ledger.author_log import HEAD_BYTES
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import (
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LogPosition,
    StableVector,
)
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.transfer.fetch import Requester
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import Digest

# Of what we contribute at a time: an author with less in all is no participant (guess).
NOTICEABLE = 1 / 8


class Participants:
    """Participants as one node sees them. `entries`: the number of its own entries in one round.

    A person can sign entries under a thousand keys, and an entry that changes next to nothing costs
    as little as any other. So everything that depends on the number of authors counts participants
    only: the pace of entries, the share of each, the majority for a checkpoint. The sum doesn't
    depend on them.
    """

    def __init__(self, ledger: Ledger, me: PeerId, entries: int, now: float) -> None:
        self._ledger = ledger
        self._me = me
        self._entries = entries
        # When the newest entries of each author came.
        self.heard = dict.fromkeys(ledger.authors, now)

    def note(self, author: PeerId, now: float) -> None:
        """Record that new entries of `author` have come."""
        self.heard[author] = now

    def within(self, seconds: float, now: float) -> set[PeerId]:
        """Return the participants with new entries within this time, and ourselves."""
        least = NOTICEABLE * self._entries * self._entry_size()
        heard = (author for author, at in self.heard.items() if now <= at + seconds)
        return {author for author in heard if self._ledger.size_of(author) >= least} | {self._me}

    def _entry_size(self) -> float:
        """Return the mean size of our entries.

        Before we have any: the largest mean of any author.
        """
        counts = Counter[PeerId]()
        for log, count in self._ledger.counts().items():
            counts[author_of(log)] += count
        authors = [self._me] if self._me in counts else counts
        return max(
            (self._ledger.size_of(author) / counts[author] for author in authors), default=0.0
        )


# A checkpoint of fewer than a quarter of the entries that start an epoch isn't worth a checkpoint
# (guess).
GAIN_SHARE = 4
FULL_SHARE = 4  # once a quarter of the room is used, a majority is enough for a checkpoint (guess)
LACKING_SHARE = 9  # of ten minutes, one without our contribution (guess)
EXPIRED_S = 1.0  # added to a participant's time, so that it has surely expired
# A message raises our epoch by at most this: the last epoch that a frame can name stays out of
# reach.
EPOCH_LEAP = 1 << 16


class Compaction:
    """Epochs of one node.

    `peer_states`: by active peer; `members`: the peers that checkpoints wait for.
    """

    def __init__(
        self,
        ledger: Ledger,
        me: PeerId,
        limits: Limits,
        peer_states: Mapping[PeerId, PeerLedgerState],
        participants: Participants,
        members: Container[PeerId],
        now: float,
    ) -> None:
        self._ledger = ledger
        self._me = me
        self._limits = limits
        self._peer_states = peer_states
        self._members = members
        self._participants = participants
        self.epoch = 0
        self.behind = False  # we lack so many entries that we don't contribute yet
        self._done = True  # this epoch's checkpoint is made
        self._stable_vector: dict[LogId, int] = {}
        self.ours: dict[LogId, int] = {}  # our entries when we contributed
        # Old logs that all contributors have alike, joined.
        self.pasts: dict[PeerId, PrefixHash] = {}
        self._tags: dict[bytes, None] = {}  # contributors
        self._changed_at = self._done_at = self._now = now
        # Nor do we before this time: we need a checkpoint, on which others must agree.
        self._lacks_until = -math.inf
        self.on_new_base()

    @property
    def above(self) -> int:
        """Number of entries that are held one by one."""
        return self._ledger.entries - self._below

    def await_checkpoint(self, now: float) -> None:
        """Leave the next checkpoint to the other nodes, so that their checkpoints become equal; for
        a bounded time.
        """
        if now >= self._lacks_until + LACKING_SHARE * self._limits.checkpoint_retry_s:
            self._lacks_until = now + self._limits.checkpoint_retry_s

    def on_new_base(self) -> None:
        """Take over the ledger's new base."""
        self._lacks_until = min(self._lacks_until, self._now)
        self._bases = {prefix.log: prefix.count for prefix in self._ledger.checkpoint_vector}
        self._below = sum(self._bases.values())

    # --- time -------------------------------------------------------------------------------------

    def tick(self, turn: Turn) -> tuple[PrefixHash, ...]:
        """Begin an epoch, contribute, and send the stable vector.

        Returns the checkpoint to be made now, if any.
        """
        self._now = turn.now
        if self._may_begin and turn.now >= self._done_at + self._limits.compaction_s_min:
            self._begin_epoch(self.epoch + 1, turn.now)
        self._contribute(turn.now)
        vector: tuple[PrefixHash, ...] = ()
        if (
            self._enough_contributed(turn.now)
            and turn.now >= self._changed_at + 2 * self._limits.stable_vector_s
        ):
            self._done = True
            self._done_at = turn.now
            vector = self._vector_to_compact(self._stable_vector)
        for peer_state in self._peer_states.values():
            if (
                peer_state.needs_stable_vector
                and self._tags
                and turn.now >= peer_state.stable_vector_sent_at + self._limits.stable_vector_s
            ):
                peer_state.needs_stable_vector = False
                peer_state.stable_vector_sent_at = turn.now
                turn.send(
                    peer_state.link.peer,
                    StableVector(self.epoch, tuple(self._tags), tuple(self._positions())),
                )
        return vector

    @property
    def deadline(self) -> float:
        """Earliest time at which `tick` has something to do."""
        times = [
            peer_state.stable_vector_sent_at + self._limits.stable_vector_s
            for peer_state in self._peer_states.values()
            if peer_state.needs_stable_vector and self._tags
        ]
        if self._may_begin:
            times.append(self._done_at + self._limits.compaction_s_min)
        if not self._done:
            expiries = (
                at + self._limits.away_s_max + EXPIRED_S for at in self._participants.heard.values()
            )
            times += [
                at
                for at in (self._changed_at + 2 * self._limits.stable_vector_s, *expiries)
                if at > self._now
            ]
        return min(times, default=math.inf)

    # --- inside -----------------------------------------------------------------------------------

    @property
    def _full(self) -> bool:
        return self._ledger.held >= self._limits.ledger_bytes_max // FULL_SHARE and self.above > 0

    @property
    def _lacking(self) -> set[PeerId]:
        """Peers that wait for a checkpoint."""
        return {peer for peer, one in self._peer_states.items() if one.lacks_checkpoint}

    @property
    def _may_begin(self) -> bool:
        wanted = self.above > 0 and bool(self._lacking)
        return self._done and (
            self.above >= self._limits.compaction_entries_min or self._full or wanted
        )

    def _begin_epoch(self, epoch: int, now: float) -> None:
        self.epoch = epoch
        self._done = False
        self._changed_at = now
        self._stable_vector = {}
        self._tags = {}
        self.ours = {}
        self.pasts = {}
        self._contribute(now)

    def _contribute(self, now: float) -> None:
        """Contribute our number of entries of each log, once in an epoch."""
        tag = self._ledger.tag(self._me)
        if self.behind or now < self._lacks_until or self._done or tag in self._tags:
            return
        named = {row.tag for row in self._ledger.rows()}
        bases = self._bases
        ours = {
            log: count
            for log, count in self._ledger.counted().items()
            if self._ledger.tag(log) in named
        }
        self.ours = ours
        self.pasts = self._ledger.old(ours)
        room = max(0, self._limits.stable_vector_positions_max - len(self.pasts))
        most = sorted(
            (log for log in ours if not is_past(log)),
            key=lambda log: (bases.get(log, 0) - ours[log], log),
        )[:room]
        self._stable_vector = {log: ours[log] for log in most}
        self._tags = {tag: None}
        self._changed(now)

    def _changed(self, now: float) -> None:
        self._changed_at = now
        for peer_state in self._peer_states.values():
            peer_state.needs_stable_vector = True

    def _honest(self, peers: Set[PeerId]) -> set[PeerId]:
        return {one for one in peers if one in self._members}

    def _enough_contributed(self, now: float) -> bool:
        """Return True if enough have contributed: more than half of all and, unless we are full,
        all that are present.
        """
        voters = self._honest(self._participants.within(self._limits.gone_s_max, now))
        tag = self._ledger.tag
        if (
            self._done
            or len(self._tags) < 2
            or 2 * sum(tag(one) in self._tags for one in voters) <= len(voters)
        ):
            return False
        present = (
            self._honest(
                self._participants.within(self._limits.away_s_max, now) | self._peer_states.keys()
            )
            - self._lacking
        )
        return self._full or all(tag(one) in self._tags for one in present)

    def _vector_to_compact(self, stable_vector: Mapping[LogId, int]) -> tuple[PrefixHash, ...]:
        """Return the checkpoint at `stable_vector`; empty if it is hardly above the last one."""
        counts = self._ledger.counted()
        bases = self._bases
        wanted = {log: min(count, counts.get(log, 0)) for log, count in stable_vector.items()}
        gain = sum(max(0, count - bases.get(log, 0)) for log, count in wanted.items())
        least = min(self._limits.compaction_entries_min // GAIN_SHARE, self.above // 2)
        if self._lacking:  # even with little gain: they get our checkpoint
            least = 1
            gain = gain + sum(past.log not in bases for past in self.pasts.values())
        return self._ledger.vector_at(wanted) if gain >= least > 0 else ()

    # --- stable vectors of peers ------------------------------------------------------------------

    def _positions(self) -> list[LogPosition]:
        positions = []
        for log, count in self._stable_vector.items():
            head = self._ledger.head_at(log, count)
            if head is not None:
                positions.append(LogPosition(self._ledger.tag(log), count, head))
        pasts = (
            LogPosition(self._ledger.tag(past.log), past.count, past.chain[:HEAD_BYTES])
            for past in self.pasts.values()
        )
        return [*pasts, *positions][: self._limits.stable_vector_positions_max]

    def on_stable_vector(
        self, peer_state: PeerLedgerState, theirs: StableVector, turn: Turn
    ) -> None:
        """Merge a peer's stable vector into ours."""
        if theirs.epoch > self.epoch:
            self._begin_epoch(min(theirs.epoch, self.epoch + EPOCH_LEAP), turn.now)
        if self._ledger.tag(peer_state.link.peer) in theirs.contributors:
            peer_state.lacks_checkpoint = False
        if theirs.epoch < self.epoch:
            peer_state.needs_stable_vector = True
        self._contribute(turn.now)
        if theirs.epoch != self.epoch or not self._tags:
            return
        tags = self._tags | dict.fromkeys(theirs.contributors)
        if len(tags) > self._limits.stable_vector_contributors_max:
            return
        known = {
            log: one
            for one in theirs.positions
            if (log := self._ledger.name_of(one.tag)) is not None
        }
        alike = {
            log: one.count
            for log, one in known.items()
            if log in self._stable_vector
            and self._ledger.head_at(log, one.count) in (None, one.head)
        }
        merged = {
            log: common
            for log, count in self._stable_vector.items()
            if (common := min(count, alike.get(log, 0)))
        }
        pasts = self._common_pasts(
            {author_of(log): (log, one) for log, one in known.items() if is_past(log)}
        )
        if len(tags) > len(self._tags) or (merged, pasts) != (self._stable_vector, self.pasts):
            self._stable_vector = merged
            self.pasts = pasts
            self._tags = tags
            self._changed(turn.now)
        ours = {one.tag: one for one in self._positions()}
        peer_state.needs_stable_vector = (
            len(theirs.contributors) < len(tags)
            or {one.tag: one for one in theirs.positions} != ours
        )

    def _common_pasts(
        self, theirs: Mapping[PeerId, tuple[LogId, LogPosition]]
    ) -> dict[PeerId, PrefixHash]:
        """Return, for each author, the older of two joined logs, if we have the same one.

        If it is ours, the peer notices.
        """
        found = {}
        for author, ours in self.pasts.items():
            if author in theirs:
                log, place = theirs[author]
                older = self._ledger.past_at(log, self.ours) if log < ours.log else ours
                same = older is not None and (older.count, older.chain[:HEAD_BYTES]) == (
                    place.count,
                    place.head,
                )
                if older is not None and (same or log > ours.log):
                    found[author] = older
        return found


TRIES_MAX = 4  # a request and its answer may be lost (guess)
BAD_MAX = 8  # checkpoints remembered that we couldn't use


class CheckpointSync(Requester):
    """Checkpoints of one node: `ours` is served; `wanted` is fetched, to be adopted.

    `tick` resumes a parked fetch.
    """

    def __init__(
        self,
        ledger: Ledger,
        context: ModeContext,
        peer_states: Mapping[PeerId, PeerLedgerState],
        arrived: Callable[[Turn], None],
    ) -> None:
        """`arrived` is called when a wanted checkpoint has been fetched."""
        self._arrived = arrived
        self._ledger = ledger
        self._limits = context.limits
        self._peer_states = peer_states
        self._transfers = context.transfers
        self._server = context.server
        self._refs = context.refs
        self.ours: LedgerCheckpointOffer | None = None
        self.wanted: Digest | None = None
        # Peers that were asked, and their offers.
        self._asked: dict[PeerId, LedgerCheckpointOffer | None] = {}
        self._tries = 0  # requests left
        self.deadline = math.inf  # when `tick` chooses among the offers
        self._fetching: Digest | None = None  # until it is adopted
        self._size = 0  # of that checkpoint
        self._sources: list[PeerId] = []  # peers that have it
        self._had_at = -math.inf  # last time that an active peer had it
        self._bad: dict[Digest, None] = {}

    # --- ours -------------------------------------------------------------------------------------

    def serve(self, digest: Digest, size: int, turn: Turn) -> None:
        """Serve this checkpoint from now on, and release the last one."""
        old = self.ours
        self.ours = LedgerCheckpointOffer(
            digest, size, sum(prefix.count for prefix in self._ledger.checkpoint_vector)
        )
        self._server.serve(digest, size, turn.now)
        if old is not None:
            self._server.stop_serving(old.digest, turn)

    def discard(self, digest: Digest, turn: Turn) -> None:
        """Release a checkpoint of ours that is of no use."""
        self._refs.keep(digest)
        self._refs.release(digest, turn)

    def on_request(self, link: Link, turn: Turn) -> None:
        """Offer our checkpoint, if there is one, to a peer that needs it."""
        if self.ours is not None:
            turn.send(link.peer, self.ours)

    # --- fetching ---------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        """Return True if a checkpoint is being fetched or adopted."""
        return self._fetching is not None or self.wanted is not None

    @property
    def needed(self) -> bool:
        """Return True if we are known to lack entries that only a checkpoint holds."""
        return self.busy or bool(self._asked)

    def request_checkpoint(self, turn: Turn) -> None:
        """Ask all active peers for checkpoints, unless their answers are awaited."""
        if not self._asked:
            self._tries = TRIES_MAX
            self._ask(turn)

    def _ask(self, turn: Turn) -> None:
        self._tries -= 1
        self.deadline = turn.now + self._limits.checkpoint_offer_wait_s
        self._asked = dict.fromkeys(self._peer_states)
        for peer in self._peer_states:
            turn.send(peer, LedgerCheckpointRequest())

    def on_offer(self, link: Link, offer: LedgerCheckpointOffer, turn: Turn) -> None:
        """Take a peer's offer as a vote, and as a further source of the checkpoint being
        fetched.
        """
        if offer.digest == self._fetching and link.peer in self._peer_states:
            if link.peer not in self._sources:
                self._sources.append(link.peer)
            self._join(offer.digest, link.peer, turn)
        if (
            link.peer not in self._asked
            or offer.size > self._limits.model_bytes_max
            or offer.digest in self._bad
        ):
            return
        self._asked[link.peer] = offer
        if all(self._asked.values()):
            self.deadline = turn.now
            self._choose(turn)

    def on_gone(self, peer: PeerId, digest: Digest) -> None:
        """Drop a source that no longer has the checkpoint."""
        if digest == self._fetching and peer in self._sources:
            self._sources.remove(peer)

    def _join(self, digest: Digest, peer: PeerId, turn: Turn) -> None:
        if digest in self._transfers.fetching:
            self._transfers.add_sources(digest, [peer], turn)
        elif digest in self._transfers.parked and self._transfers.has_free_slot:
            self._transfers.resume(digest, [peer], turn)

    def _choose(self, turn: Turn) -> None:
        """Fetch the checkpoint that most peers offer.

        Without enough offers ask again, a few times at most.
        """
        offers = {
            peer: offer
            for peer, offer in self._asked.items()
            if offer is not None and peer in self._peer_states
        }
        every = [*offers.values(), *filter(None, [self.ours])]
        votes = Counter((offer.digest, offer.size) for offer in every)
        entries = {(offer.digest, offer.size): offer.entries for offer in every}
        asked = len(self._asked)
        self._asked = {}
        self.deadline = math.inf
        best = max(votes, key=lambda one: (votes[one], entries[one], one), default=None)
        # More than half of the votes are enough; after the last request two, as checkpoints may
        # differ for a while
        if best is None or (2 * votes[best] <= asked and (self._tries or votes[best] < 2)):
            if self._tries:
                self._ask(turn)
            return
        digest, size = best
        # Parked: its sources have gone, unless one has just offered it again.
        if self._fetching is not None:
            if self._fetching in (digest, *self._transfers.fetching):
                return
            if self._fetching in self._transfers.parked:
                self._transfers.forget(self._fetching, turn)
            self._fetching = None
        sources = [peer for peer, offer in offers.items() if (offer.digest, offer.size) == best]
        if self.ours is not None and digest == self.ours.digest:
            return  # the peer that has compacted more is alone with its checkpoint
        if digest in self._transfers:
            return  # being fetched for another mode, or not available at present
        if digest in self._refs:
            self._refs.keep(digest)
            self._fetching = digest
            self._size = size
            self.wanted = digest
        elif self._server.bulk and self._transfers.room_for(size, 0):
            self._fetching = digest
            self._size = size
            self._sources = sources
            self._transfers.fetch(
                digest,
                size,
                self,
                sources,
                stale_at=turn.now + self._limits.checkpoint_fetch_s_max,
                complete_bytes=0,
                turn=turn,
            )

    def on_fetched(self, turn: Turn) -> None:
        """Have the fetched checkpoint adopted."""
        assert self._fetching is not None, "a checkpoint that nobody asked for"
        self.wanted = self._fetching
        self._arrived(turn)

    def on_given_up(self) -> None:
        """Forget a fetch that failed or took too long."""
        self._fetching = None

    def adopted(self, reason: str, turn: Turn, *, replaced: bool) -> None:
        """Serve the checkpoint that has replaced our sum, or remember it as unusable (`reason`).

        `replaced`: the sum is that of the checkpoint; if there is a reason against it, ours must be
        put back.
        """
        if self._fetching is None:  # ours has been put back
            self.wanted = None
            return
        digest = self._fetching
        self._fetching = None
        self.wanted = self.ours.digest if replaced and reason and self.ours is not None else None
        if not reason:
            self.serve(digest, self._size, turn)
        else:
            remember(self._bad, digest, None, BAD_MAX)
            turn.report(ReportKind.TRANSFER_FAILED, None, f"a checkpoint wasn't adopted: {reason}")
        self._refs.release(digest, turn)

    # --- time -------------------------------------------------------------------------------------

    def greet(self, peer_state: PeerLedgerState, turn: Turn) -> None:
        """Resume the fetch from a peer that is active again."""
        if self._fetching is not None and self._fetching in self._transfers.resumable_from(
            peer_state.link.peer
        ):
            self._join(self._fetching, peer_state.link.peer, turn)

    def tick(self, turn: Turn) -> None:
        """Choose among the offers when it is time; resume a parked fetch when a peer has the
        rest.
        """
        if self._fetching is not None and self.wanted is None and self._server.bulk:
            here = [peer for peer in self._sources if peer in self._peer_states]
            if here or not self._peer_states:
                self._had_at = turn.now
            elif turn.now >= self._had_at + self._limits.checkpoint_retry_s:
                self._had_at = turn.now
                self.request_checkpoint(turn)
            for peer in here if self._fetching in self._transfers.parked else ():
                self._join(self._fetching, peer, turn)
        if turn.now >= self.deadline:
            self._choose(turn)
