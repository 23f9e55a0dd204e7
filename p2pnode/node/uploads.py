"""Uploads of models: reads chunks of our blobs and hands them to the transport no faster than it
takes them.

Owns the chunks that were asked for and aren't queued yet, bounded per peer. What exceeds the bound
is dropped, and the peer asks again. Never waits for a peer, and never makes a frame that the
transport has no room for.

Peers give up on a chunk that takes too long, and blame us. So where uploads are slow, only a few
peers are served at a time, each until it has asked for nothing for a while. The others are told
that the model is gone, and ask another peer.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from p2pnode.network.transport import Transport
from p2pnode.protocols.api.effects import SendBlob
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import Gone
from p2pnode.storage.blobs import Blobs

log = logging.getLogger(__name__)

# Requests of one peer: it asks for half a window at a time, of three models at most.
WAITING_MAX = 16
CHUNK_S = 30.0  # for a chunk to arrive: half of what peers wait for one (`chunk_gap_s_max`)
SEAT_S = 15.0  # after a peer's last chunk its slot is free; it asks for the next chunks before


class Uploads:
    """Requests of peers, in the order they came.

    `rate`: most bytes a second that are sent; 0: no limit.
    """

    def __init__(
        self,
        blobs: Blobs,
        transport: Transport,
        rate: int = 0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._blobs = blobs
        self._transport = transport
        self._rate = rate
        self._clock = clock
        # Peers that are served while uploads are slow, and when each last was.
        self._seats: dict[PeerId, float] = {}
        self._waiting: dict[PeerId, deque[SendBlob]] = {}
        self.dropped = 0  # requests beyond `WAITING_MAX`
        transport.on_bulk_room(self._serve)

    def add(self, effect: SendBlob) -> None:
        """Send the chunks that fit now; the rest waits until the transport has room."""
        if self._rate and not self._seated(effect):
            self._transport.send(effect.peer, encode(Gone(effect.digest)))
            return
        queue = self._waiting.setdefault(effect.peer, deque())
        if len(queue) >= WAITING_MAX:
            self.dropped += 1
            return
        queue.append(effect)
        if len(queue) == 1:
            self._serve(effect.peer)

    def _seated(self, effect: SendBlob) -> bool:
        now = self._clock()
        for peer, served in list(self._seats.items()):
            if peer in self._waiting or self._transport.has_bulk_queued(peer):
                self._seats[peer] = now  # its first request takes minutes at 20 kB/s
            elif now - served > SEAT_S:
                del self._seats[peer]
        piece = max(1, min(CHUNK_BYTES, self._blobs.size(effect.digest)))
        if effect.peer not in self._seats and len(self._seats) >= max(
            1, int(self._rate * CHUNK_S / piece)
        ):
            return False
        self._seats[effect.peer] = now
        return True

    def forget(self, peer: PeerId) -> None:
        """Drop the requests of `peer`, whose link is closing or gone."""
        self._waiting.pop(peer, None)
        self._seats.pop(peer, None)

    def _serve(self, peer: PeerId) -> None:
        if (queue := self._waiting.get(peer)) is None:
            return
        while queue:
            rest = self._send(queue[0])
            if rest is not None:
                queue[0] = rest
                return
            queue.popleft()
        del self._waiting[peer]
        if self._rate:
            self._seats[peer] = self._clock()

    def _send(self, effect: SendBlob) -> SendBlob | None:
        """Queue chunks until the transport refuses one; return the rest of the request, or None."""
        sent = 0
        try:
            with self._blobs.frames(effect.digest, effect.first, effect.count) as frames:
                for frame in frames or ():
                    if not self._transport.send(effect.peer, frame, bulk=True):
                        return replace(effect, first=effect.first + sent, count=effect.count - sent)
                    sent += 1
        except OSError as error:
            log.warning("model %s can't be read: %s", effect.digest.hex()[:16], error)
            frames = None
        if frames is None:
            self._transport.send(effect.peer, encode(Gone(effect.digest)))
        return None
