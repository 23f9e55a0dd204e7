"""The context of one call to `Core.handle`, and the interface for randomness."""

from collections.abc import MutableSequence, Sequence
from typing import Any, Protocol

from p2pnode.protocols.api.effects import Effect, Report, ReportKind, Send
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Message


class Turn:
    """Collects the effects of one event. Components add to it, but never keep a reference.

    Attributes:
        now: Seconds on the driver's monotonic clock.
        effects: What the driver must do, in order.
        faults: Violations by peers other than the sender, which the core penalizes.
    """

    def __init__(self, now: float) -> None:
        self.now = now
        self.effects: list[Effect] = []
        self.faults: list[tuple[PeerId, RemoteError]] = []

    def add(self, effect: Effect) -> None:
        self.effects.append(effect)

    def send(self, peer: PeerId, message: Message) -> None:
        """Queue a control message for `peer`."""
        self.effects.append(Send(peer, encode(message)))

    def report(
        self,
        kind: ReportKind,
        peer: PeerId | None,
        text: str,
        *,
        authors: tuple[PeerId, ...] = (),
    ) -> None:
        """Add a `Report` for logs and metrics."""
        self.effects.append(Report(kind, peer, text, authors=authors))


class Randomness(Protocol):
    """The part of `random.Random` that the protocols use.

    The driver supplies the generator, so that simulations and tests are reproducible.
    """

    def random(self) -> float: ...

    def uniform(self, a: float, b: float) -> float: ...

    def getrandbits(self, k: int, /) -> int: ...

    def choice[T](self, seq: Sequence[T]) -> T: ...

    def sample[T](self, population: Sequence[T], k: int) -> list[T]: ...

    def shuffle(self, x: MutableSequence[Any]) -> None: ...
