"""Models of other authors, from an offer to a merge: known offers, fetches, and models that are
ready to merge.

Owns the newest offer of each author, the peers that have its model, and the model's way into a
merge. `rounds` owns the rounds, and `transfers` the fetches. One model of an author is fetched at a
time, random authors first, as long as there is room. Must never give the same (author, sequence) to
a merge twice, nor fetch a stale or an own model.

Models are fetched for the next merge only: further ones would be old by their turn. Offers made
since the last merge are fetched at once. Older offers wait until the next merge is near, since by
then newer ones have mostly taken the room.

A link may break in mid-transfer, and the author mostly has a newer model to offer by the time it is
back. Then the fetch that was begun continues, if possible, and the newer offer waits. So no
verified chunk is wasted. Beginning again with each newer model would never end on a link that
breaks more often than a transfer takes.

- The fetch resumes as soon as a former source is an active peer again. Sources keep a model that is
  being fetched (`BlobServer`).
- A former source that answers `Gone` is asked no more, and the newer model is fetched at once.
- The partial model is dropped when a newer one of the author is complete, or after
  `offer_age_s_max`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.saved_state import Partial
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.offers import KnownOffer, OfferTable
from p2pnode.protocols.gossip.versions import MergedVersions
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.transfer.fetch import Fetch, Requester
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import remember
from p2pnode.protocols.wire.merkle import Digest, chunk_count
from p2pnode.protocols.wire.messages import Have, Offer

# Times a fetch's duration: this long before the next merge older offers are fetched too (guess).
LEAD = 2.0
# Own rounds that a model may wait for its merge: merges take a random choice of the models that are
# ready.
ROUNDS_FRESH = 3


@dataclass(frozen=True, slots=True)
class ModelRequest(Requester):
    """Offer that a model is fetched for, kept by `Transfers` as long as the fetch lasts.

    `began`: when the model was first requested. While the fetch is parked, `known.sources` are the
    peers that could continue it.
    """

    fetcher: ModelFetcher
    known: KnownOffer
    began: float

    def on_fetched(self, turn: Turn) -> None:
        """Pass on the complete model."""
        self.fetcher.on_fetched(self.known, turn.now - self.began, turn)

    def on_parked(self) -> None:
        """Clear the sources: none delivers at present."""
        self.known.sources.clear()

    def on_chunk_while_parked(self, peer: PeerId, turn: Turn) -> None:
        """Resume the fetch from `peer`, if there is room."""
        self.fetcher.on_chunk_while_parked(self.known, peer, turn)


class ModelFetcher:
    """Offers and fetched models of one node, until they are merged.

    `merged`: versions that are refused.
    """

    def __init__(
        self,
        context: ModeContext,
        merged: MergedVersions,
        merge_inputs_max: int,
    ) -> None:
        self._limits = context.limits
        self._randomness = context.randomness
        self._active = context.active
        self._transfers = context.transfers
        self._server = context.server
        self._refs = context.refs
        self._merged = merged
        self._ready_max = min(self._limits.models_ready_max, merge_inputs_max)
        # For an offer to wait for its fetch, and a model for its merge.
        self._patience_s = self._limits.offer_age_s_max
        self.paused = False  # begin no fetch
        self.merging_bytes = 0  # of the models being merged now
        self.candidates = OfferTable(self._limits)  # not fetched yet
        self.ready: dict[PeerId, KnownOffer] = {}  # by author: complete, waiting for the next merge
        # time of the last merge; seconds since the one before
        self._chosen_at = context.now
        self._between_s = 0.0
        self._fetch_s = 0.0  # duration of a fetch, smoothed
        self.deadline = math.inf  # when to call `pull` again (seconds)

    # --- offers -----------------------------------------------------------------------------------

    def is_news(self, offer: Offer) -> bool:
        """Return True if `offer` is newer than all of its author's models that were merged or are
        ready.
        """
        ready = self.ready.get(offer.author)
        return offer.sequence > max(
            self._merged.newest(offer.author), -1 if ready is None else ready.offer.sequence
        )

    def consider(self, told: KnownOffer, turn: Turn) -> None:
        """Record a new offer with valid signatures, and fetch its model if there is room."""
        peer = told.sources[0]
        offer = told.offer
        if not self._add_source(offer.digest, peer, turn):
            self.candidates.note(told)
            # It probably has the older model too, which others may deliver slowly.
            if peer == offer.author:
                for digest, begun in self._fetching.items():
                    if begun.offer.author == peer:
                        self._transfers.add_sources(digest, [peer], turn)
        self.pull(turn)

    def drop(self, author: PeerId, turn: Turn, up_to: float = math.inf) -> None:
        """Drop the author's models, fetched or not, up to this sequence number."""
        if author in self.ready and self.ready[author].offer.sequence <= up_to:
            self._release(author, turn)
        for digest, begun in (self._fetching | self._parked).items():
            if begun.offer.author == author and begun.offer.sequence <= up_to:
                self._transfers.forget(digest, turn)

    def _release(self, author: PeerId, turn: Turn) -> None:
        self._server.stop_serving(self.ready.pop(author).offer.digest, turn)

    # --- fetching ---------------------------------------------------------------------------------

    @property
    def _fetching(self) -> dict[Digest, KnownOffer]:
        """Return the models that are being fetched, the oldest fetch first."""
        return _models(self._transfers.fetching.values())

    @property
    def _parked(self) -> dict[Digest, KnownOffer]:
        """Return the partial models that wait for a source."""
        return _models(self._transfers.parked.values())

    def pull(self, turn: Turn) -> None:
        """Start fetches as long as there is room: first those already begun, then models of random
        distinct authors.
        """
        self.deadline = math.inf
        parked = self._transfers.parked
        if self._full and not (parked or self._transfers.fetching):
            return  # the usual case: no room until the next merge
        self.candidates.keep(lambda one: self._fresh(one, turn.now) and self.is_news(one.offer))
        if not self.candidates and not parked:
            return
        for digest, known in self._parked.items():
            if self._stale(known, turn.now) or not self.is_news(known.offer):
                self._transfers.forget(digest, turn)
        if not self._server.bulk or self.paused:
            return
        for digest in [d for d, c in self._parked.items() if c.sources]:
            self._resume(digest, turn)
        self._renew(turn)
        self._make_way(turn)
        authors = self._timely(turn.now)
        busy = self._busy()
        for author in authors:
            if author not in busy and not self._full:
                self._take(self.candidates[author], turn)

    def _timely(self, now: float) -> list[PeerId]:
        """Return the authors to fetch from now, shuffled: those with new offers, then, near the
        next merge, the others.
        """
        authors = [author for author in self.candidates if author not in self.ready]
        self._randomness.shuffle(authors)
        fresh = [author for author in authors if self.candidates[author].at >= self._chosen_at]
        older = [author for author in authors if author not in fresh]
        fetch_at = self._chosen_at + self._between_s - LEAD * self._fetch_s
        if not older or now >= fetch_at:
            return fresh + older
        self.deadline = fetch_at
        return fresh

    def on_chunk_while_parked(self, known: KnownOffer, peer: PeerId, turn: Turn) -> None:
        """Add `peer` as a source of a parked fetch: it delivered a late chunk."""
        if known.offer.digest in self._transfers.came_back(peer):
            known.add(peer)
        self.pull(turn)

    def _make_way(self, turn: Turn) -> None:
        """Park a very long fetch in favour of a new one, even if it still makes progress.

        Also park the youngest fetch at once when a single peer delivers all of them and another
        peer has an offer. Else a few slow sources, or a peer that offers models of many authors,
        could block everyone else.
        """
        if self._transfers.has_free_slot:
            return
        busy = self._busy()
        waiting = [
            known
            for author, known in self.candidates.items()
            if author not in self.ready and author not in busy
        ]
        digest = self._transfers.overlong(turn.now)
        if waiting and digest is not None:
            self._set_aside(digest, turn)
        alone = self._transfers.alone
        others = [candidate for candidate in waiting if candidate.sources != [alone]]
        if alone is not None and others and self._fetching:
            self._set_aside(next(reversed(self._fetching)), turn)
            self._take(self._randomness.choice(others), turn)

    def _renew(self, turn: Turn) -> None:
        """Park a fetch that others deliver slowly, when its author is back with a newer model."""
        for fetch in list(self._transfers.fetching.values()):
            begun = _models([fetch]).get(fetch.digest)
            newer = None if begun is None else self.candidates.get(begun.offer.author)
            if newer is None or turn.now < fetch.begun + self._limits.chunk_gap_s_max:
                continue
            if newer.offer.author in newer.sources and newer.offer.author not in fetch.sources:
                self._set_aside(fetch.digest, turn)
                self._take(newer, turn)

    def _set_aside(self, digest: Digest, turn: Turn) -> None:
        """Park a fetch with its sources, to resume when there is room."""
        sources = self._transfers.set_aside(digest, turn)
        known = self._parked.get(digest)
        if known is not None:
            known.sources[:] = sources

    def _fresh(self, candidate: KnownOffer, now: float) -> bool:
        """Return True if an offer hasn't waited too long, for its fetch or its merge, nor been
        under way too long.
        """
        return now - candidate.since <= self._patience_s and not self._stale(candidate, now)

    def _stale(self, candidate: KnownOffer, now: float) -> bool:
        return candidate.age(now) >= self._limits.model_age_s_max

    def _busy(self) -> set[PeerId]:
        """Return the authors of the models being fetched."""
        return {fetched.offer.author for fetched in self._fetching.values()}

    @property
    def _full(self) -> bool:
        return (
            len(self.ready) >= self._ready_max
            or len(self.ready) + len(self._fetching) >= self._ready_max
        )

    def _take(self, candidate: KnownOffer, turn: Turn) -> None:
        offer = candidate.offer
        parked = self._parked.get(candidate.offer.digest)
        if offer.digest in self._fetching:
            # Same content, other author: taken when complete.
            self._transfers.add_sources(offer.digest, candidate.sources, turn)
        elif parked is not None:
            for peer in candidate.sources:
                parked.add(peer)
            self._resume(offer.digest, turn)
        elif offer.digest in self._transfers:
            return  # another mode fetches it: it may be offered again afterwards
        elif offer.digest in self._refs:
            self.candidates.pop(offer.author, None)
            self._keep(candidate, turn)
        elif self._transfers.room_for(offer.size, self._whole_bytes):
            self.candidates.pop(offer.author, None)
            stale = candidate.at - candidate.age_s + self._limits.model_age_s_max
            for peer in (
                peer for peer, link in self._active.items() if offer.digest in link.models.haves
            ):
                candidate.add(peer)
            request = ModelRequest(self, candidate, turn.now)
            self._transfers.fetch(
                offer.digest, offer.size, request, candidate.sources, stale, self._whole_bytes, turn
            )

    def _resume(self, digest: Digest, turn: Turn) -> None:
        """Resume a parked fetch, unless there is no room, or another model of the author is ready
        or being fetched.
        """
        candidate = self._parked[digest]
        author = candidate.offer.author
        if (
            self._full
            or not self._transfers.has_free_slot
            or author in self._busy()
            or author in self.ready
        ):
            return
        self._transfers.resume(digest, candidate.sources, turn)

    @property
    def _whole_bytes(self) -> int:
        return self.merging_bytes + sum(ready.offer.size for ready in self.ready.values())

    # --- progress of fetches ----------------------------------------------------------------------

    def on_fetched(self, fetched: KnownOffer, took_s: float, turn: Turn) -> None:
        """Keep a complete, verified model for the next merge."""
        self._fetch_s += (took_s - self._fetch_s) / (4 if self._fetch_s else 1)
        # Else it was parked, a newer model came first, and then its last chunk.
        if self.is_news(fetched.offer):
            if fetched.offer.author in self.ready:
                self._release(fetched.offer.author, turn)
            elif len(self.ready) >= self._ready_max:  # it was parked, and others took its place
                self._release(next(iter(self.ready)), turn)
            self._keep(fetched, turn)
            for link in self._active.values():
                self._tell(link, fetched.offer, turn)
        self._refs.release(fetched.offer.digest, turn)  # the fetch's own reference
        self.pull(turn)

    def _keep(self, fetched: KnownOffer, turn: Turn) -> None:
        """Keep a complete model for a merge, and serve it: others may be fetching it, too."""
        offer = fetched.offer
        assert offer.author not in self.ready, "one model of an author at a time"
        fetched.since = turn.now
        self.ready[offer.author] = fetched
        self._server.serve(offer.digest, offer.size, turn.now)

    def _tell(self, link: Link, offer: Offer, turn: Turn) -> None:
        worth_it = chunk_count(offer.size) >= self._limits.have_chunks_min
        if worth_it and link.peer != offer.author and offer.digest not in link.models.haves:
            turn.send(link.peer, Have(offer.digest))

    def on_have(self, link: Link, digest: Digest, turn: Turn) -> None:
        """Record that a peer has this model, as one more source. No fetch begins because of it."""
        remember(link.models.haves, digest, None, self._limits.haves_max)
        if self._add_source(digest, link.peer, turn):
            self.pull(turn)

    def _add_source(self, digest: Digest, peer: PeerId, turn: Turn) -> bool:
        """Add `peer` to the sources of a model that is being fetched, or parked.

        Return False where it is neither.
        """
        if digest in self._fetching:
            self._transfers.add_sources(digest, [peer], turn)
        elif parked := self._parked.get(digest):
            parked.add(peer)
        else:
            return False
        return True

    def on_gone(self, link: Link, digest: Digest, turn: Turn) -> None:
        """Remove a source that no longer has the model."""
        link.models.haves.pop(digest, None)
        self.candidates.lost(link.peer, digest)
        self.pull(turn)

    def peer_lost(self, peer: PeerId, turn: Turn) -> None:
        """Forget offers that only this peer could deliver, and use the room."""
        self.candidates.lost(peer)
        for candidate in self._parked.values():
            if peer in candidate.sources:
                candidate.sources.remove(peer)
        self.pull(turn)

    def greet(self, link: Link, turn: Turn) -> None:
        """Tell an active peer which models are here, and resume fetches that its broken link
        interrupted.
        """
        here = {ready.offer.digest: ready.offer for ready in self.ready.values()}
        for offer in list(here.values())[: self._limits.haves_max]:
            self._tell(link, offer, turn)
        resumed = [
            self._add_source(digest, link.peer, turn)
            for digest in self._transfers.came_back(link.peer)
        ]
        if any(resumed):
            self.pull(turn)

    def on_metered(self, turn: Turn) -> None:
        """Resume fetches, or park them all, as the data cap allows."""
        if self._server.bulk:
            self.pull(turn)
            return
        for digest in self._fetching:
            self._set_aside(digest, turn)

    # --- merging ----------------------------------------------------------------------------------

    def choose(self, own: Digest, most: int, turn: Turn) -> tuple[Offer, ...]:
        """Choose models for this merge, `most` of them: no content twice, nor the own one."""
        seen = {own}
        for author, ready in list(self.ready.items()):
            if ready.offer.digest in seen or not self._fresh(ready, turn.now):
                self._use(author)
                self._server.stop_serving(ready.offer.digest, turn)
            seen.add(ready.offer.digest)
        authors = self._randomness.sample([*self.ready], min(len(self.ready), most))
        self._between_s = turn.now - self._chosen_at
        self._chosen_at = turn.now
        # During a very long round models may wait longer
        self._patience_s = min(
            self._limits.model_age_s_max,
            max(self._limits.offer_age_s_max, ROUNDS_FRESH * self._between_s),
        )
        chosen = tuple(map(self._use, authors))
        self.merging_bytes = sum(offer.size for offer in chosen)
        return chosen

    def _use(self, author: PeerId) -> Offer:
        """Take a ready model out.

        From now on its version counts as merged, since it may be offered again during the merge.
        """
        ready = self.ready.pop(author)
        self._merged.merged(ready.signed)
        return ready.offer

    def merged(self, inputs: tuple[Offer, ...], turn: Turn) -> None:
        """Release the models of a finished merge, kept or not."""
        self.merging_bytes = 0
        for offer in inputs:
            self._server.stop_serving(offer.digest, turn)

    # --- over restarts ----------------------------------------------------------------------------

    def restore_partial(self, partial: Partial, now: float) -> None:
        """Restore a partial model, to be continued by its author or another source."""
        offer = partial.signed.offer
        if (
            not self.is_news(offer)
            or offer.digest in self._parked
            or partial.age_s >= self._limits.model_age_s_max
        ):
            return
        request = ModelRequest(self, _remembered(partial, now), now)
        self._transfers.restore(
            offer, request, partial.chunks, now - partial.age_s + self._limits.model_age_s_max, now
        )

    def partials(self, now: float) -> tuple[Partial, ...]:
        """Return all partial models, the longest parked first."""
        fetches = self._transfers.parked | self._transfers.fetching
        return tuple(
            Partial(known.signed, known.age(now), chunks)
            for digest, known in _models(fetches.values()).items()
            if (chunks := fetches[digest].verified)
        )


def _remembered(one: Partial, now: float) -> KnownOffer:
    """Return the offer of a saved model."""
    return KnownOffer(one.signed, now, one.age_s, [], now)


def _models(fetches: Iterable[Fetch]) -> dict[Digest, KnownOffer]:
    """Return the models that are fetched for a merge, each with its offer."""
    return {
        one.digest: one.requester.known
        for one in fetches
        if isinstance(one.requester, ModelRequest)
    }
