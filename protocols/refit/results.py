"""Bring all members to the same signed result for their shared model.

Most get it from their parent in the refit. A little later, each states its result to its peers,
which fetch it if it ranks above their own. A result with a layer ranks above any without.

A member that has ended the run keeps its result, or its lack of one. The others then take that,
whatever its rank.

A large kept model is an *attachment*, of which the result has only the hash. Members exchange such
a result only at the end of the run, and don't save the attachment, which their trainers have.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Self

import numpy as np

from p2pnode.protocols.api.refit import FittedLayer, RefitReport
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.refit.messages import (
    ID_BYTES,
    PAYLOAD_BYTES_MAX,
    PIECE_BYTES,
    WINDOW_BYTES,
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
LENGTH_BYTES = 4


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
    attachment: bytes = field(default=b"", repr=False)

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

    @classmethod
    def receive(cls, payload: bytes, context: ModeContext) -> Self:
        """Return the result that `read` has given, or raise `RemoteError`."""
        end = LENGTH_BYTES + int.from_bytes(payload[:LENGTH_BYTES])
        result = cls.verify(payload[LENGTH_BYTES:end], context)
        layer = result.body.layer
        attachment = payload[end:]
        if (attachment or layer.is_attached) and not layer.names(attachment):
            raise malformed("result of a refit with a wrong attachment")
        if len(attachment) % 4 or not np.isfinite(np.frombuffer(attachment, "<f4")).all():
            raise malformed("kept model that is not finite")
        return replace(result, attachment=attachment)

    def read(self, offset: int, size: int) -> bytes:
        """Return a part of what a peer fetches: the length of `data`, `data` and the attachment."""
        head = len(self.data).to_bytes(LENGTH_BYTES) + self.data
        part = head[offset : offset + size]
        start = max(0, offset - len(head))
        return part + self.attachment[start : start + size - len(part)]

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
    """What has passed over one link.

    Attributes:
        asked: The id of the result that is being fetched.
        fetched: How many bytes of that have arrived, as of the last whole window.
        is_paused: True between two windows.
        served: The last request that was answered.
    """

    received: ResultNotice | None = None
    stated: ResultNotice | None = None
    asked: bytes = b""
    fetched: int = 0
    is_paused: bool = False
    refused: bytes = b""
    served: ResultWanted | None = None

    @property
    def priority(self) -> tuple[bool, bool, int, bytes]:
        """Among the results that peers offer."""
        notice = self.received
        return (False, False, 0, b"") if notice is None else (notice.is_final, *_rank(notice))


def _rank(notice: ResultNotice) -> tuple[bool, int, bytes]:
    return notice.has_layer, notice.number, notice.id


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
        self._pieces = Assembler(PAYLOAD_BYTES_MAX + 4 * context.model.parameters)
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

    def attach(self, attachment: bytes) -> None:
        """Take the attachment that the trainer has returned after a restart."""
        if self.latest is not None and self.latest.body.layer.names(attachment):
            self.latest = replace(self.latest, attachment=attachment)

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
        """Send a window of the result, or an empty payload if that is gone or was sent already."""
        state = self._peer(peer)
        latest = self.latest
        last = state.served
        sent = last.offset + WINDOW_BYTES if last is not None and last.id == wanted.id else 0
        if latest is None or latest.id != wanted.id or wanted.offset < sent:
            send_payload(peer, b"", turn, id=wanted.id, kind=Payload.RESULT)
            return
        state.served = wanted
        window = latest.read(wanted.offset, WINDOW_BYTES)
        for start in range(0, min(WINDOW_BYTES, len(window) + 1), PIECE_BYTES):
            data = window[start : start + PIECE_BYTES]
            turn.send(peer, FitPiece(wanted.id, Payload.RESULT, 0, wanted.offset + start, data))

    def awaits(self, peer: PeerId, piece: FitPiece) -> bool:
        """Return True if this member has asked for the piece."""
        state = self._peer(peer)
        return piece.kind is Payload.RESULT and state.asked == piece.id and not state.is_paused

    def on_piece(self, peer: PeerId, piece: FitPiece, now: float) -> None:
        """Process an awaited piece.

        Raises:
            RemoteError: The result is malformed or forged.
        """
        state = self._peer(peer)
        if not (piece.offset or piece.data):
            self._pieces.forget(peer)  # The result is gone, perhaps after its first windows.
        if (data := self._pieces.add(peer, piece)) is None:
            if piece.offset + PIECE_BYTES == state.fetched + WINDOW_BYTES:
                state.fetched += WINDOW_BYTES
                state.is_paused = True
            return
        self._end_fetch(peer)
        state.refused = piece.id  # Unless it is taken, it is not asked for again.
        if not data:
            return
        result = Result.receive(data, self._context)
        notice = state.received
        if notice is not None and notice.is_final and notice.id == result.id:
            self._final = result  # It is sent only once, but this member's model may yet change.
        self.offer(result, now)

    def advance(self, turn: Turn) -> None:
        """Fetch a result that counts before this member's, and state its own."""
        self.is_final |= self._context.model.pace.is_frozen
        if self.latest is None and not self._peers:
            return
        by_priority = sorted(
            self._peers.items(), key=lambda pair: (pair[1].priority, pair[1].fetched), reverse=True
        )
        for peer, state in by_priority:
            if state.received is not None and not self.is_final:
                self._follow(peer, state, state.received, turn)
        if turn.now < self.notices_at and not self.is_final:
            return
        if self._is_withheld:
            return
        notice = self._notice()
        for peer in self._context.active:
            state = self._peer(peer)
            is_needed = notice.id or (notice.is_final and state.received is not None)
            if is_needed and notice != state.stated:
                state.stated = notice
                state.served = None
                turn.send(peer, notice)

    @property
    def _is_withheld(self) -> bool:
        """Until the end, each member serves its own large model."""
        if (current := self.current) is None or not current.body.layer.is_attached:
            return False
        has_ended = self.is_final or self._context.model.pace.have_all_stopped
        return not (has_ended and current.attachment)

    def _follow(self, peer: PeerId, state: _Peer, notice: ResultNotice, turn: Turn) -> None:
        if state.asked and not state.is_paused:
            return
        if state.asked != notice.id:
            self._end_fetch(peer)
        if notice.model != self._model:
            return
        current = self.current
        known = {each.id: each for each in (current, self._final) if each is not None}
        ends_run = notice.is_final and self._context.model.pace.have_all_stopped
        if ends_run and (not notice.id or notice.id in known):
            self.latest = known.get(notice.id)
            self.is_final = True
            return
        is_better = current is None or _rank(notice) > current.rank or ends_run
        if not is_better or len(notice.id) != ID_BYTES or notice.id == state.refused:
            return
        if state.is_paused and self._is_fetching(state.priority):
            return  # A large result comes from one peer, as long as that stays.
        state.asked = notice.id
        state.is_paused = False
        turn.send(peer, ResultWanted(notice.id, state.fetched))

    def _is_fetching(self, priority_min: tuple[bool, bool, int, bytes]) -> bool:
        running = (each for each in self._peers.values() if each.asked and not each.is_paused)
        return any(each.priority >= priority_min for each in running)

    def _end_fetch(self, peer: PeerId) -> None:
        state = self._peer(peer)
        state.asked = b""
        state.fetched = 0
        state.is_paused = False
        self._pieces.forget(peer)

    def _notice(self) -> ResultNotice:
        current = self.current
        rank = (False, 0, b"") if current is None else current.rank
        return ResultNotice(self._model, *rank, self.is_final)

    def _peer(self, peer: PeerId) -> _Peer:
        if peer not in self._peers:
            self._peers[peer] = _Peer()
        return self._peers[peer]
