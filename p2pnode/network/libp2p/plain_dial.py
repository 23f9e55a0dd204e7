"""Connect to members without a node, to ask for a run's metadata before there is a model.

Nothing listens, no link is requested, and every connection is closed afterwards.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass

import trio

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.addresses import is_on_public_network
from p2pnode.network.admission import AdmissionCheck
from p2pnode.network.libp2p.host.host import FAULTS, connect, disconnect, make_host, running
from p2pnode.network.libp2p.host.tcp import SafeTCP
from p2pnode.network.libp2p.host.trio_thread import TrioThread
from p2pnode.network.libp2p.links.dial_errors import describe_dial_error
from p2pnode.network.libp2p.services.limited_circuits import PunchingDialer
from p2pnode.network.libp2p.services.public_dht import PublicDht
from p2pnode.network.libp2p.services.relay_client import RelayUnavailable, open_circuit
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure

PUBLIC_DIAL_S_MAX = 45.0  # For a lookup in the public network, and a hole punch.
STOP_S_MAX = 5.0  # For the trio thread to end.
LIMITS = TransportLimits()

# Sets its own deadlines. If it returns True, the dials to all other addresses are cancelled.
OnConnection = Callable[[SwarmConn], Awaitable[bool]]

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DialIdentity:
    """The identity to dial with.

    Attributes:
        seed: The seed of the key.
        admission: Provides the swarm's tag and the credentials.
        bootstrap: The entry points of the public network, if the user has opted in.
    """

    seed: bytes
    admission: AdmissionCheck
    bootstrap: tuple[str, ...] = ()


async def dial_all(
    identity: DialIdentity, addresses: Sequence[str], on_connection: OnConnection
) -> list[str]:
    """Dial multiaddrs with /p2p/ concurrently, and return the reasons of the dials that failed.

    Call this from asyncio. `on_connection` runs in a trio thread.
    """
    thread = TrioThread("libp2p-dial")
    await thread.start()
    try:
        return await thread.call(_dial_in_trio, identity, addresses, on_connection)
    finally:
        await thread.stop(STOP_S_MAX)


async def _dial_in_trio(
    identity: DialIdentity, addresses: Sequence[str], on_connection: OnConnection
) -> list[str]:
    dialer = _Dialer(identity)
    reasons: list[str] = []

    async def dial(address: str) -> None:
        seconds = PUBLIC_DIAL_S_MAX if is_on_public_network(address) else LIMITS.dial_s_max
        try:
            async with AsyncExitStack() as stack:
                with trio.fail_after(seconds):
                    connection = await dialer.connect(address, stack)
                stack.push_async_callback(disconnect, connection)
                if await on_connection(connection):
                    nursery.cancel_scope.cancel()
        except FAULTS as error:
            reasons.append(describe_dial_error(error, str(dialer.host.get_id())))
        except Exception:
            log.exception("a dial failed")
            reasons.append(LinkFailure.INTERNAL_ERROR)

    async with running(dialer.host, []), trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(dial, address)
    return reasons


class _Dialer:
    """Connects directly, through a relay, or by punching a hole."""

    def __init__(self, identity: DialIdentity) -> None:
        tcp = SafeTCP()
        self.host = make_host(identity.seed, tcp, LIMITS)
        self._identity = identity
        self._puncher = PunchingDialer(self.host, tcp, identity.admission.tag)

    async def connect(self, address: str, stack: AsyncExitStack) -> SwarmConn:
        """Return a connection. `stack` closes the one to a relay. Raises `FAULTS`."""
        location, _, peer_id = address.rpartition("/p2p/")
        peer = ID.from_base58(peer_id)
        if peer == self.host.get_id():
            raise ConnectionError(LinkFailure.SELF_DIAL)
        if is_on_public_network(address):
            return await self._puncher.dial(await self._look_up(peer), peer)
        if not location.endswith(CIRCUIT):
            return await connect(self.host, Multiaddr(location), peer)

        relay_location, _, relay_id = location.removesuffix(CIRCUIT).rpartition("/p2p/")
        relay = await connect(self.host, Multiaddr(relay_location), ID.from_base58(relay_id))
        stack.push_async_callback(disconnect, relay)
        circuit = await open_circuit(relay, peer, location)
        if circuit.is_limited:
            await circuit.close()
            return await self._puncher.dial([location], peer)
        return await self.host.swarm.upgrade_outbound_raw_conn(circuit, peer)

    async def _look_up(self, peer: ID) -> list[str]:
        """Return the relayed addresses that `peer` has announced in the public network."""
        if not self._identity.bootstrap:
            raise RelayUnavailable(LinkFailure.NEEDS_PUBLIC_NETWORK)
        dht = PublicDht(self._identity.bootstrap, self._identity.admission.tag)
        members = await dht.find_members(self.host)
        return [address for address in members.get(peer, []) if CIRCUIT in address]
