"""Bring all members to the same signed result for their shared model.

Most get it from their parent in the refit. A little later, each states its result to its peers,
which fetch it if it ranks above their own. A result with a layer ranks above any without.

A member that has ended the run keeps its result, or its lack of one. The others then take that,
whatever its rank.

Members exchange a result with an attachment only at the end of the run.
"""

import math
from contextlib import suppress
from dataclasses import dataclass, replace

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.refit.messages import (
    ID_BYTES,
    PAYLOAD_BYTES_MAX,
    WINDOW_BYTES,
    FitPiece,
    Payload,
    ResultNotice,
    ResultWanted,
)
from p2pnode.protocols.refit.pieces import Fetch, send_window
from p2pnode.protocols.refit.result import Result
from p2pnode.protocols.wire.identity import PeerId

NOTICE_DELAY_S = 0.5  # By then, the refit's own tree has delivered the result.
WINDOW_S_MAX = 120.0  # Until a peer that fetches an attachment asks for more.


@dataclass(slots=True)
class _Peer:
    """What has passed over one link.

    Attributes:
        served: The last request that was answered.
        fetches_until: Until when the peer counts as fetching an attachment.
    """

    received: ResultNotice | None = None
    stated: ResultNotice | None = None
    fetch: Fetch | None = None
    refused: bytes = b""
    served: ResultWanted | None = None
    fetches_until: float = -math.inf


def _fetch_order(pair: tuple[PeerId, _Peer]) -> tuple[tuple[object, ...], int]:
    """The best result comes first, from the peer that has sent most of it."""
    _, state = pair
    priority = () if state.received is None else state.received.priority
    return priority, len(state.fetch.buffer) if state.fetch else 0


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
        """Take the attachment that this member has lacked since a restart."""
        latest = self.latest
        if latest and latest.lacks_attachment and latest.body.layer.names(attachment):
            self.latest = replace(latest, attachment=attachment)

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
            send_window(peer, b"", replace(wanted, offset=0), turn)
            return
        state.served = wanted
        if latest.attachment:
            state.fetches_until = turn.now + WINDOW_S_MAX
        send_window(peer, latest.window(wanted.offset), wanted, turn)

    def awaits(self, peer: PeerId, piece: FitPiece) -> bool:
        """Return True if this member has asked for the piece."""
        fetch = self._peer(peer).fetch
        is_asked = fetch is not None and fetch.notice.id == piece.id and not fetch.is_paused
        return is_asked and piece.kind is Payload.RESULT

    def on_piece(self, peer: PeerId, piece: FitPiece, now: float) -> None:
        """Process an awaited piece.

        Raises:
            RemoteError: The result is malformed or forged.
        """
        state = self._peer(peer)
        fetch = state.fetch
        assert fetch is not None, "the piece is awaited"
        if (data := fetch.add(piece)) is not None:
            result = Result.receive(data, self._context) if data else None
        elif (result := self._complete_locally(fetch)) is None:
            return
        state.fetch = None
        state.refused = piece.id  # Unless it is taken, it is not asked for again.
        if result is None:
            return
        self.attach(result.attachment)
        notice = state.received
        if notice is not None and notice.is_final and notice.id == result.id:
            self._final = result  # It is sent only once, but this member's model may yet change.
        self.offer(result, now)

    def _complete_locally(self, fetch: Fetch) -> Result | None:
        """Members have usually kept the same model, which then needs no transfer."""
        if not fetch.is_paused or fetch.head is not None:
            return None
        head = fetch.head = Result.read_head(bytes(fetch.buffer), self._context)
        own = self.latest.attachment if self.latest is not None else b""
        return replace(head, attachment=own) if head and head.body.layer.names(own) else None

    @property
    def sends_until(self) -> float:
        """Until when some peer counts as fetching this member's attachment."""
        own_id = b"" if self.latest is None else self.latest.id
        lacking = (
            each for each in self._peers.values() if not each.received or each.received.id != own_id
        )
        return max((each.fetches_until for each in lacking), default=-math.inf)

    @property
    def fetched_bytes(self) -> int:
        """What the running transfers have brought, in whole windows."""
        sizes = (len(each.buffer) for each in self._running_fetches)
        return sum(size - size % WINDOW_BYTES for size in sizes)

    @property
    def _running_fetches(self) -> list[Fetch]:
        fetches = (each.fetch for each in self._peers.values())
        return [each for each in fetches if each is not None and not each.is_paused]

    def advance(self, turn: Turn) -> None:
        """Fetch a result that counts before this member's, and state its own."""
        self.is_final |= self._context.model.pace.is_frozen
        if self.latest is None and not self._peers:
            return
        for peer, state in sorted(self._peers.items(), key=_fetch_order, reverse=True):
            if state.received is not None:
                self._follow(peer, state.received, turn)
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
        """True while peers must not learn of a result, because they can't get its attachment."""
        if (current := self.current) is None or not current.body.layer.is_attached:
            return False
        has_ended = self.is_final or self._context.model.pace.have_all_stopped
        return current.lacks_attachment or not has_ended

    def _follow(self, peer: PeerId, notice: ResultNotice, turn: Turn) -> None:
        state = self._peer(peer)
        fetch = state.fetch
        if fetch is not None and not fetch.is_paused:
            return
        if fetch is not None and fetch.notice.id != notice.id:
            fetch = state.fetch = None
        if notice.model != self._model:
            return
        self._adopt_end(notice)
        if len(notice.id) != ID_BYTES or notice.id == state.refused or not self._is_wanted(notice):
            return
        priorities = (each.notice.priority for each in self._running_fetches)
        if fetch is not None and any(each >= notice.priority for each in priorities):
            return  # A large result comes from one peer, as long as that stays.
        bytes_max = PAYLOAD_BYTES_MAX + 4 * self._context.model.parameters
        state.fetch = fetch or Fetch(notice, bytes_max)
        turn.send(peer, state.fetch.request(notice))

    def _adopt_end(self, notice: ResultNotice) -> None:
        """End the run with a peer's final result, if this member has that."""
        known = {each.id: each for each in (self._final, self.current) if each is not None}
        if self._ends_run(notice) and (not notice.id or notice.id in known):
            self.latest = known.get(notice.id)
            self.is_final = True

    def _ends_run(self, notice: ResultNotice) -> bool:
        return notice.is_final and self._context.model.pace.have_all_stopped and not self.is_final

    def _is_wanted(self, notice: ResultNotice) -> bool:
        current = self.current
        if current is not None and current.id == notice.id:
            return current.lacks_attachment
        is_better = current is None or notice.rank > current.rank
        return self._ends_run(notice) or (is_better and not self.is_final)

    def _notice(self) -> ResultNotice:
        current = self.current
        rank = (False, 0, b"") if current is None else current.rank
        return ResultNotice(self._model, *rank, self.is_final)

    def _peer(self, peer: PeerId) -> _Peer:
        if peer not in self._peers:
            self._peers[peer] = _Peer()
        return self._peers[peer]
