"""Dials without a node."""

import errno
import os
from collections.abc import AsyncIterator

import pytest

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode.config.addresses import PUBLIC_NETWORK
from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.plain_dial import DialIdentity, dial_all
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure
from tests.support.processes import SOMEBODY
from tests.support.relays import Relays

pytestmark = pytest.mark.realtime


@pytest.fixture
async def world() -> AsyncIterator[Relays]:
    relays = Relays()
    yield relays
    await relays.close()


async def dial(*addresses: str) -> tuple[list[str], list[str]]:
    """Return the ids of the peers that were reached, and the reasons of the other dials."""
    reached = []

    async def record(connection: SwarmConn) -> bool:
        reached.append(str(connection.muxed_conn.peer_id))
        return False

    reasons = await dial_all(DialIdentity(os.urandom(32), OpenAdmission()), addresses, record)
    return reached, reasons


async def test_reaches_a_peer_through_its_relay(world: Relays) -> None:
    hidden = await world.hidden(1, await world.relay())
    address = next(address for address in hidden.transport.addresses if CIRCUIT in address)
    assert await dial(address) == ([peer_text(hidden.peer)], [])


async def test_returns_the_reason_of_each_failed_dial(world: Relays) -> None:
    member = await world.add(1)
    address = member.transport.addresses[0]
    locations = (address.partition("/p2p/")[0], "/ip4/127.0.0.1/tcp/1", PUBLIC_NETWORK)
    reached, reasons = await dial(address, *(f"{each}/p2p/{SOMEBODY}" for each in locations))
    assert reached == [peer_text(member.peer)]
    assert set(reasons) == {
        LinkFailure.OTHER_PEER,
        os.strerror(errno.ECONNREFUSED),
        LinkFailure.NEEDS_PUBLIC_NETWORK,
    }


async def test_survives_malformed_addresses() -> None:
    addresses = ("nonsense", f"/ip4/127.0.0.1/udp/1/p2p/{SOMEBODY}", f"/x/p2p/{SOMEBODY}")
    reached, reasons = await dial(*addresses)
    assert (reached, len(reasons)) == ([], len(addresses))
    assert LinkFailure.INTERNAL_ERROR not in reasons
