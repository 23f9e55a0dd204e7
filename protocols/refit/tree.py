"""Pass a leader's questions down a tree, and add up the answers on their way back.

A member's *parent* is the peer from which it first gets the poll. It sends the poll to its other
peers, and each returns either sums, or the same poll because it has another parent. Later questions
follow that tree. So a member's traffic does not grow with the swarm.

Any member may lead. Of two refits that meet, the one with the higher rank goes on. A subtree whose
link breaks is left out, and a member that loses its parent gives the refit up.

Unlike `aggregation.convergecast`, this keeps one tree for all exchanges, so that they cover the
same members, and it drops late answers.

Source: Chang 1982, "Echo algorithms".
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.refit.messages import FitLeft, FitPiece, FitPoll, Payload
from p2pnode.protocols.refit.pieces import Assembler, send_payload
from p2pnode.protocols.refit.sums import Sums
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import PeerId

CHILD_WAIT_FACTOR = 0.9  # Leaves time to send the sums.
PARENT_WAIT_FACTOR = 3.0  # The leader waits longer than this member, and then solves.
SLACK_S = 1.0
PAST_FITS_MAX = 16


@dataclass(slots=True, kw_only=True, eq=False)
class Fit:
    """One member's part in one refit.

    Attributes:
        poll: Its `layer` is empty until the leader has announced it.
        parent: None at the leader.
        ends_at: When the member stops waiting for answers, or for its parent.
        exchange: The number of earlier exchanges.
        awaited: The peers that have not answered in this exchange.
        children: The peers that get the result.
        sources: The children that have sent sums in this exchange.
        awaits_own: True until this member's trainer has answered in this exchange.
        has_own: True if its last answer had sums.
        is_answered: True once this exchange's totals were passed on.
    """

    poll: FitPoll
    parent: PeerId | None
    began_at: float
    ends_at: float
    exchange: int = 0
    question: bytes = b""
    totals: Sums | None = None
    awaited: set[PeerId] = field(default_factory=set)
    children: set[PeerId] = field(default_factory=set)
    sources: set[PeerId] = field(default_factory=set)
    awaits_own: bool = True
    has_own: bool = False
    is_answered: bool = False
    pieces: Assembler = field(default_factory=Assembler)

    @property
    def is_leader(self) -> bool:
        """True at the member that has begun the refit."""
        return self.parent is None

    @property
    def is_complete(self) -> bool:
        """True if the totals are ready to be passed on."""
        return not (self.awaited or self.awaits_own or self.is_answered)

    def add(self, sums: Sums) -> None:
        """Add sums, unless they are empty, or belong to a layer of another size."""
        if self.totals is None or not len(self.totals.exact):
            self.totals = sums
        elif self.totals.fits(sums):
            self.totals += sums


class Tree:
    """Applies the rules in the module docstring for one member.

    Attributes:
        fit: The refit that is under way.
    """

    def __init__(self, active: Mapping[PeerId, Link]) -> None:
        self.fit: Fit | None = None
        self._active = active
        self._past: deque[bytes] = deque(maxlen=PAST_FITS_MAX)

    def prepare(self, poll: FitPoll, now: float) -> None:
        """Begin a refit of which no peer knows yet."""
        self.fit = Fit(poll=poll, parent=None, began_at=now, ends_at=now + poll.wait_s)

    def announce(self, fit: Fit, layer: bytes, turn: Turn) -> None:
        """Send the poll to all peers but the parent."""
        fit.poll = replace(fit.poll, layer=layer)
        fit.ends_at = turn.now + fit.poll.wait_s
        fit.awaited = set(self._active) - {fit.parent}
        self._past.append(fit.poll.id)
        poll = replace(fit.poll, wait_ms=int(CHILD_WAIT_FACTOR * fit.poll.wait_ms))
        for peer in sorted(fit.awaited):
            turn.send(peer, poll)

    def ask(self, fit: Fit, question: bytes, turn: Turn) -> None:
        """Begin the next exchange."""
        fit.exchange += 1
        fit.question = question
        fit.totals = None
        fit.awaited = fit.sources
        fit.sources = set()
        fit.awaits_own = fit.has_own
        fit.is_answered = False
        fit.ends_at = turn.now + fit.poll.wait_s
        for peer in sorted(fit.awaited):
            send_payload(
                peer, question, turn, id=fit.poll.id, kind=Payload.QUESTION, exchange=fit.exchange
            )

    def finish(self, fit: Fit, result: bytes, turn: Turn) -> None:
        """Pass the result on, and end the refit."""
        for peer in sorted(fit.children):
            send_payload(peer, result, turn, id=fit.poll.id, kind=Payload.RESULT)
        self._end(fit, fit.awaited, turn)

    def give_up(self, turn: Turn) -> None:
        """End the refit for this member and its subtree."""
        if (fit := self.fit) is not None:
            parent = set() if fit.parent is None else {fit.parent}
            self._end(fit, fit.children | fit.awaited | parent, turn)

    def _end(self, fit: Fit, waiting: set[PeerId], turn: Turn) -> None:
        self.fit = None
        for peer in sorted(waiting):
            turn.send(peer, FitLeft(fit.poll.id))

    def advance(self, turn: Turn) -> None:
        """Stop waiting if it is time, and send the totals to the parent once they are complete."""
        if (fit := self.fit) is None:
            return
        if turn.now >= fit.ends_at:
            if fit.is_answered or fit.is_complete or not fit.poll.layer:
                self.give_up(turn)
                return
            fit.awaited.clear()
            fit.awaits_own = False
            fit.ends_at = turn.now + SLACK_S + fit.poll.wait_s
        if fit.is_complete and fit.parent is not None:
            totals = b"" if fit.totals is None else fit.totals.pack()
            send_payload(
                fit.parent, totals, turn, id=fit.poll.id, kind=Payload.SUMS, exchange=fit.exchange
            )
            fit.is_answered = True
            fit.ends_at = turn.now + SLACK_S + PARENT_WAIT_FACTOR * fit.poll.wait_s

    def on_poll(self, peer: PeerId, poll: FitPoll, turn: Turn) -> bool:
        """Return True if this member has joined that refit."""
        fit = self.fit
        if fit is not None and fit.poll.id == poll.id and peer in fit.awaited - fit.children:
            fit.awaited.remove(peer)
            return False
        is_outranked = fit is not None and bool(fit.poll.layer) and _rank(fit.poll) > _rank(poll)
        if is_outranked or poll.id in self._past or not poll.layer:
            turn.send(peer, FitLeft(poll.id))
            return False
        self.fit = Fit(poll=poll, parent=peer, began_at=turn.now, ends_at=turn.now)
        self.announce(self.fit, poll.layer, turn)  # This ends a rival's refit at all other peers.
        return True

    def on_left(self, peer: PeerId, turn: Turn) -> None:
        """Go on without a peer."""
        if (fit := self.fit) is None:
            return
        if peer == fit.parent:
            self._end(fit, fit.children | fit.awaited, turn)
        for peers in (fit.awaited, fit.children, fit.sources):
            peers.discard(peer)
        fit.pieces.forget(peer)

    def awaits(self, peer: PeerId, piece: FitPiece) -> bool:
        """Return True if the refit needs this piece."""
        fit = self.fit
        if fit is None or fit.poll.id != piece.id:
            return False
        match piece.kind:
            case Payload.SUMS:
                return peer in fit.awaited and piece.exchange == fit.exchange
            case Payload.QUESTION:
                return peer == fit.parent and fit.is_answered and piece.exchange == fit.exchange + 1
            case Payload.RESULT:
                return peer == fit.parent

    def on_piece(self, fit: Fit, peer: PeerId, piece: FitPiece, turn: Turn) -> bytes | None:
        """Process an awaited piece, and return the result if that has completed it.

        Raises:
            RemoteError: The piece or its payload is malformed.
        """
        payload = fit.pieces.add(peer, piece)
        if payload is None or piece.kind is Payload.RESULT:
            return payload
        try:
            if piece.kind is Payload.QUESTION:
                Sums.unpack(payload)
                self.ask(fit, payload, turn)
                return None
            fit.awaited.remove(peer)
            fit.children.add(peer)
            if payload:
                fit.add(Sums.unpack(payload))
                fit.sources.add(peer)
        except ValueError as error:
            raise malformed(f"invalid numbers in a refit: {error}") from None
        return None


def _rank(poll: FitPoll) -> tuple[int, bytes]:
    return poll.number, poll.id
