"""Circuits over loopback: their limits, relays that fail, and untrusted requests."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest
import trio

from p2pnode._bundled.libp2p.io.exceptions import IOException
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import (
    HopMessage,
    PeerId,
    Reservation,
    Status,
    StopMessage,
)
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.config.rates import Rates
from p2pnode.network.libp2p.host.host import (
    connect,
    open_stream,
    read_message,
    request_response,
    write_message,
)
from p2pnode.network.libp2p.services import autonat, hole_punching
from p2pnode.network.libp2p.services.hole_punching import DCUTR
from p2pnode.network.libp2p.services.relay_client import REFUSALS
from p2pnode.network.libp2p.services.relay_server import (
    AUTONAT,
    HOP,
    STOP,
    RelayLimits,
    RelayServer,
)
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.messages import CIRCUIT
from p2pnode.status.link_failures import LinkFailure
from tests.support.relays import NOWHERE, Relays, ask, circuits, inner, link
from tests.support.transports import seed
from tests.support.waiting import COME_S, NEVER_S, until

pytestmark = pytest.mark.realtime

CHUNK = bytes(256 * 1024)


@pytest.fixture
async def world(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Relays]:
    async def blocked(*_: object, **__: object) -> None:
        raise ConnectionRefusedError

    # A hole punch occasionally succeeds on loopback, which closes the circuit.
    monkeypatch.setattr(hole_punching, "dial_from", blocked)
    monkeypatch.setattr("p2pnode.network.libp2p.transport.FIRST_RELAY_S_MAX", COME_S)
    monkeypatch.setattr(autonat, "RETRY_S_MIN", 0.1)
    monkeypatch.setattr(autonat, "RETRY_S_MAX", 0.5)
    made = Relays()
    yield made
    await made.close()


# --- circuits -------------------------------------------------------------------------------------


async def test_unreachable_nodes_link_through_relay(world: Relays) -> None:
    relay = await world.relay()
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    assert circuits(bob) == (
        f"{relay.transport.addresses[0]}/p2p-circuit/p2p/{peer_text(bob.peer)}",
    )
    alice.transport.dial(None, circuits(bob))
    assert (await alice.next(PeerUp)) == PeerUp(bob.peer, circuits(bob)[0], True)
    came = await bob.next(PeerUp)
    assert (came.peer, CIRCUIT in came.address, came.address.endswith(peer_text(alice.peer))) == (
        alice.peer,
        True,
        True,
    )
    for here, there in ((alice, bob), (bob, alice)):
        assert here.transport.send(there.peer, b"news")
        for _ in range(4):
            assert here.transport.send(there.peer, CHUNK, bulk=True)
        await there.next(Frame, 5)

    def serves() -> Any:
        return relay.transport.nat_status().serves

    assert (serves().reservations, serves().circuits) == (2, 1)
    await until(lambda: serves().bytes_relayed > 8 * len(CHUNK), "the count of what has arrived")
    assert alice.transport.nat_status().reachability == "private"
    alice.transport.hangup(bob.peer, "enough")
    await bob.next(PeerDown)
    await until(lambda: len(inner(relay)._relay.circuits) == 0, "the circuit's end")


async def test_direct_addresses_come_first_with_relay_as_fallback(
    world: Relays,
) -> None:
    relay = await world.relay()
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    real = inner(bob).local_addresses
    alice.transport.dial(bob.peer, (*circuits(bob), *real))
    assert CIRCUIT not in (await alice.next(PeerUp)).address
    alice.transport.hangup(bob.peer, "again")
    await bob.next(PeerDown)
    await alice.next(PeerDown)
    with socket.create_server(("127.0.0.1", 0)) as silent:  # Accepts, but never responds.
        address = f"/ip4/127.0.0.1/tcp/{silent.getsockname()[1]}/p2p/{peer_text(bob.peer)}"
        alice.transport.dial(bob.peer, (*circuits(bob), address, address, address))
        assert CIRCUIT in (await alice.next(PeerUp, 2)).address


async def test_relay_that_connects_wrong_peer_is_detected(world: Relays) -> None:
    relay = await world.relay()
    alice, bob, carol = [await world.hidden(number, relay) for number in (1, 2, 3)]
    reservations = inner(relay)._relay._reservations
    names = [ID.from_base58(peer_text(node.peer)) for node in (bob, carol)]
    reservations[names[0]] = reservations[names[1]]
    alice.transport.dial(bob.peer, circuits(bob))
    assert (await alice.next(DialFailed)).reason == LinkFailure.OTHER_PEER
    assert not carol.all(PeerUp)


async def test_failed_relayed_dial_reports_reason(world: Relays) -> None:
    relay = await world.relay()
    alice = await world.hidden(1, relay)
    stranger = peer_text(Identity(seed(7)).peer)
    away = "/ip4/127.0.0.1/tcp/1/p2p/" + peer_text(Identity(seed(6)).peer)
    for number, (way, reason) in enumerate(
        [(relay.transport.addresses[0], REFUSALS[Status.NO_RESERVATION]), (away, "refused")], 1
    ):
        alice.transport.dial(None, (f"{way}/p2p-circuit/p2p/{stranger}",))
        assert reason in (await alice.next(DialFailed, number)).reason.lower()
    plain = await world.add(5)
    alice.transport.dial(None, (f"{plain.transport.addresses[0]}/p2p-circuit/p2p/{stranger}",))
    await alice.next(DialFailed, 3)  # a node that doesn't relay


async def test_circuit_needs_reservation(world: Relays) -> None:
    relay = await world.relay()
    other = await world.relay(8)
    node = await world.hidden(1, relay)

    async def bring(host: Any, connection: Any) -> int:
        stream = await open_stream(connection, STOP, COME_S)
        await write_message(
            stream, StopMessage(type=StopMessage.CONNECT, peer=PeerId(id=host.get_id().to_bytes()))
        )
        return int((await read_message(stream, StopMessage)).status)

    assert await ask(other, node, bring) == Status.PERMISSION_DENIED


async def test_direct_connection_replaces_relayed_link(world: Relays) -> None:
    relay = await world.relay()
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)
    where, _, who = inner(bob).local_addresses[0].partition("/p2p/")

    async def upgrade() -> str:
        engine = inner(alice)._engine
        connection = await connect(engine.host, Multiaddr(where), ID.from_base58(who))
        return str(await engine.upgrade_link(bob.peer, where, connection))

    assert await inner(alice)._thread.call(upgrade) == ""
    for node in (alice, bob):
        assert CIRCUIT not in (await node.next(PeerUp, 2)).address
        assert [type(event) for event in node.events if isinstance(event, PeerUp | PeerDown)] == [
            PeerUp,
            PeerDown,
            PeerUp,
        ]
    assert bob.transport.send(alice.peer, b"direct")
    await alice.next(Frame)
    assert not alice.all(DialFailed)
    await until(lambda: len(inner(relay)._relay.circuits) == 0, "the circuit's end")


async def test_hole_punching_needs_link_and_is_limited(
    world: Relays, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hole_punching, "PUNCH_S_MAX", 0.3)
    relay = await world.relay()
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    name = ID.from_base58(peer_text(bob.peer))

    async def asks(connection: Any) -> bool:
        stream = await open_stream(connection, DCUTR, COME_S)
        try:
            with trio.fail_after(COME_S):
                await write_message(stream, HolePunch(type=HolePunch.CONNECT))
                return bool((await read_message(stream, HolePunch)).type == HolePunch.CONNECT)
        except IOException:
            return False

    async def stranger() -> bool:
        engine = inner(alice)._engine
        return await asks(await engine.dial_circuit(circuits(bob)[0].rpartition("/p2p/")[0], name))

    async def member() -> list[bool]:
        (link,) = inner(alice)._engine.links()
        return [await asks(link.connection) for _ in range(5)]

    assert not await inner(alice)._thread.call(stranger)
    await link(alice, bob)
    assert await inner(alice)._thread.call(member) == [True, True, True, False, False]


# --- relay failures -------------------------------------------------------------------------------


async def test_relay_failure_closes_only_its_links_and_recovers(
    world: Relays,
) -> None:
    relay = await world.relay()
    listen = relay.transport.addresses[0].partition("/p2p/")[0]
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    plain = await world.add(3)
    await link(alice, bob)
    await relay.transport.stop()
    for node in (alice, bob):
        await node.next(PeerDown)
        await until(lambda: not circuits(node), "the loss of the place")  # noqa: B023
    alice.transport.dial(plain.peer, plain.transport.addresses)
    await plain.next(PeerUp)
    again = await world.relay(9, listen)
    for node in (alice, bob):
        await until(lambda: bool(circuits(node)), "a place again")  # noqa: B023
    await link(alice, bob)
    assert len(inner(again)._relay.circuits) == 1


async def test_two_relays_give_two_addresses(world: Relays) -> None:
    relays = await world.relay(9), await world.relay(8)
    alice = await world.hidden(1, *relays)
    bob = await world.hidden(2, *relays)
    assert len(circuits(bob)) == 2
    assert alice.transport.nat_status().mapping == "same"
    ways = circuits(bob)
    await relays[0].transport.stop()
    await until(lambda: len(circuits(bob)) == 1, "the loss of one place")
    alice.transport.dial(bob.peer, ways)
    await alice.next(PeerUp)


async def test_repeated_circuits_leak_no_tasks(
    world: Relays, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hole_punching, "PUNCH_S_MAX", 0.2)
    relay = await world.relay()
    # the visitor has no relay of its own to stay connected with
    bob = await world.hidden(2, relay)
    visitor = await world.add(3)

    async def living() -> int:
        return trio.lowlevel.current_statistics().tasks_living

    async def tasks() -> list[int]:
        return [await inner(node)._thread.call(living) for node in (relay, bob, visitor)]

    before = await tasks()
    for number in (1, 2, 3, 4, 5, 6):
        visitor.transport.dial(bob.peer, circuits(bob))
        await visitor.next(PeerUp, number)
        visitor.transport.hangup(bob.peer, "again")
        await visitor.next(PeerDown, number)
        await bob.next(PeerDown, number)
    assert not visitor.all(DialFailed), "the port that we dial relays from isn't free at once"
    end = time.monotonic() + COME_S
    while any(now > was + 4 for now, was in zip(await tasks(), before, strict=True)):
        assert time.monotonic() < end, (before, await tasks())
        await asyncio.sleep(0.1)


async def test_third_relay_replaces_failed_one(world: Relays) -> None:
    relays = [await world.relay(number) for number in (7, 8, 9)]
    node = await world.hidden(1, *relays)
    await until(lambda: len(circuits(node)) == 2, "two places")
    first = next(
        relay
        for relay in relays
        if any(relay.transport.addresses[0] in address for address in circuits(node))
    )
    lost = first.transport.addresses[0]
    await first.transport.stop()
    await until(lambda: lost not in str(circuits(node)), "the loss of a reservation")
    await until(lambda: len(circuits(node)) == 2, "a place at the third relay")


async def test_relay_is_found_among_members(world: Relays, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(autonat, "SEARCH_S", 0.1)
    # Loopback does not qualify.
    monkeypatch.setattr(autonat, "is_public", lambda address: CIRCUIT not in address)
    relay = await world.relay()
    plain = await world.add(3)
    node = await world.add(1, announce=NOWHERE)
    for number, member in enumerate((plain, relay), 1):
        node.transport.dial(member.peer, member.transport.addresses)
        await node.next(PeerUp, number)
    await until(lambda: bool(circuits(node)), "a place at the member that relays")
    assert circuits(node) == (
        f"{relay.transport.addresses[0]}/p2p-circuit/p2p/{peer_text(node.peer)}",
    )
    relay_nodes: Any = node.transport.nat_status().relay_nodes
    assert [(row.configured, row.reserved) for row in relay_nodes] == [(False, True)]
    node.transport.hangup(relay.peer, "the link isn't the place")
    await node.next(PeerDown)
    await asyncio.sleep(0.3)
    assert circuits(node)
    await relay.transport.stop()
    await until(
        lambda: not node.transport.nat_status().relay_nodes,
        "dropping a relay that nobody named",
    )


# --- limits ---------------------------------------------------------------------------------------


async def test_reservations_are_limited_per_address(world: Relays) -> None:
    relay = await world.relay(limits=RelayLimits(reservations_per_address_max=3))
    nodes = [await world.hidden(number, relay) for number in range(1, 7)]
    await until(lambda: sum(bool(circuits(node)) for node in nodes) == 3, "three places")
    assert len(inner(relay)._relay._reservations) == 3
    refused = next(node for node in nodes if not circuits(node))
    relay_nodes: Any = refused.transport.nat_status().relay_nodes
    await until(
        lambda: (
            REFUSALS[Status.RESERVATION_REFUSED] in str(refused.transport.nat_status().relay_nodes)
        ),
        f"a reason in {relay_nodes}",
    )


async def test_a_reservation_cannot_move_to_an_address_without_room(
    world: Relays, monkeypatch: pytest.MonkeyPatch
) -> None:
    networks = iter("aba")
    monkeypatch.setattr(
        "p2pnode.network.libp2p.services.relay_server.address_groups", lambda _: [next(networks)]
    )
    relay = await world.relay(limits=RelayLimits(reservations_per_address_max=1))

    async def reserve(host: Any, connection: Any) -> int:
        request = HopMessage(type=HopMessage.RESERVE)
        return int((await request_response(connection, HOP, request, HopMessage)).status)

    statuses = [await ask(await world.add(number), relay, reserve) for number in (1, 2, 2)]
    assert statuses == [Status.OK, Status.OK, Status.RESERVATION_REFUSED]


async def test_reservation_ends_on_expiry_or_disconnect(
    world: Relays,
) -> None:
    relay = await world.relay(limits=RelayLimits(reservation_s=1.0))
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await bob.transport.stop()
    reservations = inner(relay)._relay._reservations
    await until(lambda: ID.from_base58(peer_text(bob.peer)) not in reservations)
    async with asyncio.timeout(COME_S):
        while not (held := list(reservations.values())):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
    first = held[0].connection
    await until(lambda: bool(first.is_closed), "the end of a place that nobody renewed")
    await until(lambda: bool(circuits(alice)), "a new place")


@pytest.mark.parametrize("lasts_s", [3600.0, 3.0])
async def test_reservation_is_renewed_by_its_expiry_and_not_at_each_check(
    world: Relays, monkeypatch: pytest.MonkeyPatch, lasts_s: float
) -> None:
    is_short = lasts_s < 60
    monkeypatch.setattr(autonat, "CHECK_S", NEVER_S if is_short else 0.2)
    monkeypatch.setattr(autonat, "RENEW_S_MIN", 0.2)
    requests: list[int] = []  # One for each stream; -1 until its request arrives.

    async def serve(server: RelayServer, stream: Any, connection: Any) -> None:
        requests.append(-1)
        requests[-1] = (await read_message(stream, HopMessage)).type
        granted = Reservation(expire=int(time.time() + lasts_s))
        response = HopMessage(type=HopMessage.STATUS, status=Status.OK, reservation=granted)
        await write_message(stream, response)

    monkeypatch.setattr(RelayServer, "_on_hop", serve)
    alice = await world.hidden(1, await world.relay())
    if is_short:
        await until(lambda: requests.count(HopMessage.RESERVE) > 2, "two renewals")
    else:
        await until(lambda: len(requests) > 3, "three checks")
        assert requests.count(HopMessage.RESERVE) == 1
    assert circuits(alice)


async def test_byte_limit_applies_to_each_direction(world: Relays) -> None:
    relay = await world.relay(limits=RelayLimits(circuit_bytes_max=1_000_000))
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)
    for sender, receiver in ((alice, bob), (bob, alice)):
        for _ in range(3):
            sender.transport.send(receiver.peer, CHUNK, bulk=True)
        await receiver.next(Frame, 3)
    assert not alice.all(PeerDown)


async def test_circuit_closes_at_byte_limit(world: Relays) -> None:
    relay = await world.relay(limits=RelayLimits(circuit_bytes_max=1_000_000))
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)
    for _ in range(8):
        alice.transport.send(bob.peer, CHUNK, bulk=True)
    await alice.next(PeerDown)
    await bob.next(PeerDown)
    assert len(bob.all(Frame)) < 4
    assert inner(relay)._relay.bytes_relayed <= 1_000_000
    await link(alice, bob)  # the next one may be made at once


@pytest.mark.long
async def test_circuit_has_rate_idle_and_duration_limits(world: Relays) -> None:
    limits = RelayLimits(circuit_bytes_per_s=1e6, circuit_burst_s=0.1)
    relay = await world.relay(limits=limits)
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)
    began = time.monotonic()
    for _ in range(8):
        alice.transport.send(bob.peer, CHUNK, bulk=True)
    await bob.next(Frame, 8)
    assert time.monotonic() - began > 1.7, "2.1 MB at 1 MB/s"
    alice.transport.hangup(bob.peer, "next")
    await alice.next(PeerDown)
    for number, bound in enumerate(
        (replace(limits, circuit_idle_s_max=0.5), replace(limits, circuit_s_max=0.5)), 2
    ):
        await until(lambda: len(inner(relay)._relay.circuits) == 0, "the circuit's end")
        inner(relay)._relay.limits = bound
        # On a slow machine a circuit may end before there is a link.
        while len(alice.all(PeerDown)) < number:
            tries = len(alice.all(DialFailed))
            assert tries < 1000, alice.all(DialFailed)[-1]
            alice.transport.dial(bob.peer, circuits(bob))
            await alice.until(
                lambda: len(alice.all(PeerDown)) == number or len(alice.all(DialFailed)) > tries  # noqa: B023
            )


async def test_relay_uses_half_of_its_rate_limit(world: Relays) -> None:
    relay = await world.add(9, relay=True, rates=Rates(upload=1_000_000))
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)
    began = time.monotonic()
    for _ in range(4):
        alice.transport.send(bob.peer, CHUNK, bulk=True)
    await bob.next(Frame, 4)
    assert time.monotonic() - began > 1.2, "1.05 MB at 0.5 MB/s, the first 0.25 MB at once"


async def test_circuits_are_limited_per_peer(world: Relays) -> None:
    relay = await world.relay(limits=RelayLimits(circuits_per_peer_max=2))
    nodes = [await world.hidden(number, relay) for number in range(1, 5)]
    for other in nodes[1:3]:
        await link(nodes[0], other)
    nodes[0].transport.dial(nodes[3].peer, circuits(nodes[3]))
    assert (await nodes[0].next(DialFailed)).reason == REFUSALS[Status.RESOURCE_LIMIT_EXCEEDED]
    await link(nodes[3], nodes[1])  # other peers are unaffected


async def test_circuit_requests_are_rate_limited_per_target(world: Relays) -> None:
    relay = await world.relay()
    victim = await world.hidden(1, relay)
    other = await world.hidden(2, relay)
    rude = await world.add(3)
    target = ID.from_base58(peer_text(victim.peer))

    async def ring(host: Any, connection: Any) -> int:
        refused = 0
        for _ in range(30):
            stream = await open_stream(connection, HOP, COME_S)
            await write_message(
                stream, HopMessage(type=HopMessage.CONNECT, peer=PeerId(id=target.to_bytes()))
            )
            refused += (
                await read_message(stream, HopMessage)
            ).status == Status.RESOURCE_LIMIT_EXCEEDED
            await stream.reset()
        return refused

    limits = RelayLimits()
    began = time.monotonic()
    accepted = 30 - await ask(rude, relay, ring)
    elapsed_s = time.monotonic() - began
    assert accepted <= limits.circuit_opens_burst + limits.circuit_opens_per_s * elapsed_s
    assert circuits(victim)
    await link(victim, other)


async def test_relay_survives_garbage_and_silence(world: Relays) -> None:
    relay = await world.relay(limits=RelayLimits(message_s_max=0.5))
    stranger = await world.add(5)

    async def rude(host: Any, connection: Any) -> None:
        for protocol in (HOP, AUTONAT):
            for junk in (b"", b"\xff" * 64, b"\x05hello", b"\x80\x80\x80\x80\x10", b"\x02\x08\x07"):
                stream = await open_stream(connection, protocol, COME_S)
                # Possibly a refusal, then EOF.
                with trio.fail_after(COME_S), contextlib.suppress(IOException):
                    if junk:  # The relay may have timed out already.
                        await stream.write(junk)
                    while await stream.read(100):
                        pass

    await ask(stranger, relay, rude)
    inner(relay)._relay.limits = RelayLimits()
    alice = await world.hidden(1, relay)
    bob = await world.hidden(2, relay)
    await link(alice, bob)


async def test_reconnecting_client_keeps_reservation(world: Relays) -> None:
    relay = await world.relay()
    client = await world.add(1)

    async def reserve(host: Any, connection: Any) -> int:
        stream = await connection.new_stream()
        await host.multiselect_client.select_one_of(
            [HOP], MultiselectCommunicator(stream), int(COME_S)
        )
        await write_message(stream, HopMessage(type=HopMessage.RESERVE))
        return int((await read_message(stream, HopMessage)).status)

    for _ in range(2):  # the first connection is still open when the second asks
        assert await ask(client, relay, reserve) == Status.OK
    assert len(inner(relay)._relay._reservations) == 1
