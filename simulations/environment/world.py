"""Virtual time: a clock, an event queue, seeded randomness and a trace.

Actions that are due at the same instant run in the order in which they were scheduled, so a run
depends only on its seed. All randomness comes from `World.randomness`, which derives a seed from
the run's seed and a name. A new consumer therefore doesn't affect the others, but changing a name
changes every trace.

The design follows turmoil, TigerBeetle's VOPR and iroh-gossip's `sim.rs`.
"""

import heapq
import random
import re
import struct
from collections.abc import Callable
from dataclasses import astuple
from functools import cache
from hashlib import sha256

from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.wire.messages import Chunk

Action = Callable[[], None]
_Scheduled = tuple[float, int, Action]  # Time, sequence number, action.

TIME_AND_NODE = struct.Struct(">dI")
CHUNK_HEAD_BYTES = 64  # Includes the digest and the index, which identify the rest.


@cache
def tag_of(name: str) -> str:
    """Return the name of an event class in the trace: `PeerUp` is `peer-up`."""
    return re.sub("(?<=.)(?=[A-Z])", "-", name).lower()


class World:
    """The clock, the queue of scheduled actions, and the trace.

    Attributes:
        now: Virtual seconds since the start.
        events: Number of events in the trace.
    """

    def __init__(self, seed: int) -> None:
        self.now = 0.0
        self.events = 0
        self._seed = seed
        self._queue: list[_Scheduled] = []  # A heap.
        self._order = 0
        self._trace = sha256()

    def randomness(self, *names: object) -> random.Random:
        """Return a generator that depends only on the run's seed and on `names`."""
        return random.Random(self.seed(*names))

    def seed(self, *names: object) -> int:
        """Return a seed of 62 bits for the consumer called `names`."""
        return int.from_bytes(self.secret(*names)[:8], "big") >> 2

    def secret(self, *names: object) -> bytes:
        """Return 32 bytes for the consumer called `names`, for example a private key."""
        return sha256("\x00".join(map(str, (self._seed, *names))).encode()).digest()

    def at(self, time: float, action: Action) -> None:
        """Schedule `action` for `time`, or for now if that is past."""
        self._order += 1
        heapq.heappush(self._queue, (max(time, self.now), self._order, action))

    def after(self, seconds: float, action: Action) -> None:
        """Schedule `action` for `seconds` from now."""
        self.at(self.now + seconds, action)

    def run(self, until: float) -> None:
        """Run all actions that are due up to `until`, and set the clock to it."""
        while self._queue and self._queue[0][0] <= until:
            self.now, _, action = heapq.heappop(self._queue)
            action()
        self.now = max(self.now, until)

    def record(self, node: int, event: Event) -> None:
        """Add an event to the trace, before a core handles it."""
        self.events += 1
        self._trace.update(TIME_AND_NODE.pack(self.now, node) + _trace_bytes(event))

    @property
    def trace_hash(self) -> str:
        """SHA-256 over time, node and content of every event so far."""
        return self._trace.hexdigest()


def _trace_bytes(event: Event) -> bytes:
    """Return the bytes of an event for the trace.

    Chunk data is left out for speed: the digest in the frame's head covers it.
    """
    if type(event) is not Frame:
        return repr((tag_of(type(event).__name__), *astuple(event))).encode()
    data = event.data
    hashed = (
        data[:CHUNK_HEAD_BYTES] if len(data) > CHUNK_HEAD_BYTES and data[1] == Chunk.TYPE else data
    )
    return b"Frame" + event.peer + struct.pack(">I", len(data)) + hashed
