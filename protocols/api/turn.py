"""One call of `Core.handle`: the current time, and the effects so far.

The parts of a core (membership, transfers, gossip) are passed a turn and add to it; none of them
keeps it.

A core never owns a generator: the driver passes one (`random.Random(seed)` has the shape of
`Randomness`), so that a simulation, a test and a replay draw the same numbers.
"""

from __future__ import annotations

from collections.abc import MutableSequence, Sequence
from typing import Any, Protocol, TypeVar

from p2pnode.protocols.api.effects import Effect, Report, ReportKind, Send
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Message


class Turn:
    """Current time (seconds of the driver's monotonic clock) and a growing list of effects."""

    def __init__(self, now: float) -> None:
        self.now = now
        self.effects: list[Effect] = []
        # Of others than the sender: the core counts them.
        self.faults: list[tuple[PeerId, RemoteError]] = []

    def add(self, effect: Effect) -> None:
        """Ask the driver for an effect."""
        self.effects.append(effect)

    def send(self, peer: PeerId, message: Message) -> None:
        """Queue a control message for `peer`."""
        self.effects.append(Send(peer, encode(message)))

    def report(
        self,
        kind: ReportKind,
        peer: PeerId | None,
        text: str,
        penalty: float = 0.0,
        authors: tuple[PeerId, ...] = (),
    ) -> None:
        """Report to people and metrics."""
        self.effects.append(Report(kind, peer, text, penalty, authors))


T = TypeVar("T")


class Randomness(Protocol):
    """Methods of `random.Random` that the protocols use."""

    def random(self) -> float: ...

    def uniform(self, a: float, b: float) -> float: ...

    def getrandbits(self, k: int, /) -> int: ...

    def choice(self, seq: Sequence[T]) -> T: ...

    def sample(self, population: Sequence[T], k: int) -> list[T]: ...

    def shuffle(self, x: MutableSequence[Any]) -> None: ...
