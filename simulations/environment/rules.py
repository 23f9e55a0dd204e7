"""Rules that drop, delay, duplicate or reorder packets in the simulated network."""

from collections.abc import Callable, Container
from dataclasses import dataclass
from enum import Enum
from random import Random


class PacketKind(Enum):
    FRAME = "frame"
    DIAL = "dial"  # Opens a link.
    CLOSE = "close"  # Closes a link.


@dataclass(frozen=True, slots=True)
class Packet:
    """A frame or a link operation between two nodes, as a rule sees it."""

    kind: PacketKind
    source: int
    target: int
    now: float


@dataclass(frozen=True, slots=True)
class PacketFate:
    """What happens to a packet.

    Attributes:
        dropped: The packet never arrives.
        delay_s: Additional latency.
        overtaken: Whether later packets may overtake this one, instead of waiting behind it.
        duplicate_after_s: Time after which the packet arrives again, or None if it doesn't.
    """

    dropped: bool = False
    delay_s: float = 0.0
    overtaken: bool = False
    duplicate_after_s: float | None = None


PASS = PacketFate()
DROP = PacketFate(dropped=True)
PacketRule = Callable[[Packet], PacketFate]


class PacketRules:
    """The active rules, oldest first."""

    def __init__(self) -> None:
        self.active: list[PacketRule] = []

    def add(self, rule: PacketRule) -> Callable[[], None]:
        """Activate `rule`, and return a function that deactivates it."""
        self.active.append(rule)
        return lambda: self.active.remove(rule)

    def apply(self, packet: Packet) -> PacketFate:
        """Combine the verdicts of all rules. Rules after the first drop are not consulted."""
        combined = PASS
        for rule in self.active:
            verdict = rule(packet)
            if verdict.dropped:
                return DROP
            duplicate_after_s = verdict.duplicate_after_s
            if duplicate_after_s is None:
                duplicate_after_s = combined.duplicate_after_s
            combined = PacketFate(
                delay_s=combined.delay_s + verdict.delay_s,
                overtaken=combined.overtaken or verdict.overtaken,
                duplicate_after_s=duplicate_after_s,
            )
        return combined


def loss(share: float, randomness: Random) -> PacketRule:
    """Drop each frame with probability `share`.

    Links still open and close, since TCP would repeat those packets.
    """
    return lambda packet: (
        DROP if packet.kind is PacketKind.FRAME and randomness.random() < share else PASS
    )


def partition(half: Container[int]) -> PacketRule:
    """Silently drop all packets between the nodes in `half` and the others."""
    return lambda packet: DROP if (packet.source in half) != (packet.target in half) else PASS
