"""Send gradients and requested chunks of blobs, no faster than the transport accepts them.

Pending requests are limited per peer. Further ones are dropped, and the peer repeats them. Nothing
here waits for a peer, and frames are built only as the transport takes them.

A peer times out on a slow chunk and blames the sender. So with an upload limit, only a few peers
get a slot at a time. The others receive `Gone`, and ask another member.
"""

import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from p2pnode.network.transport import Transport
from p2pnode.protocols.api.effects import SendBlob, SendBulk
from p2pnode.protocols.rounds.planned.gradients import STEPS_KEPT
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from p2pnode.protocols.wire.messages import Gone
from p2pnode.storage.blobs import Blobs

log = logging.getLogger(__name__)

# Requests per peer. A peer requests a quarter of a window at a time, for at most four blobs.
WAITING_MAX = 16
CHUNK_S = 30.0  # Target time per chunk: half of a peer's timeout, `chunk_gap_s_max`.
SLOT_IDLE_S = 15.0  # A slot is free after this long. An active peer requests more before then.


class Uploads:
    """Serves peers' requests in order.

    Args:
        blobs: The source of the chunks.
        transport: Sends the frames.
        rate: The upload limit in bytes per second, or 0 for none.
        clock: Returns monotonic seconds.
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
        # The peers that hold a slot, and when each was last served.
        self._slots: dict[PeerId, float] = {}
        self._waiting: dict[PeerId, deque[SendBlob]] = {}
        self._gradients: dict[PeerId, deque[deque[bytes]]] = {}  # The unsent frames of each.
        transport.on_bulk_room(self._on_room)

    def add_frames(self, effect: SendBulk) -> None:
        """Send the frames that fit now; the rest waits until the transport has room."""
        queue = self._gradients.setdefault(effect.peer, deque(maxlen=STEPS_KEPT))
        queue.append(deque(effect.frames))
        self._send_gradients(effect.peer)

    def _send_gradients(self, peer: PeerId) -> None:
        for frames in self._gradients.get(peer, ()):
            while frames:
                if not self._transport.send(peer, frames[0], bulk=True):
                    return
                frames.popleft()

    def _on_room(self, peer: PeerId) -> None:
        self._send_gradients(peer)
        self._serve(peer)

    def add(self, effect: SendBlob) -> None:
        """Send the chunks that fit now; the rest waits until the transport has room."""
        if self._rate and not self._acquire_slot(effect):
            self._transport.send(effect.peer, encode(Gone(effect.digest)))
            return
        queue = self._waiting.setdefault(effect.peer, deque())
        if len(queue) >= WAITING_MAX:
            return
        queue.append(effect)
        if len(queue) == 1:
            self._serve(effect.peer)

    def _acquire_slot(self, effect: SendBlob) -> bool:
        now = self._clock()
        for peer, served in list(self._slots.items()):
            if peer in self._waiting or self._transport.has_bulk_queued(peer):
                self._slots[peer] = now  # A first request takes minutes at 20 kB/s.
            elif now - served > SLOT_IDLE_S:
                del self._slots[peer]
        chunk_bytes = max(1, min(CHUNK_BYTES, self._blobs.size(effect.digest)))
        num_slots = max(1, int(self._rate * CHUNK_S / chunk_bytes))
        if effect.peer not in self._slots and len(self._slots) >= num_slots:
            return False
        self._slots[effect.peer] = now
        return True

    def forget(self, peer: PeerId) -> None:
        """Drop the requests of `peer`, whose link is closing or gone."""
        self._waiting.pop(peer, None)
        self._gradients.pop(peer, None)
        self._slots.pop(peer, None)

    def _serve(self, peer: PeerId) -> None:
        if (queue := self._waiting.get(peer)) is None:
            return
        while queue:
            remainder = self._send(queue[0])
            if remainder is not None:
                queue[0] = remainder
                return
            queue.popleft()
        del self._waiting[peer]
        if self._rate:
            self._slots[peer] = self._clock()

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
