"""Send a refit's payloads in pieces, and join them again."""

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.refit.messages import (
    PAYLOAD_BYTES_MAX,
    PIECE_BYTES,
    WINDOW_BYTES,
    FitPiece,
    Payload,
    ResultNotice,
    ResultWanted,
)
from p2pnode.protocols.refit.result import Result
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import PeerId


def send_payload(
    peer: PeerId, payload: bytes, turn: Turn, *, id: bytes, kind: Payload, exchange: int = 0
) -> None:
    """Send a whole payload."""
    for offset in range(0, len(payload) + 1, PIECE_BYTES):
        data = payload[offset : offset + PIECE_BYTES]
        turn.send(peer, FitPiece(id, kind, exchange, offset, data))


def send_window(peer: PeerId, window: bytes, wanted: ResultWanted, turn: Turn) -> None:
    """Send the window of a result that a peer has asked for. Only the last is not full."""
    for start in range(0, min(WINDOW_BYTES, len(window) + 1), PIECE_BYTES):
        data = window[start : start + PIECE_BYTES]
        turn.send(peer, FitPiece(wanted.id, Payload.RESULT, 0, wanted.offset + start, data))


def _append(buffer: bytearray, piece: FitPiece, bytes_max: int) -> bytes | None:
    """Return the payload if this was its last piece, or raise `RemoteError`."""
    if piece.offset != len(buffer):
        raise malformed("piece of a refit that is out of order")
    if piece.offset > bytes_max:
        raise malformed("payload of a refit that is too large")
    buffer += piece.data
    return bytes(buffer) if len(piece.data) < PIECE_BYTES else None


class Assembler:
    """Joins the pieces of each peer's payload. Only awaited pieces may be passed to it."""

    def __init__(self) -> None:
        self._buffers: dict[PeerId, bytearray] = {}

    def add(self, peer: PeerId, piece: FitPiece) -> bytes | None:
        """Return the payload if this was its last piece, or raise `RemoteError`."""
        buffer = self._buffers.pop(peer, bytearray())
        if (payload := _append(buffer, piece, PAYLOAD_BYTES_MAX)) is None:
            self._buffers[peer] = buffer
        return payload

    def forget(self, peer: PeerId) -> None:
        """Drop a peer's incomplete payload."""
        self._buffers.pop(peer, None)


class Fetch:
    """Joins the windows of one peer's result.

    Attributes:
        notice: The peer's notice at the last request.
        is_paused: True between two windows.
        head: The result without its attachment, once `Results` has verified it.
        buffer: What has arrived.
    """

    def __init__(self, notice: ResultNotice, bytes_max: int) -> None:
        self.notice = notice
        self.is_paused = True
        self._bytes_max = bytes_max
        self.head: Result | None = None
        self.buffer = bytearray()

    def request(self, notice: ResultNotice) -> ResultWanted:
        """Return the request for the next window."""
        self.notice = notice
        self.is_paused = False
        return ResultWanted(notice.id, len(self.buffer))

    def add(self, piece: FitPiece) -> bytes | None:
        """Return the payload if this was its last piece, or raise `RemoteError`."""
        if not (piece.offset or piece.data):
            return b""  # The result is gone, perhaps after its first windows.
        payload = _append(self.buffer, piece, self._bytes_max)
        self.is_paused = not len(self.buffer) % WINDOW_BYTES
        return payload
