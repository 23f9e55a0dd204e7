"""Meet members through the public libp2p network. This runs only with `public_network = true`.

The node looks up its swarm's key in the public DHT, reserves slots at the closest servers that are
also relays, and announces these relayed addresses under the key. Choosing by distance gives a node
the same relays after a restart, so few outdated addresses accumulate.

The relays appear only in the DHT. Invitations and members get the address `/p2p-circuit`, which
means "look this peer up". So they stay valid when the relays change, and a node that has not opted
in never contacts a public server.
"""

import math
from collections.abc import Sequence

import trio

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode.config.addresses import PUBLIC_NETWORK
from p2pnode.network.libp2p.host.rsa_handshake import is_hashed
from p2pnode.network.libp2p.links.engine import Engine
from p2pnode.network.libp2p.services.autonat import RESERVATIONS_MAX, AutoNat
from p2pnode.network.libp2p.services.limited_circuits import LimitedCircuits
from p2pnode.network.libp2p.services.public_dht import PublicDht, Server
from p2pnode.network.libp2p.services.relay_client import RelayUnavailable
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.network import PublicNetworkStatus

# Minimum interval between lookups. go-libp2p accepts a connection from one IP address every 5 s.
LOOKUP_PAUSE_S = 10.0
# A failed dial starts another lookup only if the last is older, since the peer may just be offline.
OUTDATED_S = 60.0
ANNOUNCE_S = 1800.0  # Records last two days, but the closest servers come and go.
RELAY_RETRY_S = 120.0  # Before a server that failed as a relay is tried again.
CHECK_S = 0.5  # Interval between checks for changed addresses and for new relay candidates.


class PublicNetwork:
    """Keeps this node findable in the public network, and dials members there.

    Args:
        engine: The engine whose host is used.
        nat: Maintains the reservations.
        circuits: Punches the holes.
        bootstrap: Multiaddrs of the DHT servers to start from.
        tag: The swarm's tag.
    """

    def __init__(
        self,
        engine: Engine,
        nat: AutoNat,
        circuits: LimitedCircuits,
        *,
        bootstrap: Sequence[str],
        tag: str,
    ) -> None:
        self._engine = engine
        self._nat = nat
        self._circuits = circuits
        self._dht = PublicDht(bootstrap, tag)
        self._members: dict[ID, list[str]] = {}
        self._error: str | None = None
        self._lookup_wanted = trio.Event()
        self._lookup_done = trio.Event()
        self._looked_up_at = -math.inf
        self._announced: list[str] = []
        self._announced_at = -math.inf
        self._relay_retry_at: dict[ID, float] = {}

    def status(self) -> PublicNetworkStatus:
        return PublicNetworkStatus(
            servers=len(self._dht.servers), announced=tuple(self._announced), error=self._error
        )

    async def run(self) -> None:
        """Look up members, hold reservations and announce them, until cancelled."""
        self._relay_retry_at.clear()
        async with trio.open_nursery() as nursery:
            for _ in range(RESERVATIONS_MAX):
                nursery.start_soon(self._hold_relay)
            while True:  # One task, so that no lookup closes a connection that announces.
                is_due = self._lookup_wanted.is_set() and self._lookup_age_s() > LOOKUP_PAUSE_S
                if is_due or self._lookup_age_s() > ANNOUNCE_S:
                    await self._look_up()
                await self._announce()
                await trio.sleep(CHECK_S)

    async def find_members(self) -> tuple[str, ...]:
        """Return the members' addresses from the next lookup. Raises `OSError` if it fails."""
        await self._next_lookup()
        if self._error is not None:
            raise OSError(self._error)
        return tuple(
            f"{address}/p2p/{peer}"
            for peer, addresses in self._members.items()
            for address in dict.fromkeys(
                PUBLIC_NETWORK if CIRCUIT in address else address for address in addresses
            )
        )

    async def dial(self, peer: ID) -> SwarmConn:
        """Return a direct connection to `peer`, by way of its current relays. Raises `FAULTS`."""
        if self._lookup_age_s() <= OUTDATED_S:
            return await self._dial_known(peer)
        try:
            return await self._dial_known(peer)
        except RelayUnavailable:
            await self._next_lookup()
            return await self._dial_known(peer)

    async def _dial_known(self, peer: ID) -> SwarmConn:
        if self._error is not None and peer not in self._members:
            raise RelayUnavailable(self._error)
        relayed = [address for address in self._members.get(peer, ()) if CIRCUIT in address]
        return await self._circuits.dial(relayed, peer)

    # Lookups and announcements

    def _lookup_age_s(self) -> float:
        return trio.current_time() - self._looked_up_at

    async def _next_lookup(self) -> None:
        self._lookup_wanted.set()
        await self._lookup_done.wait()

    async def _look_up(self) -> None:
        try:
            self._members = await self._dht.find_members(self._engine.host)
            self._members.pop(self._engine.host.get_id(), None)
            self._error = None
        except OSError as error:
            self._error = str(error)
        self._looked_up_at = trio.current_time()
        self._lookup_done.set()
        self._lookup_wanted = trio.Event()
        self._lookup_done = trio.Event()

    async def _announce(self) -> None:
        addresses = self._nat.global_addresses()
        age_s = trio.current_time() - self._announced_at
        if not addresses:
            self._announced = []
        elif age_s > ANNOUNCE_S or (addresses != self._announced and self._dht.servers):
            if await self._dht.announce(self._engine.host, addresses):
                self._announced = addresses
                self._announced_at = trio.current_time()
            else:
                await self._look_up()  # The servers are gone.
                await trio.sleep(LOOKUP_PAUSE_S)

    # Relays

    async def _hold_relay(self) -> None:
        """Use one relay at a time, and replace it when it fails."""
        while True:
            if (server := self._next_relay()) is not None:
                self._relay_retry_at[server.peer] = math.inf
                await self._nat.use_public_relay(server.address)
                self._relay_retry_at[server.peer] = trio.current_time() + RELAY_RETRY_S
            else:
                await trio.sleep(CHECK_S)

    def _next_relay(self) -> Server | None:
        now = trio.current_time()
        self._relay_retry_at = {peer: at for peer, at in self._relay_retry_at.items() if at > now}
        candidates = (
            server
            for server in self._dht.servers
            # Bootstrap peers with RSA keys are not meant as relays.
            if server.peer not in self._relay_retry_at and not is_hashed(server.peer)
        )
        return next(candidates, None)
