"""Fetch other authors' models, and hold them until they are merged.

At most one model per author is fetched at a time, with authors in random order. Stale models are
not fetched, and no (author, sequence) pair is passed to a merge twice.

Only enough models for the next merge are fetched, because further ones would be old by their turn.
Offers made since the last merge are fetched at once. Older offers wait until the next merge is
near, by which time newer ones have usually taken their place.

When a link breaks during a transfer, the author often has a newer model by the time it is back. The
partial fetch continues anyway, and the newer offer waits. Starting over with each newer model would
never finish on a link that breaks more often than a transfer takes.

* A fetch resumes as soon as a former source is an active peer again.
* A former source that answers `Gone` is not asked again, and the newer model is fetched at once.
* A partial model is dropped when it is stale, or when a newer model of its author is complete.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.offers import KnownOffer
from p2pnode.protocols.gossip.versions import MergedVersions
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.transfer.fetch import Fetch, Requester
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import Digest, chunk_count
from p2pnode.protocols.wire.messages import Have, Offer

FETCH_LEAD = 2.0  # Older offers are fetched this many fetch durations before a merge.
FETCH_TIME_SMOOTHING = 4  # The newest fetch contributes a quarter of the estimated duration.
ROUNDS_FRESH = 3  # Rounds that a model may wait, since each merge takes a random subset.
HAVES_MAX = 8  # Announced models remembered per peer.


@dataclass(frozen=True, slots=True)
class ModelRequest(Requester):
    """Connects a fetch in `Transfers` with the offer that caused it.

    While the fetch is parked, `known.sources` holds the peers that could resume it.
    """

    fetcher: ModelFetcher
    known: KnownOffer
    started_at: float

    def on_fetched(self, turn: Turn) -> None:
        self.fetcher.on_fetched(self.known, turn.now - self.started_at, turn)

    def on_parked(self) -> None:
        self.known.sources.clear()

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        self.fetcher.on_chunk_while_parked(self.known, peer, turn)


def _offers_by_digest(fetches: Iterable[Fetch]) -> dict[Digest, KnownOffer]:
    """Return the offers behind `fetches`, leaving out the fetches of other modes."""
    return {
        fetch.digest: fetch.requester.known
        for fetch in fetches
        if isinstance(fetch.requester, ModelRequest)
    }


class ModelFetcher:
    """Takes models from an offer to a merge.

    Attributes:
        candidates: The newest offer of each author that is not being fetched yet, oldest first.
            Its only source is the author.
        ready: Complete models that wait for a merge, by author.
        paused: While True, no new fetch starts.
        deadline: When `start_fetches` must be called again.
    """

    def __init__(self, context: ModeContext, merged: MergedVersions, merge_inputs_max: int) -> None:
        self._limits = context.limits
        self._randomness = context.randomness
        self._active = context.active
        self._transfers = context.transfers
        self._server = context.server
        self._refs = context.refs
        self._merged = merged
        self._ready_max = min(self._limits.models_ready_max, merge_inputs_max)
        self._wait_s_max = self._limits.offer_age_s_max  # For a fetch, and again for a merge.
        self._merging_bytes = 0
        self._last_merge_at = context.now
        self._merge_interval_s = 0.0
        self._fetch_s = 0.0  # Smoothed duration of a fetch.
        self.candidates: dict[PeerId, KnownOffer] = {}
        self.ready: dict[PeerId, KnownOffer] = {}
        self.paused = False
        self.deadline = math.inf

    # Offers

    def is_new(self, offer: Offer) -> bool:
        """Return True if `offer` is newer than its author's merged and ready models."""
        ready = self.ready.get(offer.author)
        if ready is not None and offer.sequence <= ready.offer.sequence:
            return False
        return offer.sequence > self._merged.newest(offer.author)

    def add_offer(self, known: KnownOffer, turn: Turn) -> None:
        """Record a new, verified offer, and fetch its model if there is room."""
        author = known.offer.author
        if not self._add_source(known.offer.digest, author, turn):
            self._add_candidate(known)
            # The author probably still has an older model that others may be delivering slowly.
            for digest, older in self._fetching.items():
                if older.offer.author == author:
                    self._transfers.add_sources(digest, [author], turn)
        self.start_fetches(turn)

    def _add_candidate(self, new: KnownOffer) -> None:
        """Record an offer, unless the same model or a newer one from its author is known."""
        author = new.offer.author
        known = self.candidates.get(author)
        if known is not None and (
            known.offer.sequence > new.offer.sequence or known.offer.digest == new.offer.digest
        ):
            return
        remember(self.candidates, author, new, self._limits.offers_max)

    def drop(self, author: PeerId, turn: Turn, *, up_to: float = math.inf) -> None:
        """Drop the author's complete and partial models with sequence numbers up to `up_to`."""
        if author in self.ready and self.ready[author].offer.sequence <= up_to:
            self._release(author, turn)
        for digest, known in (self._fetching | self._parked).items():
            if known.offer.author == author and known.offer.sequence <= up_to:
                self._transfers.forget(digest, turn)

    # Starting fetches

    def start_fetches(self, turn: Turn) -> None:
        """Fill the free slots: first resume parked fetches, then fetch from random authors."""
        self.deadline = math.inf
        transfers = self._transfers
        if self._is_full and not (transfers.parked or transfers.fetching):
            return  # The usual case: there is no room until the next merge.
        for author, known in list(self.candidates.items()):
            if not self._is_fresh(known, turn.now) or not self.is_new(known.offer):
                del self.candidates[author]
        if not self.candidates and not transfers.parked:
            return
        for digest, known in self._parked.items():
            if self._is_stale(known, turn.now) or not self.is_new(known.offer):
                transfers.forget(digest, turn)
        if not self._server.bulk or self.paused:
            return

        resumable = [digest for digest, known in self._parked.items() if known.sources]
        for digest in resumable:
            self._resume(digest, turn)
        self._prefer_returned_authors(turn)
        self._preempt_slow_fetches(turn)
        authors = self._authors_due(turn.now)
        busy = self._authors_fetching()
        for author in authors:
            if author not in busy and not self._is_full:
                self._fetch(self.candidates[author], turn)

    def _authors_due(self, now: float) -> list[PeerId]:
        """Return shuffled authors with recent offers, followed near a merge by the others."""
        authors = [author for author in self.candidates if author not in self.ready]
        self._randomness.shuffle(authors)
        recent = [author for author in authors if self.candidates[author].at >= self._last_merge_at]
        older = [author for author in authors if author not in recent]
        older_due_at = self._last_merge_at + self._merge_interval_s - FETCH_LEAD * self._fetch_s
        if not older or now >= older_due_at:
            return recent + older
        self.deadline = older_due_at
        return recent

    def _prefer_returned_authors(self, turn: Turn) -> None:
        """Park a fetch that others deliver slowly if its author is back with a newer model."""
        for fetch in list(self._transfers.fetching.values()):
            if not isinstance(fetch.requester, ModelRequest):
                continue
            author = fetch.requester.known.offer.author
            newer = self.candidates.get(author)
            if newer is None or turn.now < fetch.started_at + self._limits.chunk_gap_s_max:
                continue
            if author not in fetch.sources:
                self._park(fetch.digest, turn)
                self._fetch(newer, turn)

    def _preempt_slow_fetches(self, turn: Turn) -> None:
        """Keep a few slow sources, or a single peer, from occupying all slots.

        A very long fetch is parked in favor of a waiting offer, even if it is making progress. If
        one peer is the only source of every fetch, the newest of them is parked at once.
        """
        if self._transfers.has_free_slot:
            return
        busy = self._authors_fetching()
        waiting = [
            known
            for author, known in self.candidates.items()
            if author not in self.ready and author not in busy
        ]
        overlong = self._transfers.overlong(turn.now)
        if waiting and overlong is not None:
            self._park(overlong, turn)
        sole_source = self._transfers.sole_source
        others = [known for known in waiting if known.offer.author != sole_source]
        if sole_source is not None and others and self._fetching:
            self._park(next(reversed(self._fetching)), turn)
            self._fetch(self._randomness.choice(others), turn)

    def _fetch(self, candidate: KnownOffer, turn: Turn) -> None:
        offer = candidate.offer
        parked = self._parked.get(offer.digest)
        if offer.digest in self._fetching:
            # Another author offered the same bytes. This offer is taken once they are complete.
            self._transfers.add_sources(offer.digest, [offer.author], turn)
        elif parked is not None:
            parked.add_source(offer.author)
            self._resume(offer.digest, turn)
        elif offer.digest in self._transfers:
            return  # Another mode is fetching this blob, so it is not complete yet.
        elif offer.digest in self._refs:
            self.candidates.pop(offer.author, None)
            self._add_ready(candidate, turn)
        elif self._transfers.room_for(offer.size, self._complete_bytes):
            self.candidates.pop(offer.author, None)
            self._start_transfer(candidate, turn)

    def _start_transfer(self, candidate: KnownOffer, turn: Turn) -> None:
        offer = candidate.offer
        for peer, link in self._active.items():
            if offer.digest in link.models.haves:
                candidate.add_source(peer)
        self._transfers.fetch(
            offer.digest,
            offer.size,
            ModelRequest(self, candidate, started_at=turn.now),
            candidate.sources,
            stale_at=self._stale_at(candidate),
            complete_bytes=self._complete_bytes,
            turn=turn,
        )

    def _resume(self, digest: Digest, turn: Turn) -> None:
        """Resume a parked fetch if there is room and no other model of its author is on hand."""
        known = self._parked[digest]
        author = known.offer.author
        if self._is_full or not self._transfers.has_free_slot:
            return
        if author not in self._authors_fetching() and author not in self.ready:
            self._transfers.resume(digest, known.sources, turn)

    def _park(self, digest: Digest, turn: Turn) -> None:
        """Park a fetch but keep its sources, so that it resumes when there is room."""
        sources = self._transfers.set_aside(digest, turn)
        known = self._parked.get(digest)
        if known is not None:
            known.sources[:] = sources

    # Progress of fetches

    def on_fetched(self, fetched: KnownOffer, duration_s: float, turn: Turn) -> None:
        """Keep a complete, verified model for the next merge."""
        smoothing = FETCH_TIME_SMOOTHING if self._fetch_s else 1
        self._fetch_s += (duration_s - self._fetch_s) / smoothing
        offer = fetched.offer
        # A late chunk can complete a parked fetch after other models have taken its place.
        if self.is_new(offer):
            if offer.author in self.ready:
                self._release(offer.author, turn)
            elif len(self.ready) >= self._ready_max:
                self._release(next(iter(self.ready)), turn)
            self._add_ready(fetched, turn)
            for link in self._active.values():
                self._announce(link, offer, turn)
        self._refs.release(offer.digest, turn)  # The reference that the fetch held.
        self.start_fetches(turn)

    def on_chunk_while_parked(self, known: KnownOffer, peer: PeerId, turn: Turn) -> None:
        """Let a former source that delivered a late chunk resume the fetch."""
        if known.offer.digest in self._transfers.resumable_from(peer):
            known.add_source(peer)
        self.start_fetches(turn)

    def on_have(self, link: Link, digest: Digest, turn: Turn) -> None:
        """Record another source for a model. This does not start a new fetch of it."""
        remember(link.models.haves, digest, None, HAVES_MAX)
        if self._add_source(digest, link.peer, turn):
            self.start_fetches(turn)

    def on_gone(self, link: Link, digest: Digest, turn: Turn) -> None:
        """Remove a source that no longer has the model."""
        link.models.haves.pop(digest, None)
        candidate = self.candidates.get(link.peer)
        if candidate is not None and candidate.offer.digest == digest:
            del self.candidates[link.peer]
        self.start_fetches(turn)

    def on_bulk_changed(self, turn: Turn) -> None:
        """Resume fetches or park them all, depending on the data cap."""
        if self._server.bulk:
            self.start_fetches(turn)
            return
        for digest in self._fetching:
            self._park(digest, turn)

    def peer_active(self, link: Link, turn: Turn) -> None:
        """Announce the ready models, and resume fetches that the peer's last link interrupted."""
        offers = {known.offer.digest: known.offer for known in self.ready.values()}
        for offer in list(offers.values())[:HAVES_MAX]:
            self._announce(link, offer, turn)
        resumed = [
            self._add_source(digest, link.peer, turn)
            for digest in self._transfers.resumable_from(link.peer)
        ]
        if any(resumed):
            self.start_fetches(turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Remove the peer as a source, and use any slots that this frees."""
        self.candidates.pop(peer, None)
        for known in self._parked.values():
            if peer in known.sources:
                known.sources.remove(peer)
        self.start_fetches(turn)

    def _add_source(self, digest: Digest, peer: PeerId, turn: Turn) -> bool:
        """Add a source to a running or parked fetch. Return False if there is no such fetch."""
        if digest in self._fetching:
            self._transfers.add_sources(digest, [peer], turn)
        elif parked := self._parked.get(digest):
            parked.add_source(peer)
        else:
            return False
        return True

    def _add_ready(self, fetched: KnownOffer, turn: Turn) -> None:
        """Hold a model for a merge, and serve it meanwhile: others may be fetching it too."""
        offer = fetched.offer
        assert offer.author not in self.ready, "at most one ready model per author"
        self.ready[offer.author] = replace(fetched, since=turn.now)
        self._server.serve(offer.digest, offer.size, turn.now)

    def _release(self, author: PeerId, turn: Turn) -> None:
        self._server.stop_serving(self.ready.pop(author).offer.digest, turn)

    def _announce(self, link: Link, offer: Offer, turn: Turn) -> None:
        is_large = chunk_count(offer.size) >= self._limits.have_chunks_min
        if is_large and link.peer != offer.author and offer.digest not in link.models.haves:
            turn.send(link.peer, Have(offer.digest))

    # Merging

    def choose(self, local: Digest, count_max: int, turn: Turn) -> tuple[Offer, ...]:
        """Choose random ready models for a merge, all distinct from each other and from `local`."""
        seen = {local}
        for author, known in list(self.ready.items()):
            if known.offer.digest in seen or not self._is_fresh(known, turn.now):
                self._take_ready(author)
                self._server.stop_serving(known.offer.digest, turn)
            seen.add(known.offer.digest)
        authors = self._randomness.sample(list(self.ready), min(len(self.ready), count_max))
        chosen = tuple(self._take_ready(author) for author in authors)
        self._merging_bytes = sum(offer.size for offer in chosen)

        self._merge_interval_s = turn.now - self._last_merge_at
        self._last_merge_at = turn.now
        # Models may wait longer if rounds are very long.
        wait_s = max(self._limits.offer_age_s_max, ROUNDS_FRESH * self._merge_interval_s)
        self._wait_s_max = min(self._limits.model_age_s_max, wait_s)
        return chosen

    def on_merged(self, inputs: tuple[Offer, ...], turn: Turn) -> None:
        """Release the inputs of a finished merge, whether or not it was kept."""
        self._merging_bytes = 0
        for offer in inputs:
            self._server.stop_serving(offer.digest, turn)

    def _take_ready(self, author: PeerId) -> Offer:
        # It counts as merged from now on, because it may be offered again during the merge.
        known = self.ready.pop(author)
        self._merged.mark_merged(known.signed)
        return known.offer

    # Queries

    @property
    def _fetching(self) -> dict[Digest, KnownOffer]:
        """The models that are being fetched, oldest fetch first."""
        return _offers_by_digest(self._transfers.fetching.values())

    @property
    def _parked(self) -> dict[Digest, KnownOffer]:
        return _offers_by_digest(self._transfers.parked.values())

    @property
    def _is_full(self) -> bool:
        free = self._ready_max - len(self.ready)
        return free <= 0 or free <= len(self._fetching)

    @property
    def _complete_bytes(self) -> int:
        return self._merging_bytes + sum(known.offer.size for known in self.ready.values())

    def _authors_fetching(self) -> set[PeerId]:
        return {known.offer.author for known in self._fetching.values()}

    def _is_fresh(self, known: KnownOffer, now: float) -> bool:
        return now - known.since <= self._wait_s_max and not self._is_stale(known, now)

    def _is_stale(self, known: KnownOffer, now: float) -> bool:
        return known.age(now) >= self._limits.model_age_s_max

    def _stale_at(self, known: KnownOffer) -> float:
        return known.at - known.age_s + self._limits.model_age_s_max
