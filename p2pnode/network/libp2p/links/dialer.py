"""Dials the addresses of a peer: several in parallel, and none too often.

Owns the order in time of one dial's attempts, and the backoff of an address after a failure. Must
never choose addresses by the peer expected there: made-up contacts name any peer, and the address
of a third party.

**Happy eyeballs.** Attempts run in parallel, each a little after the one before it, or at once when
all before it have failed. So an address that doesn't answer costs a quarter of a second and not its
whole timeout. A relayed address waits four times as long, since a direct connection is better.

**Backoff.** An address where no peer or another peer answered isn't dialed again for
`address_backoff_s`, whichever peer is expected there. When `address_ports_max` ports of one host
are in backoff, the whole host is. So a peer can't make us dial a third party more often than that.
The time is short, so that a peer that comes back is found soon. There is no backoff for an address
that answered as expected, for this machine, or for relayed addresses (a relay limits its clients
itself).

Source: RFC 8305 (happy eyeballs), §5.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import trio
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.peer.id import ID

from p2pnode.config.addresses import CIRCUIT
from p2pnode.network.addresses import LOOPBACK
from p2pnode.network.limits import TransportLimits
from p2pnode.network.reasons import LinkFailure

CircuitDialer = Callable[[str, ID], Awaitable[SwarmConn]]  # dials an address with /p2p-circuit


RELAY_STAGGERS = 4

TimedAddress = tuple[str, float]  # an address and its timeout (s)


class AddressBackoff:
    """Remembers addresses that failed a moment ago."""

    def __init__(
        self, limits: TransportLimits, clock: Callable[[], float] = trio.current_time
    ) -> None:
        self._limits = limits
        self._clock = clock
        self._until: dict[str, float] = {}

    def ready(self, timeouts: Sequence[TimedAddress]) -> list[TimedAddress]:
        """Leave out the addresses that are in backoff."""
        self._forget()
        ports = Counter(map(_host_of, self._until))
        full = self._limits.address_ports_max
        return [
            (where, s)
            for where, s in timeouts
            if where not in self._until and ports[_host_of(where)] < full
        ]

    def failed(self, address: str) -> None:
        """Start the backoff of an address where no peer or another peer answered."""
        if CIRCUIT in address or address.startswith(LOOPBACK):
            return
        self._forget()
        self._until[address] = self._clock() + self._limits.address_backoff_s

    def reached(self, address: str) -> None:
        """End the backoff of an address where the expected peer answered."""
        self._until.pop(address, None)

    def _forget(self) -> None:
        now = self._clock()
        self._until = {address: until for address, until in self._until.items() if until > now}


def _host_of(address: str) -> str:
    """Return the host in /ip4/<host>/tcp/…; any text is allowed."""
    return "/".join(address.split("/")[:3])


async def happy_eyeballs(
    attempt: Callable[[str, float], Awaitable[str]],
    timeouts: Sequence[TimedAddress],
    stagger_s: float,
) -> str:
    """Run attempts in parallel until one returns ''.

    If none does, return the reason of the last address.
    """
    reasons: list[str] = [LinkFailure.TIMEOUT] * len(timeouts)
    running = 0
    idle = trio.Event()
    async with trio.open_nursery() as nursery:

        async def run(number: int, share: TimedAddress) -> None:
            nonlocal running
            reasons[number] = await attempt(*share)
            running -= 1
            if not reasons[number]:
                nursery.cancel_scope.cancel()
            elif not running:
                idle.set()

        for number, share in enumerate(timeouts):
            if running:
                with trio.move_on_after(stagger_s * (RELAY_STAGGERS if CIRCUIT in share[0] else 1)):
                    await idle.wait()
            idle = trio.Event()
            running += 1
            nursery.start_soon(run, number, share)
    return "" if "" in reasons else reasons[-1]
