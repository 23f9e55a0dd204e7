"""Bring all members to the same signed result for their shared model.

Most get it from their parent in the refit. A little later, each states its result to its peers,
which fetch it if it ranks above their own. A result with a layer ranks above any without.

A member that has ended the run keeps its result, or its lack of one. The others then take that,
whatever its rank.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Self

import numpy as np

from p2pnode.protocols.api.refit import FittedLayer, RefitReport
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.refit.messages import (
    ID_BYTES,
    Assembler,
    FitPiece,
    ModelId,
    Payload,
    ResultNotice,
    ResultWanted,
    send_payload,
)
from p2pnode.protocols.wire.fields import RecordDecoder, malformed, pack
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, PeerId
from p2pnode.protocols.wire.signatures import bad_signature

RESULT_CONTEXT = b"p2pnode/1 refit\x00"
NOTICE_DELAY_S = 0.5  # By then, the refit's own tree has delivered the result.


@dataclass(frozen=True, slots=True)
class ResultBody:
    """What a leader signs. `number` and `model` are those of its poll."""

    author: PeerId
    number: int
    model: ModelId
    report: RefitReport
    layer: FittedLayer


_DECODER = RecordDecoder(ResultBody)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """A valid result. `data` is its signature, followed by its body."""

    body: ResultBody
    id: bytes
    data: bytes = field(repr=False)

    @classmethod
    def sign(cls, body: ResultBody, context: ModeContext) -> Self:
        """Return this member's own result."""
        packed = pack(body)
        signature = context.identity.sign(RESULT_CONTEXT + context.scope, packed)
        return cls(body=body, id=sha256(packed).digest()[:ID_BYTES], data=signature + packed)

    @classmethod
    def verify(cls, data: bytes, context: ModeContext) -> Self:
        """Return the result in `data`, or raise `RemoteError`."""
        signature = data[:SIGNATURE_BYTES]
        packed = data[SIGNATURE_BYTES:]
        body = _DECODER.unpack(packed, context.limits)
        values = body.layer.values
        if len(values) % 4 or not np.isfinite(np.frombuffer(values, "<f4")).all():
            raise malformed("fitted layer that is not finite")
        scope = RESULT_CONTEXT + context.scope
        if not context.identity.verify(body.author, scope, packed, signature):
            raise bad_signature("result of a refit with a wrong signature")
        return cls(body=body, id=sha256(packed).digest()[:ID_BYTES], data=data)

    @property
    def has_layer(self) -> bool:
        """False if the trained layer stays."""
        return bool(self.body.layer.weight)

    @property
    def rank(self) -> tuple[bool, int, bytes]:
        """The higher of two results for one model counts."""
        return self.has_layer, self.body.number, self.id


@dataclass(slots=True)
class _Peer:
    """What has passed over one link. `asked` is awaited, and `served` was last sent."""

    received: ResultNotice | None = None
    stated: ResultNotice | None = None
    asked: bytes = b""
    refused: bytes = b""
    served: bytes = b""


