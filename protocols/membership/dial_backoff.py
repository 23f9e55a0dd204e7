"""Limit concurrent dials, and back off from peers that fail or decline.

Each failure doubles the wait, with jitter, up to `redial_s_max`. No peer is given up permanently.
The table is bounded: it evicts the entry that expires first, which at worst causes one early dial.
"""

from dataclasses import dataclass

from p2pnode.protocols.api.effects import Dial
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.messages import Contact

_COUNT_MAX = 32  # Keeps the exponent of the backoff small.


@dataclass(slots=True, kw_only=True)
class _Wait:
    tries: int  # Failed or declined dials in a row.
    failures: int  # Unanswered dials in a row.
    until: float
    until_if_alone: float  # Applies while this node has no active peers.
    refused: bool = False  # The peer belongs to another swarm or schema.


class DialBackoff:
    """Tracks the dials in flight, and when each peer may be dialed again."""

    def __init__(self, limits: Limits, randomness: Randomness) -> None:
        self._limits = limits
        self._randomness = randomness
        self.in_flight: dict[PeerId, float] = {}  # Start times.
        self._waits: dict[PeerId, _Wait] = {}

    @property
    def free(self) -> int:
        """The number of additional dials that may start now."""
        return self._limits.dials_max - len(self.in_flight)

    def is_blocked(self, target: PeerId, now: float) -> bool:
        """Return True if a dial is in flight, or the peer has recently refused this swarm."""
        wait = self._waits.get(target)
        return target in self.in_flight or (wait is not None and wait.refused and now < wait.until)

    def failures(self, target: PeerId) -> int:
        """Return the number of unanswered dials in a row. Being declined is not a failure."""
        wait = self._waits.get(target)
        return wait.failures if wait else 0

    def ready(self, target: PeerId, now: float, *, alone: bool) -> bool:
        """Return True if `target` may be dialed now; sooner when this node is `alone`."""
        return self.free > 0 and self.next_at(target, alone=alone) <= now

    def next_at(self, target: PeerId, *, alone: bool) -> float:
        """Return the earliest time to dial `target`; infinite while a dial is in flight."""
        if target in self.in_flight:
            return float("inf")
        wait = self._waits.get(target)
        if wait is None:
            return 0.0
        return min(wait.until, wait.until_if_alone) if alone else wait.until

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
        """Back off after an unanswered dial."""
        self._back_off(target, self.failures(target) + 1, now)

    def declined(self, target: PeerId, now: float) -> None:
        """Back off after a dial that was answered, but for which one side had no room."""
        self._back_off(target, 0, now)

    def refused(self, target: PeerId, now: float) -> None:
        """Avoid a peer of another swarm or schema for `refused_s`."""
        until = now + self._limits.refused_s
        self._set_wait(
            target, _Wait(tries=1, failures=1, until=until, until_if_alone=until, refused=True)
        )

    def _back_off(self, target: PeerId, failures: int, now: float) -> None:
        known = self._waits.get(target)
        tries = known.tries if known else 0
        wait_s = min(self._limits.redial_s_max, self._limits.redial_s_min * 2**tries)
        jitter = self._randomness.uniform(0.5, 1.0)
        wait = _Wait(
            tries=min(tries + 1, _COUNT_MAX),
            failures=min(failures, _COUNT_MAX),
            until=now + wait_s * jitter,
            until_if_alone=now + self._limits.redial_alone_s_max * jitter,
        )
        self._set_wait(target, wait)

    def _set_wait(self, target: PeerId, wait: _Wait) -> None:
        self.in_flight.pop(target, None)
        self._waits[target] = wait
        if len(self._waits) > self._limits.contacts_known_max:
            del self._waits[min(self._waits, key=lambda peer: (self._waits[peer].until, peer))]
