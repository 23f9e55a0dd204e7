"""Non-members that stall in every phase of the handshake, or flood the node with connections.

They run in a separate process (`tests/support/hostile_client.py`); the node and an honest peer run
in this one. Deadlines are shortened. With HOSTILE_SCALE=10 there are 1,000 sockets in each phase.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from libp2p.network.connection.swarm_connection import SwarmConn

from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import DialFailed
from tests.support.attacked_node import (
    SCALE,
    engine,
    exchange,
    forgotten,
    most,
    settled,
    strangers,
    usage,
)
from tests.support.hostile_client import PHASES
from tests.support.transports import Libp2pWorld

SECONDS = 1.5 if SCALE == 1 else 30.0  # Long enough for all 1,000 sockets to be open at once.
# Per exchange. With few strangers this only checks that it completes, even on a busy machine.
SERVED_S = 60.0 if SCALE == 1 else 5.0
SHORT = TransportLimits(
    handshake_s_max=SECONDS,
    link_setup_s_max=SECONDS,
    negotiation_s_max=SECONDS,
    control_read_s_max=SECONDS,
    pending_s_min=0.2,
)
ROOMY = replace(SHORT, connections_max=650 * SCALE, pending_connections_max=600 * SCALE)
UNSHAKEN = ("silent", "half a line", "half a Noise message")  # cheap: no cryptography yet
SHAKEN = tuple(phase for phase in PHASES if phase not in UNSHAKEN)
ONCE = ((UNSHAKEN, 100), pytest.param(SHAKEN, 20, marks=pytest.mark.long))  # all of them together
EACH = tuple(((phase,), 100 * SCALE) for phase in PHASES)


@pytest.mark.long
@pytest.mark.parametrize(
    ("phases", "count"), ONCE if SCALE == 1 else EACH, ids=lambda value: str(value).replace("'", "")
)
async def test_stalled_handshakes_time_out_while_honest_peers_are_served(
    world: Libp2pWorld, phases: tuple[str, ...], count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    node = await world.node(1, ROOMY)
    honest = await world.node(2)
    before = await settled(node, await usage(node))
    await exchange(honest, node)
    limiter = engine(node).tcp.limiter
    async with (
        most(lambda: len(limiter)) as at_once,
        strangers(",".join(phases), node, count, sources=1) as attack,
    ):
        took = [await exchange(honest, node) for _ in range(3)]
        left = await attack.left()
    after = await settled(node, before)
    if SCALE > 1:
        with capsys.disabled():
            print(
                "\n"
                f"{phases}: {attack}, {at_once[0]} at once, exchanges {took}, left {left}, "
                f"{before} -> {after}"
            )
    assert attack.held + attack.refused == count * len(phases)
    assert attack.held >= 0.9 * count * len(phases), "the attack itself failed"
    assert at_once[0] >= count / (2 if SCALE == 1 else 1.1), "they were not there at once"
    assert left == 0
    assert max(took) < SERVED_S
    assert len(engine(node).tcp.limiter) == 0
    assert (after.files, after.tasks) == (before.files, before.tasks)
    assert await forgotten(PeerLink, SwarmConn, but=4)


@pytest.mark.long
async def test_flood_from_one_address_evicts_only_itself(
    world: Libp2pWorld,
) -> None:
    limits = replace(SHORT, loopback_capped=True)
    node = await world.node(1, limits)
    honest = await world.node(2)
    async with strangers("silent", node, 1000, sources=1) as attack:
        assert len(engine(node).tcp.limiter) <= limits.address_connections_max
        took = [await exchange(honest, node) for _ in range(3)]
        assert await attack.left() == 0
    assert max(took) < SERVED_S


@pytest.mark.long
async def test_distributed_flood_is_bounded_and_known_address_connects(
    world: Libp2pWorld,
) -> None:
    node = await world.node(1, SHORT)
    # Its dial queues behind the flood, which a busy machine accepts slowly.
    patient = TransportLimits(dial_s_max=3600.0, dial_address_s_max=3600.0, handshake_s_max=3600.0)
    honest = await world.node(2, patient)
    await exchange(honest, node)
    async with strangers("silent", node, 1000, sources=1000) as attack:
        assert engine(node).tcp.limiter.pending_count <= SHORT.pending_connections_max
        took = [await exchange(honest, node) for _ in range(3)]
        assert await attack.left() == 0
    assert max(took) < SERVED_S
    assert honest.all(DialFailed) == []
