"""Track each author's model versions, to reject replays and to detect equivocation.

Two bounded tables are kept, and both evict the least recently seen author first:

* The newest offer that was chosen for a merge (invariant S2). This table survives restarts.
* The digest that the author signed under each recent sequence number. This table is full in each
  of a simulation's thousand nodes, so it is packed into bytes: a fifth of the size of tuples.

An author that signs two models under one number could show different models to two halves of a
swarm. A node that sees both signatures penalizes the author and merges neither model.

A node's sequence numbers begin with its start time, so its offers look old if its clock went back.
A peer then returns the newest offer it knows (`MergedVersions.notify_if_outdated`), and the node
continues above that number (`LearnedModel.raise_sequence`). The node's own signature is the proof:
no other node can move its numbers, and replaying an old offer has no effect.
"""

import struct
from collections.abc import Iterable

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import DIGEST_BYTES, Digest
from p2pnode.protocols.wire.messages import Offer, SignedOffer

# No honest node signs twice under one number, because each start has its own range of numbers.
PENALTY_EQUIVOCATED = 200.0

# A packed row is a sequence number followed by the digest that was signed under it.
_SEQUENCE = struct.Struct(">Q")
_ROW_BYTES = _SEQUENCE.size + DIGEST_BYTES
_CONFLICT = Digest(bytes(DIGEST_BYTES))  # Replaces the digest once two have been seen.


def _find_row(rows: bytes, sequence: int) -> int:
    """Return the offset of the row for `sequence`, or -1 if there is none."""
    key = _SEQUENCE.pack(sequence)
    offset = rows.find(key)
    while offset > 0 and offset % _ROW_BYTES:  # This match lies inside a digest.
        offset = rows.find(key, offset + 1)
    return offset


class MergedVersions:
    """For each author, the newest merged version and the recently signed digests."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._merged: dict[PeerId, SignedOffer] = {}
        self._rows: dict[PeerId, bytes] = {}  # The most recently seen author comes last.
        self.num_rows = 0  # Across all authors.

    @property
    def saved(self) -> tuple[SignedOffer, ...]:
        """The newest merged offer of each author, least recently merged first."""
        return tuple(self._merged.values())

    def restore(self, saved: Iterable[SignedOffer]) -> None:
        """Reject the versions that were merged before a restart."""
        for signed in saved:
            self.mark_merged(signed)

    def newest(self, author: PeerId) -> int:
        """Return the author's highest sequence number that is merged or rejected, or -1."""
        known = self._merged.get(author)
        return -1 if known is None else known.offer.sequence

    def mark_merged(self, signed: SignedOffer) -> None:
        """Reject this version and all of its author's older versions from now on."""
        author = signed.offer.author
        newest = signed if signed.offer.sequence >= self.newest(author) else self._merged[author]
        remember(self._merged, author, newest, self._limits.authors_max)

    def equivocates(self, offer: Offer) -> bool:
        """Return True if `offer` contradicts an earlier one. The signature is not checked."""
        rows = self._rows.get(offer.author, b"")
        offset = _find_row(rows, offer.sequence)
        if offset < 0:
            return False
        digest = rows[offset + _SEQUENCE.size : offset + _ROW_BYTES]
        return digest not in (_CONFLICT, offer.digest)

    def record_signed(self, offer: Offer) -> None:
        """Record a correctly signed offer that contradicts no earlier one."""
        self._put_row(offer, offer.digest)

    def record_equivocation(self, signed: SignedOffer) -> None:
        """Reject both models under this number, and don't report the conflict again."""
        self.mark_merged(signed)
        self._put_row(signed.offer, _CONFLICT)

    def notify_if_outdated(self, link: Link, offer: Offer, turn: Turn) -> None:
        """If an author offers an old version, send it the newest one that we know, once."""
        newest = self.newest(offer.author)
        is_outdated = link.peer == offer.author and offer.sequence < newest
        if is_outdated and link.models.last_returned < newest:
            link.models.last_returned = newest
            turn.send(link.peer, self._merged[offer.author])

    def _put_row(self, offer: Offer, digest: Digest) -> None:
        rows = self._rows.pop(offer.author, b"")
        offset = _find_row(rows, offer.sequence)
        if offset >= 0:
            rows = rows[:offset] + rows[offset + _ROW_BYTES :]
        else:
            self.num_rows += 1
        self._rows[offer.author] = rows + _SEQUENCE.pack(offer.sequence) + digest
        if self.num_rows > self._limits.authors_max:
            self._evict_oldest_row()

    def _evict_oldest_row(self) -> None:
        author = next(iter(self._rows))
        if remaining := self._rows[author][_ROW_BYTES:]:
            self._rows[author] = remaining
        else:
            del self._rows[author]
        self.num_rows -= 1
