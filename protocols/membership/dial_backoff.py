"""Limit concurrent dials, and back off from peers that fail or decline.

Each failure doubles the wait, with jitter, up to `redial_s_max`. No peer is given up permanently.
The table is bounded: it evicts the entry that expires first, which at worst causes one early dial.
"""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.protocols.api.effects import Dial
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Contact


@dataclass(slots=True)
class _Wait:
    tries: int  # failed or declined dials in a row
    failures: int  # of these, failures since its last answer
    until: float
    alone: float  # the same, for a node without active peers
    refused: bool = False  # it belongs to another swarm or schema


class DialBackoff:
    """Dials in flight, within their limit, and the waiting time of each peer."""

    def __init__(self, limits: Limits, randomness: Randomness) -> None:
        self._limits = limits
        self._randomness = randomness
        self.in_flight: dict[PeerId, float] = {}  # with their start (seconds)
        self._waits: dict[PeerId, _Wait] = {}

    @property
    def free(self) -> int:
        """Return how many more dials may be started at once."""
        return self._limits.dials_max - len(self.in_flight)

    def hopeless(self, target: PeerId, now: float) -> bool:
        """Return True if a dial to `target` is pointless even without backoff: one is in flight, or
        it refused lately.
        """
        wait = self._waits.get(target)
        return target in self.in_flight or (wait is not None and wait.refused and now < wait.until)

    def failures(self, target: PeerId) -> int:
        """Return how many dials in a row `target` left unanswered.

        An answer that there is no room is no failure.
        """
        wait = self._waits.get(target)
        return wait.failures if wait else 0

    def ready(self, target: PeerId, now: float, *, alone: bool) -> bool:
        """Return True if `target` may be dialed now; sooner when this node is `alone`."""
        return self.free > 0 and self.next_at(target, alone=alone) <= now

    def next_at(self, target: PeerId, *, alone: bool) -> float:
        """Return when `target` may be dialed at the earliest (0: at once); infinite while a dial is
        in flight.
        """
        if target in self.in_flight:
            return float("inf")
        wait = self._waits.get(target)
        if wait is None:
            return 0.0
        return min(wait.until, wait.alone) if alone else wait.until

    def dial(self, contact: Contact, turn: Turn) -> None:
        """Ask the driver for a link to `contact`; call only when `ready`."""
        self.in_flight[contact.peer] = turn.now
        turn.add(Dial(contact.peer, contact.addresses))

    def answered(self, target: PeerId) -> None:
        """Record a link to `target`, dialed by either side. The backoff stays until `succeeded`."""
        self.in_flight.pop(target, None)

    def succeeded(self, target: PeerId) -> None:
        """Forget the failures of `target`."""
        self._waits.pop(target, None)

    def failed(self, target: PeerId, now: float) -> None:
        """Record an unanswered dial: wait longer each time."""
        self._back_off(target, self.failures(target) + 1, now)

    def declined(self, target: PeerId, now: float) -> None:
        """Record that `target` answered, but one side has no room: wait longer each time."""
        self._back_off(target, 0, now)

    def refused(self, target: PeerId, now: float) -> None:
        """Record that `target` belongs to another swarm or schema: don't dial it for long."""
        until = now + self._limits.refused_s
        self._wait(target, _Wait(1, 1, until, until, refused=True))

    def _back_off(self, target: PeerId, failures: int, now: float) -> None:
        known = self._waits.get(target)
        tries = known.tries if known else 0
        wait_s = min(self._limits.redial_s_max, self._limits.redial_s_min * 2**tries)
        jitter = self._randomness.uniform(0.5, 1.0)
        alone = now + self._limits.redial_alone_s_max * jitter
        self._wait(
            target, _Wait(min(tries + 1, 32), min(failures, 32), now + wait_s * jitter, alone)
        )

    def _wait(self, target: PeerId, wait: _Wait) -> None:
        self.in_flight.pop(target, None)
        self._waits[target] = wait
        if len(self._waits) > self._limits.contacts_known_max:
            del self._waits[min(self._waits, key=lambda peer: (self._waits[peer].until, peer))]
