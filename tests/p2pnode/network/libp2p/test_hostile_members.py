"""Non-members that stall in every phase of the handshake, or flood the node with connections.

They run in a separate process (`tests/support/hostile_client.py`); the node and an honest peer run
in this one. With HOSTILE_SCALE=10 there are 1,000 sockets in each phase.
"""

from dataclasses import replace

import pytest

from p2pnode._bundled.libp2p.network.connection.swarm_connection import SwarmConn
from p2pnode.network.libp2p.links.link import PeerLink
from p2pnode.protocols.api.events import DialFailed
from tests.support.attacked_node import (
    SCALE,
    engine,
    exchange,
    forgotten,
    settled,
    strangers,
    usage,
)
from tests.support.hostile_client import PHASES
from tests.support.transports import PATIENT, Libp2pWorld, growing_timeouts
from tests.support.waiting import until

SECONDS = 1.5 if SCALE == 1 else 30.0  # Long enough for all 1,000 sockets to be open at once.
# No stranger times out, so only the limits on connections can make room for an honest peer.
EVICTING = replace(PATIENT, pending_s_min=0.2)
ROOMY = replace(EVICTING, connections_max=650 * SCALE, pending_connections_max=600 * SCALE)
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
    honest = await world.node(2, PATIENT)
    for timeout_s in growing_timeouts(SECONDS):
        limits = replace(
            ROOMY,
            handshake_s_max=timeout_s,
            link_setup_s_max=timeout_s,
            negotiation_s_max=timeout_s,
            control_read_s_max=timeout_s,
        )
        node = await world.node(1, limits)
        before = await settled(node, await usage(node))
        await exchange(honest, node)
        limiter = engine(node).tcp.limiter
        async with strangers(",".join(phases), node, count, sources=1) as attack:
            for _ in range(3):
                await exchange(honest, node)
            still_stalled = len(limiter)
            assert await attack.left() == 0
        after = await settled(node, before)
        has_attacked = attack.held >= 0.9 * count * len(phases)
        was_served_meanwhile = still_stalled >= count / (2 if SCALE == 1 else 1.1)
        if has_attacked and was_served_meanwhile:
            break
        await node.transport.stop()
    if SCALE > 1:
        with capsys.disabled():
            print(f"\n{phases}: {attack}, {still_stalled} at once, {before} -> {after}")
    assert attack.held + attack.refused == count * len(phases)
    assert len(limiter) == 0
    assert (after.files, after.tasks) == (before.files, before.tasks)
    assert await forgotten(PeerLink, SwarmConn, but=4)


@pytest.mark.long
async def test_flood_from_one_address_evicts_only_itself(
    world: Libp2pWorld,
) -> None:
    limits = replace(EVICTING, loopback_capped=True)
    node = await world.node(1, limits)
    honest = await world.node(2, PATIENT)
    async with strangers("silent", node, 1000, sources=1):
        assert len(engine(node).tcp.limiter) <= limits.address_connections_max
        for _ in range(3):
            await exchange(honest, node)
    await until(lambda: len(engine(node).tcp.limiter) == 0)


@pytest.mark.long
async def test_distributed_flood_is_bounded_and_known_address_connects(
    world: Libp2pWorld,
) -> None:
    node = await world.node(1, EVICTING)
    honest = await world.node(2, PATIENT)
    await exchange(honest, node)
    async with strangers("silent", node, 1000, sources=1000):
        assert engine(node).tcp.limiter.pending_count <= EVICTING.pending_connections_max
        for _ in range(3):
            await exchange(honest, node)
    await until(lambda: len(engine(node).tcp.limiter) == 0)
    assert honest.all(DialFailed) == []
