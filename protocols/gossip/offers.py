"""Offers of models: those of other authors that are known, merged or signed, and the own ones.

**Known offers** that aren't being fetched: the newest of each author, and the peers that have its
model.

Owns this bounded table. Must never let one peer push out the offers told by others: when the table
is full, the peer that told most of them loses its oldest.

**Versions by author:** the newest one given to a merge, and the digests that an author signed.

Owns two bounded memories, which forget the author heard longest ago first. The first has the newest
offer of each author that was given to a merge (S2); it survives restarts. The second has, for a
while, the digest that an author signed under each number. It is full in each of a simulation's
thousand nodes, so it is packed: a fifth of what tuples in a dictionary take.

An author that signs two models under one number can tell two halves of a swarm different things. A
node that meets both signatures has the proof. It blames the author, not the peers that passed them
on, and takes neither model.

A node's numbers begin with the time of its start. If its clock went back, its offers look old. Then
a peer returns the node's own newest offer (`hand_back`), and the node continues above that number
(`go_above`). The signature is the proof: no other node can move its numbers, and a replayed old
offer does nothing.

**The own model** (`LearnedModel`): its history, its offers, and the effects of others' models on
it. Common to all modes that exchange models, which decide when to train and merge. Must never offer
two models under one number.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.events import Merged, Trained
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.codec import check_offer, sign_offer
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer


@dataclass(slots=True)
class OfferUnderWay:
    """Offer that has reached this node.

    `at`: when (seconds of the driver's clock). `age_s`: its time under way until then.
    """

    signed: SignedOffer
    at: float
    age_s: float

    @property
    def offer(self) -> Offer:
        """Return the offer without its signature."""
        return self.signed.offer

    def age(self, now: float) -> float:
        """Return the seconds under way, since the first peer other than the author had the
        model.
        """
        return self.age_s + now - self.at


@dataclass(slots=True)
class KnownOffer(OfferUnderWay):
    """Offer of one author, and the peers that have its model.

    `since`: when it began to wait, for a fetch or, once complete, for a merge (seconds).
    """

    sources: list[PeerId]
    since: float

    def add(self, peer: PeerId) -> None:
        """Add `peer` as a source."""
        if peer not in self.sources:
            self.sources.append(peer)


class OfferTable(dict[PeerId, KnownOffer]):
    """Newest offer of each author, oldest first: add them by `note` only."""

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    def note(self, new: KnownOffer) -> None:
        """Record an offer, unless a newer one from its author is known."""
        author = new.offer.author
        known = self.get(author)
        if known is not None and (
            known.offer.sequence > new.offer.sequence or known.offer.digest == new.offer.digest
        ):
            return
        remember(self, author, new, self._limits.offers_max)

    def keep(self, wanted: Callable[[KnownOffer], bool]) -> None:
        """Forget all offers but the `wanted` ones."""
        for author in [author for author, candidate in self.items() if not wanted(candidate)]:
            del self[author]

    def lost(self, peer: PeerId, digest: Digest | None = None) -> None:
        """Remove `peer` as a source, of all offers or only of `digest`.

        Forget offers without a source.
        """
        for author, candidate in list(self.items()):
            if peer in candidate.sources and digest in (None, candidate.offer.digest):
                candidate.sources.remove(peer)
            if not candidate.sources:
                del self[author]


# Signed, but impossible: larger than any model of the schema, or with an absurd age.
PENALTY_BAD_OFFER = 40.0
PENALTY_EQUIVOCATED = 200.0  # no honest node signs twice: each of its starts has numbers of its own
EQUIVOCATED = "signed two models under one number"

START_ROOM = 1 << 20  # numbers skipped above a returned one: more than that start has used since
# Per start. Two machines with one identity would outbid each other for ever; a clock needs one or
# two.
RAISES_MAX = 3

NUMBER = struct.Struct(">Q")
TWO = Digest(bytes(DIGEST_BYTES))  # stands for a digest where two were signed
SIGNED_BYTES = NUMBER.size + DIGEST_BYTES


def check_claims(offer: Offer, context: ModeContext) -> None:
    """Raise RemoteError for an offer that no node of this schema makes."""
    if not 0 < offer.size <= context.model_bytes_max:
        raise RemoteError("offer of a size that no model of this schema has", PENALTY_BAD_OFFER)
    if offer.age > context.limits.age_max or offer.samples > context.limits.age_max:
        raise RemoteError("offer with an absurd age or number of samples", PENALTY_BAD_OFFER)


def check_author(signed: SignedOffer, context: ModeContext) -> None:
    """Raise RemoteError unless the author signed this offer for this node's swarm and schema."""
    check_offer(signed, context.scope, context.identity.verify)


class MergedVersions:
    """Newest versions given to a merge, and signed digests, by author."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._merged: dict[PeerId, SignedOffer] = {}
        # Numbers and signed digests of each author, the one heard last at the end.
        self._signed: dict[PeerId, bytes] = {}
        self.numbers_signed = 0  # of all authors

    def newest(self, author: PeerId) -> int:
        """Return the author's newest sequence number that was given to a merge, or is refused. -1:
        none.
        """
        known = self._merged.get(author)
        return -1 if known is None else known.offer.sequence

    def merged(self, signed: SignedOffer) -> None:
        """Refuse this version and all older ones of its author from now on."""
        author = signed.offer.author
        newest = max(signed, self._merged.get(author, signed), key=lambda one: one.offer.sequence)
        remember(self._merged, author, newest, self._limits.authors_max)

    def equivocates(self, offer: Offer) -> bool:
        """Return True if `offer`, if its signature is valid, contradicts an earlier one of its
        author.
        """
        told = self._signed.get(offer.author, b"")
        at = self._find(told, offer.sequence)
        return at >= 0 and told[at + NUMBER.size : at + SIGNED_BYTES] not in (TWO, offer.digest)

    def signed(self, offer: Offer) -> None:
        """Record an `offer` with a valid signature that contradicts no earlier one."""
        self._note(offer, offer.digest)

    def record_equivocation(self, signed: SignedOffer) -> None:
        """Refuse both models that an author signed under this number, and report no further
        contradiction for it.
        """
        self.merged(signed)
        self._note(signed.offer, TWO)

    def hand_back(self, link: Link, offer: Offer, turn: Turn) -> None:
        """Send the author, once, its newest merged offer, if its present `offer` is older."""
        newest = self.newest(offer.author)
        if link.peer == offer.author and offer.sequence < newest and link.handed_back < newest:
            link.handed_back = newest
            turn.send(link.peer, self._merged[offer.author])

    def _note(self, offer: Offer, digest: Digest) -> None:
        told = self._signed.pop(offer.author, b"")
        if (at := self._find(told, offer.sequence)) >= 0:
            told = told[:at] + told[at + SIGNED_BYTES :]
        else:
            self.numbers_signed += 1
        self._signed[offer.author] = told + NUMBER.pack(offer.sequence) + digest
        if self.numbers_signed > self._limits.authors_max:
            silent = next(iter(self._signed))
            if rest := self._signed[silent][SIGNED_BYTES:]:
                self._signed[silent] = rest
            else:
                del self._signed[silent]
            self.numbers_signed -= 1

    @staticmethod
    def _find(told: bytes, sequence: int) -> int:
        """Return the offset of a sequence number in the packed entries of an author; -1 if it is
        missing.
        """
        number = NUMBER.pack(sequence)
        at = told.find(number)
        while at > 0 and at % SIGNED_BYTES:  # this match lies inside a digest
            at = told.find(number, at + 1)
        return at

    @property
    def saved(self) -> tuple[SignedOffer, ...]:
        """Return the newest offer of each author that was given to a merge, the one heard longest
        ago first.
        """
        return tuple(self._merged.values())

    def restore(self, heard: Iterable[SignedOffer]) -> None:
        """Refuse the versions that were merged before a restart."""
        for signed in heard:
            self.merged(signed)


def go_above(context: ModeContext, link: Link, signed: SignedOffer, turn: Turn) -> None:
    """Number this node's next models above its own offer that a peer returned.

    Raise RemoteError for a forged one.
    """
    model = context.model
    sequence = signed.offer.sequence
    if sequence <= model.sequence:
        return
    check_author(signed, context)
    if model.raises == RAISES_MAX:
        turn.report(ReportKind.COPIED, link.peer, "another running node has this node's identity")
        return
    model.raises = model.raises + 1
    model.sequence = min(sequence + START_ROOM, UINT_MAX - START_ROOM)
    turn.report(ReportKind.OUTDATED, link.peer, "it knows newer models of this node")


PENALTY_BAD_MODEL = 60.0  # signed and fetched, but not a model of the schema, or not finite
# Merges that an author's models spoiled, less those they served, before it is reported (guess).
TOLD = 3


class HarmCounts(dict[PeerId, int]):
    """Counts, above zero, of merges that an author's models spoiled.

    A merge counts if it was kept only without the author's model, or refused with it alone. Each
    kept merge with its model takes one off. With skewed data an honest model spoils a merge now and
    then, and serves many; an attacker's count grows. Users are told, and decide.
    """

    def __init__(self, limits: Limits) -> None:
        super().__init__()
        self._limits = limits

    def spoiled(self, author: PeerId) -> bool:
        """Count a merge that the author's model spoiled. Return True when to report the author."""
        remember(self, author, self.get(author, 0) + 1, self._limits.scores_max)
        return self[author] == TOLD

    def served(self, authors: Iterable[PeerId]) -> None:
        """Lower the counts of authors after a kept merge."""
        for author in authors:
            if self.get(author, 0) > 1:
                self[author] -= 1
            else:
                self.pop(author, None)

    @property
    def harmful(self) -> tuple[PeerId, ...]:
        """Return the authors to report."""
        return tuple(author for author, count in self.items() if count >= TOLD)


class LearnedModel:
    """Model of one node. `merges`: those that were kept."""

    def __init__(self, context: ModeContext) -> None:
        self._context = context
        self._model = context.model
        self._samples = context.samples  # may grow
        self.merges = self.merges_refused = 0
        self.harm = HarmCounts(context.limits)

    def _replace(self, digest: Digest, size: int, turn: Turn) -> None:
        self._context.refs.keep(digest)
        self._context.refs.release(self._model.digest, turn)
        self._model.digest = digest
        self._model.size = size

    def take_steps(self, event: Trained, turn: Turn) -> None:
        """Take over the result of local steps."""
        model = self._model
        age_max = self._context.limits.age_max
        self._replace(event.digest, event.size, turn)
        model.steps += event.steps
        model.age = min(model.age + event.steps, age_max)
        self._samples = min(event.samples, age_max) or self._samples

    def sign_offer(self, *, pull: bool) -> SignedOffer:
        """Return an offer of the model under a new sequence number.

        `pull`: ask for the receiver's next model in return.
        """
        model = self._model
        here = self._context
        model.sequence += 1
        offer = Offer(
            here.identity.peer, model.sequence, model.age, self._samples, model.digest, model.size
        )
        return sign_offer(here.identity, here.scope, offer, pull)

    def take_merge(self, event: Merged, inputs: Sequence[Offer], turn: Turn) -> list[Offer]:
        """Take over the result of a merge, and count which authors' models did good or harm.

        Return the offers that were used.
        """
        used = [offer for offer in inputs if offer.digest in event.used]
        if event.kept:
            self.merges += 1
            self.harm.served(offer.author for offer in used)
            distances = dict(event.distances)
            for offer in used:
                if link := self._context.active.get(offer.author):
                    link.merges = link.merges + 1
                    link.merged = turn.now
                    link.distance = distances.get(offer.digest)
            turn.report(
                ReportKind.MERGED,
                None,
                f"{len(used)} models",
                authors=tuple(offer.author for offer in used),
            )
        else:
            self.merges_refused += 1
            why = "made ours worse than tolerated"
            if not math.isfinite(event.loss):
                why = (
                    "weren't merged: they don't fit, can't be written, or the training loop has "
                    "ended"
                )
            turn.report(
                ReportKind.MERGE_REFUSED,
                None,
                f"{len(inputs)} models {why}",
                authors=tuple(offer.author for offer in inputs),
            )
        faults = dict(event.faults)
        for offer in inputs:
            if offer.digest in faults:
                turn.faults.append(
                    (
                        offer.author,
                        RemoteError(f"model refused: {faults[offer.digest]}", PENALTY_BAD_MODEL),
                    )
                )
            if offer.digest in event.harmful and self.harm.spoiled(offer.author):
                turn.report(
                    ReportKind.HARMFUL, offer.author, "merges are refused because of its models"
                )
        self._replace(event.digest, event.size, turn)
        return used
