"""Track each author's model versions, to reject replays and to detect equivocation.

Two bounded tables are kept, and both evict the least recently seen author first:

* The newest offer that was chosen for a merge (invariant S2). This table survives restarts.
* The digest that the author signed under each recent sequence number. This table is full in each
  of a simulation's thousand nodes, so it is packed into bytes: a fifth of the size of tuples.

An author that signs two models under one number could show different models to two halves of a
swarm. A node that sees both signatures penalizes the author and merges neither model.

A node's sequence numbers begin with its start time, so its offers look old if its clock went back.
A peer then returns the newest offer it knows (`MergedVersions.notify_if_outdated`), and the node
continues above that number (`raise_sequence`). The node's own signature is the proof: no other
node can move its numbers, and replaying an old offer has no effect.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from p2pnode.protocols.api.effects import ReportKind
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.gossip.offers import check_author
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.wire.fields import UINT_MAX
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer

PENALTY_EQUIVOCATED = 200.0  # no honest node signs twice: each of its starts has numbers of its own

EQUIVOCATED = "signed two models under one number"

START_ROOM = 1 << 20  # numbers skipped above a returned one: more than that start has used since

# Per start. Two machines with one identity would outbid each other for ever; a clock needs one or
# two.
RAISES_MAX = 3

NUMBER = struct.Struct(">Q")

TWO = Digest(bytes(DIGEST_BYTES))  # stands for a digest where two were signed

SIGNED_BYTES = NUMBER.size + DIGEST_BYTES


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

    def notify_if_outdated(self, link: Link, offer: Offer, turn: Turn) -> None:
        """Send the author, once, its newest merged offer, if its present `offer` is older."""
        newest = self.newest(offer.author)
        if (
            link.peer == offer.author
            and offer.sequence < newest
            and link.models.last_returned < newest
        ):
            link.models.last_returned = newest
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


def raise_sequence(context: ModeContext, link: Link, signed: SignedOffer, turn: Turn) -> None:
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
