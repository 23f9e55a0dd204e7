"""Dial a peer's addresses in parallel, with a backoff for addresses that fail.

**Happy eyeballs** (RFC 8305 §5). Each attempt starts shortly after the previous one, or immediately
if all previous ones have failed. So an unresponsive address costs a quarter of a second instead of
its whole timeout. A relayed address waits four times as long, because a direct connection is
better.

**Backoff.** An address where no peer or the wrong peer responded is not dialed again for
`ADDRESS_BACKOFF_S`. If `ADDRESS_PORTS_MAX` ports of a host are in backoff, the whole host is.
Backoff ignores the expected peer id, because a forged contact can pair any id with a third party's
address. So no peer can make this node flood a third party. Loopback and relayed addresses have no
backoff; a relay limits its clients itself.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import trio

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode.network.addresses import LOOPBACK
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure

CircuitDialer = Callable[[str, ID], Awaitable[SwarmConn]]  # Dials an address with /p2p-circuit.


RELAY_STAGGER_FACTOR = 4
# Delay before a failed address is dialed again, whichever peer is expected there.
ADDRESS_BACKOFF_S = 1.0
# If this many ports of one IP address are in backoff, all of its ports are.
ADDRESS_PORTS_MAX = 8

TimedAddress = tuple[str, float]  # An address and its timeout in seconds.


class AddressBackoff:
    """Remembers addresses that failed recently."""

    def __init__(self, clock: Callable[[], float] = trio.current_time) -> None:
        self._clock = clock
        self._until: dict[str, float] = {}

    def ready(self, timeouts: Sequence[TimedAddress]) -> list[TimedAddress]:
        """Return the addresses that are not in backoff."""
        self._drop_expired()
        failed_ports = Counter(map(_host_prefix, self._until))
        return [
            (address, timeout_s)
            for address, timeout_s in timeouts
            if address not in self._until
            and failed_ports[_host_prefix(address)] < ADDRESS_PORTS_MAX
        ]

    def failed(self, address: str) -> None:
        """Start the backoff of an address where no peer or the wrong peer responded."""
        if CIRCUIT in address or address.startswith(LOOPBACK):
            return
        self._drop_expired()
        self._until[address] = self._clock() + ADDRESS_BACKOFF_S

    def reached(self, address: str) -> None:
        """End the backoff of an address where the expected peer responded."""
        self._until.pop(address, None)

    def _drop_expired(self) -> None:
        now = self._clock()
        self._until = {address: until for address, until in self._until.items() if until > now}


def _host_prefix(address: str) -> str:
    """Return "/ip4/<host>" for "/ip4/<host>/tcp/<port>". Accepts any text."""
    return "/".join(address.split("/")[:3])


async def happy_eyeballs(
    attempt: Callable[[str, float], Awaitable[str]],
    timeouts: Sequence[TimedAddress],
    stagger_s: float,
) -> str:
    """Run staggered attempts in parallel until one succeeds.

    Args:
        attempt: Dials an address within a timeout. Returns why it failed, or an empty string.
        timeouts: The addresses and their timeouts, in order of preference.
        stagger_s: The delay between the starts of two attempts.

    Returns:
        An empty string on success, and otherwise the last address's reason.
    """
    reasons: list[str] = [LinkFailure.TIMEOUT] * len(timeouts)
    num_running = 0
    idle = trio.Event()
    async with trio.open_nursery() as nursery:

        async def run(index: int, address: str, timeout_s: float) -> None:
            nonlocal num_running
            reasons[index] = await attempt(address, timeout_s)
            num_running -= 1
            if not reasons[index]:
                nursery.cancel_scope.cancel()
            elif not num_running:
                idle.set()

        for index, (address, timeout_s) in enumerate(timeouts):
            if num_running:
                factor = RELAY_STAGGER_FACTOR if CIRCUIT in address else 1
                with trio.move_on_after(stagger_s * factor):
                    await idle.wait()
            idle = trio.Event()
            num_running += 1
            nursery.start_soon(run, index, address, timeout_s)
    return "" if "" in reasons else reasons[-1]
