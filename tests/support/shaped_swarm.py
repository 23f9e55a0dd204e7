"""A `LearningSwarm` whose members have slow or flaky access links."""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.protocols.wire.messages import Chunk
from tests.support.core import identity, ledger_mode
from tests.support.learning_swarm import LATENCY_S, LearningSwarm

QUANTUM_S = 0.02  # How long one stream may use a link before the next has its turn.
NO_MEMBER = -1
CHUNK_PREFIX = encode(Chunk(Tree.of(b"").digest, 0, b"", b""))[:2]  # The version and the type.

Action = Callable[[], None]


@dataclass(slots=True)
class _Frame:
    bytes_left: int
    deliver: Action


class _Pipe:
    """One direction of an access link. Its streams take turns, as in Yamux and TCP."""

    def __init__(self, swarm: ShapedSwarm, bytes_per_s: float) -> None:
        self._swarm = swarm
        self.bytes_per_s = bytes_per_s
        self._streams: dict[tuple[int, bool], deque[_Frame]] = {}
        self._is_busy = False

    def put(self, link: int, frame: _Frame, *, is_bulk: bool) -> None:
        self._streams.setdefault((link, is_bulk), deque()).append(frame)
        if not self._is_busy:
            self._serve_next()

    def _serve_next(self) -> None:
        alive = set(self._swarm._links.values())
        self._streams = {key: queue for key, queue in self._streams.items() if key[0] in alive}
        self._is_busy = bool(self._streams)
        if not self._is_busy:
            return
        stream = next(iter(self._streams))
        queue = self._streams.pop(stream)
        quantum = max(1, int(QUANTUM_S * self.bytes_per_s))
        sent = 0
        while queue and sent < quantum:
            piece = min(queue[0].bytes_left, quantum - sent)
            sent += piece
            queue[0].bytes_left -= piece
            if not queue[0].bytes_left:
                self._swarm.later(sent / self.bytes_per_s, queue.popleft().deliver)
        if queue:
            self._streams[stream] = queue
        self._swarm.later(sent / self.bytes_per_s, self._serve_next)


class ShapedSwarm(LearningSwarm):
    """Takes the arguments of `LearningSwarm`.

    Attributes:
        received: The bytes that each member has received.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.received = Counter[int]()
        self._uplinks: dict[int, _Pipe] = {}
        self._downlinks: dict[int, _Pipe] = {}
        self._stalled: dict[int, list[Action]] = {}

    def throttle(self, number: int, bytes_per_s: float) -> None:
        self._uplinks[number] = _Pipe(self, bytes_per_s)
        self._downlinks[number] = _Pipe(self, bytes_per_s)

    def interrupt(self, number: int, seconds: float, *, is_silent: bool) -> None:
        """Hold a member's packets, as Wi-Fi does, or else close its connections, as a VPN does.

        Nobody is told when the outage ends.
        """

        def restore() -> None:
            for deliver in self._stalled.pop(number):
                deliver()

        self._stalled[number] = []
        self.later(seconds, restore)
        if not is_silent:
            for pair in [pair for pair in self._links if number in pair]:
                self._disconnect(pair)

    def later(self, seconds: float, action: Action) -> None:
        item = (self.now + seconds, next(self._serial), NO_MEMBER, 0, action, 0)
        heapq.heappush(self._queue, item)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self._step()
        self.now = end

    def entries(self, author: int, *, at: int) -> int:
        """Return how many of one member's entries are in the ledger of another."""
        ledger = ledger_mode(self[at].core).ledger
        return sum(ledger.author_counts(identity(author).peer).values())

    def _step(self) -> None:
        if self._queue[0][2] == NO_MEMBER:
            self.now, _, _, _, action, _ = heapq.heappop(self._queue)
            action()
        else:
            super()._step()

    def _can_reach(self, first: int, second: int) -> bool:
        return super()._can_reach(first, second) and not {first, second} & self._stalled.keys()

    def _send(self, sender: int, peer: PeerId, data: bytes) -> None:
        receiver = self._numbers[peer]
        link = self._links.get(frozenset((sender, receiver)))
        if not link:
            return

        def deliver() -> None:
            if stalled := {sender, receiver} & self._stalled.keys():
                self._stalled[min(stalled)].append(deliver)
                return
            self.received[receiver] += len(data)
            self.post(receiver, ev.Frame(identity(sender).peer, data), LATENCY_S, link)

        pipes = filter(None, (self._downlinks.get(receiver), self._uplinks.get(sender)))
        if slower := min(pipes, key=lambda pipe: pipe.bytes_per_s, default=None):
            slower.put(link, _Frame(len(data), deliver), is_bulk=data.startswith(CHUNK_PREFIX))
        else:
            deliver()