class Results:
    """Applies the rules in the module docstring for one member.

    Attributes:
        latest: The last result that this member has taken, for whichever model.
        is_final: True if the run has ended with this member's result for its model.
        notices_at: The time from which `advance` states a new result.
    """

    def __init__(self, context: ModeContext) -> None:
        self.latest: Result | None = None
        self.is_final = False
        self._context = context
        self._model = b""
        self._peers: dict[PeerId, _Peer] = {}
        self._pieces = Assembler()
        self._final: Result | None = None  # With which a peer has ended the run.
        self.notices_at = context.now
        if saved := context.saved.refit:
            with suppress(RemoteError):  # The run has changed.
                self._take(Result.verify(saved, context), context.now)

    @property
    def current(self) -> Result | None:
        """The result for this member's model."""
        latest = self.latest
        return latest if latest is not None and latest.body.model == self._model else None

    def follow_model(self, model: bytes) -> None:
        """Record that this member has another shared model."""
        self.is_final &= model == self._model
        self._model = model

    def offer(self, result: Result, now: float) -> None:
        """Take the result of a refit, unless there is a better one for this member's model."""
        current = self.current
        if self.is_final or (current is not None and result.body.model != self._model):
            return
        if current is None or result.rank > current.rank:
            self._take(result, now)

    def _take(self, result: Result, now: float) -> None:
        if result.body.author not in self._context.members.banned:
            self.latest = result
            self.notices_at = now + NOTICE_DELAY_S

    def clear(self) -> None:
        """Drop the result, because its model is gone."""
        self.latest = None

    def exclude(self, peer: PeerId) -> None:
        """Drop a banned member's result."""
        if self.latest is not None and self.latest.body.author == peer and not self.is_final:
            self.latest = None

    # Peers

    def on_peer_lost(self, peer: PeerId) -> None:
        """Forget a link."""
        self._peers.pop(peer, None)
        self._pieces.forget(peer)

    def on_notice(self, peer: PeerId, notice: ResultNotice) -> None:
        """Record what a peer has. `advance` acts on it."""
        state = self._peer(peer)
        if notice != state.received:
            state.refused = b""  # The result may have become final.
        state.received = notice

    def on_wanted(self, peer: PeerId, wanted: ResultWanted, turn: Turn) -> None:
        """Send the result, or an empty payload if it is gone or was sent already."""
        state = self._peer(peer)
        latest = self.latest
        data = b""
        if latest is not None and latest.id == wanted.id != state.served:
            state.served = latest.id
            data = latest.data
        send_payload(peer, data, turn, id=wanted.id, kind=Payload.RESULT)

    def awaits(self, peer: PeerId, piece: FitPiece) -> bool:
        """Return True if this member has asked for the piece."""
        return piece.kind is Payload.RESULT and self._peer(peer).asked == piece.id

    def on_piece(self, peer: PeerId, piece: FitPiece, now: float) -> None:
        """Process an awaited piece.

        Raises:
            RemoteError: The result is malformed or forged.
        """
        if (data := self._pieces.add(peer, piece)) is None:
            return
        state = self._peer(peer)
        state.asked = b""
        state.refused = piece.id  # Unless it is taken, it is not asked for again.
        if not data:
            return
        result = Result.verify(data, self._context)
        notice = state.received
        if notice is not None and notice.is_final and notice.id == result.id:
            self._final = result  # It is sent only once, but this member's model may yet change.
        self.offer(result, now)

    def advance(self, turn: Turn) -> None:
        """Fetch a result that counts before this member's, and state its own."""
        self.is_final |= self._context.model.pace.is_frozen
        if self.latest is None and not self._peers:
            return
        for peer, state in self._peers.items():
            if state.received is not None and not self.is_final:
                self._follow(peer, state, state.received, turn)
        if turn.now < self.notices_at and not self.is_final:
            return
        notice = self._notice()
        for peer in self._context.active:
            state = self._peer(peer)
            is_needed = notice.id or (notice.is_final and state.received is not None)
            if is_needed and notice != state.stated:
                state.stated = notice
                state.served = b""
                turn.send(peer, notice)

    def _follow(self, peer: PeerId, state: _Peer, notice: ResultNotice, turn: Turn) -> None:
        if notice.model != self._model or state.asked:
            return
        current = self.current
        known = {each.id: each for each in (current, self._final) if each is not None}
        ends_run = notice.is_final and self._context.model.pace.have_all_stopped
        if ends_run and (not notice.id or notice.id in known):
            self.latest = known.get(notice.id)
            self.is_final = True
            return
        rank = (notice.has_layer, notice.number, notice.id)
        is_better = current is None or rank > current.rank or ends_run
        if is_better and len(notice.id) == ID_BYTES and notice.id != state.refused:
            state.asked = notice.id
            turn.send(peer, ResultWanted(notice.id))

    def _notice(self) -> ResultNotice:
        current = self.current
        rank = (False, 0, b"") if current is None else current.rank
        return ResultNotice(self._model, *rank, self.is_final)

    def _peer(self, peer: PeerId) -> _Peer:
        if peer not in self._peers:
            self._peers[peer] = _Peer()
        return self._peers[peer]
