"""The transport contract, for both the in-memory transport and libp2p over loopback.

In every test, the recorder (`tests/support/transports.py`) checks the order of PeerUp, Frame and
PeerDown.
"""

import asyncio
import logging
import time
from dataclasses import replace

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.network.libp2p.transport import CONTROL_QUEUE_FRAMES_MAX
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.link_failures import LinkFailure
from tests.support.errors import raises
from tests.support.transports import PATIENT, Node, World, seed
from tests.support.waiting import COME_S, NEVER_S, until

pytestmark = pytest.mark.realtime

LIMITS = TransportLimits()
CHUNK = bytes(256 * 1024)


def reason(node: Node) -> str:
    return node.all(DialFailed)[-1].reason


async def test_addresses_exist_between_start_and_stop(world: World) -> None:
    transport = world.make(seed(1), None)
    assert transport.addresses == ()
    node = await world.node(2)
    assert [
        address.endswith("/p2p/" + peer_text(node.peer)) for address in node.transport.addresses
    ] == [True]
    await node.transport.stop()
    assert node.transport.addresses == ()


async def test_dial_opens_link_on_both_sides(world: World) -> None:
    alice, bob = await world.pair()
    assert [(event.peer, event.dialed) for event in alice.all(PeerUp)] == [(bob.peer, True)]
    assert [(event.peer, event.dialed) for event in bob.all(PeerUp)] == [(alice.peer, False)]
    assert alice.all(DialFailed) == bob.all(DialFailed) == []


async def test_dial_takes_peer_from_argument_or_address(
    world: World,
) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    alice.transport.dial(None, bob.transport.addresses)
    await alice.next(PeerUp)
    alice.transport.hangup(bob.peer, "once more")
    await alice.next(PeerDown)
    await bob.next(PeerDown)
    bare = tuple(address.partition("/p2p/")[0] for address in bob.transport.addresses)
    alice.transport.dial(bob.peer, bare)
    assert (await alice.next(PeerUp, 2)).peer == bob.peer


async def test_frames_arrive_whole_and_in_order_per_queue(world: World) -> None:
    alice, bob = await world.pair()
    control = [
        bytes([number]) * size
        for number, size in enumerate((0, 1, 3, 100, 1000, LIMITS.control_frame_bytes_max))
    ]
    bulk = [
        bytes([100 + number]) * size
        for number, size in enumerate((1, 65_503, 65_504, LIMITS.bulk_frame_bytes_max, 7))
    ]
    for frame in control:
        assert alice.transport.send(bob.peer, frame)
    for frame in bulk:
        assert alice.transport.send(bob.peer, frame, bulk=True)
    assert bob.transport.send(alice.peer, b"back")
    await bob.next(Frame, len(control) + len(bulk))
    got = [frame.data for frame in bob.all(Frame)]
    assert [frame for frame in got if not frame or frame[0] < 100] == control
    assert [frame for frame in got if frame and frame[0] >= 100] == bulk
    assert (await alice.next(Frame)).data == b"back"


async def test_control_frames_overtake_bulk_frames(world: World) -> None:
    alice, bob = await world.pair()
    while alice.transport.send(bob.peer, CHUNK, bulk=True):
        pass
    alice.transport.send(bob.peer, b"urgent")
    chunks = LIMITS.bulk_queue_bytes_max // len(CHUNK)
    await bob.next(Frame, chunks + 1)
    place = [frame.data for frame in bob.all(Frame)].index(b"urgent")
    assert place < chunks - 1


async def test_full_bulk_queue_refuses_and_full_control_queue_drops(
    world: World,
) -> None:
    alice = await world.node(1)
    peer, addresses = await world.remote(2)
    alice.transport.dial(peer, addresses)
    await alice.next(PeerUp)
    world.freeze(peer)
    sent = [alice.transport.send(peer, CHUNK, bulk=True) for _ in range(100)]
    assert False in sent
    frame = bytes(LIMITS.control_frame_bytes_max)
    for _ in range(20):  # more than the window and socket buffers hold
        assert all(alice.transport.send(peer, frame) for _ in range(CONTROL_QUEUE_FRAMES_MAX))
        await asyncio.sleep(0)
    assert alice.transport.traffic()[peer].frames_dropped > CONTROL_QUEUE_FRAMES_MAX


async def test_frozen_peer_delays_no_other(world: World) -> None:
    alice, bob = await world.pair(PATIENT)
    frozen, addresses = await world.remote(3)
    alice.transport.dial(frozen, addresses)
    await alice.next(PeerUp, 2)
    world.freeze(frozen)
    while alice.transport.send(frozen, CHUNK, bulk=True):
        pass
    for number in range(50):
        alice.transport.send(bob.peer, CHUNK[:1000], bulk=True)
        alice.transport.send(bob.peer, b"news")
        await bob.next(Frame, 2 * number + 2)
    assert alice.all(PeerDown) == []


async def test_sending_oversized_frame_raises(world: World) -> None:
    alice, bob = await world.pair()
    with pytest.raises(ValueError, match="at most"):
        alice.transport.send(bob.peer, bytes(LIMITS.control_frame_bytes_max + 1))
    with pytest.raises(ValueError, match="at most"):
        alice.transport.send(bob.peer, bytes(LIMITS.bulk_frame_bytes_max + 1), bulk=True)
    assert alice.transport.send(bob.peer, b"still up")
    await bob.next(Frame)


@pytest.mark.parametrize("bulk", [False, True], ids=["control", "bulk"])
async def test_receiving_oversized_frame_closes_link(world: World, bulk: bool) -> None:
    small = replace(LIMITS, control_frame_bytes_max=100, bulk_frame_bytes_max=100)
    alice, bob = await world.pair(LIMITS, small)
    alice.transport.send(bob.peer, bytes(100), bulk=bulk)
    alice.transport.send(bob.peer, bytes(101), bulk=bulk)
    assert "101" in (await bob.next(PeerDown)).reason
    await alice.next(PeerDown)
    assert [len(frame.data) for frame in bob.all(Frame)] == [100]
    assert not alice.transport.send(bob.peer, b"", bulk=bulk)
    await world.link(alice, bob)  # and it may reconnect


async def test_send_without_link_returns_false(world: World) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    assert not alice.transport.send(bob.peer, b"")
    alice.transport.hangup(bob.peer, "nothing to hang up")
    assert alice.transport.traffic() == {}


async def test_failed_dials_report_reason(world: World) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    stranger = (await world.node(3)).peer
    where = bob.transport.addresses[0].partition("/p2p/")[0]
    tries = [
        (bob.peer, (world.nowhere(),), ""),
        (stranger, (where,), LinkFailure.OTHER_PEER),
        (alice.peer, alice.transport.addresses, LinkFailure.SELF_DIAL),
        (None, alice.transport.addresses, LinkFailure.SELF_DIAL),
        (None, (where,), "/p2p/"),
        (None, (), "no address"),
        (bob.peer, (), "no address"),
        (bob.peer, (f"{where}/p2p/{peer_text(stranger)}",), "another peer"),
        (None, ("garbage",), "garbage"),
        (bob.peer, ("garbage",), ""),
        (bob.peer, ("/ip4/1.2.3.4/udp/1/quic-v1",), ""),
        (bob.peer, ("/ip4/127.0.0.1/tcp/99999",), ""),
        (None, ("/p2p/12D3KooWrong",), "peer id"),
    ]
    for number, (peer, addresses, expected) in enumerate(tries, 1):
        alice.transport.dial(peer, addresses)
        failed = await alice.next(DialFailed, number)
        assert failed.addresses == addresses
        assert failed.reason
        assert expected in failed.reason
        assert peer is None or failed.peer == peer
    await world.link(alice, bob)
    alice.transport.dial(bob.peer, bob.transport.addresses)
    assert (await alice.next(DialFailed, len(tries) + 1)).reason == LinkFailure.ALREADY_CONNECTED
    assert alice.all(PeerUp) == [PeerUp(bob.peer, alice.all(PeerUp)[0].address, True)]


async def test_duplicate_dial_fails(world: World) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    alice.transport.dial(bob.peer, bob.transport.addresses)
    alice.transport.dial(bob.peer, bob.transport.addresses)
    await alice.next(PeerUp)
    await alice.next(DialFailed)
    assert reason(alice) == LinkFailure.ALREADY_DIALING


async def test_dial_tries_next_address(world: World) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    alice.transport.dial(bob.peer, (world.nowhere(), "garbage", *bob.transport.addresses))
    await alice.next(PeerUp)
    assert alice.all(DialFailed) == []


async def test_dial_to_silent_peer_times_out(world: World) -> None:
    alice = await world.node(1, replace(PATIENT, dial_s_max=0.7, dial_address_s_max=0.5))
    peer, addresses = await world.remote(2)
    world.freeze(peer)
    began = time.monotonic()
    alice.transport.dial(peer, addresses)
    assert (await alice.next(DialFailed)).reason == LinkFailure.TIMEOUT
    assert time.monotonic() - began > 0.4


async def test_simultaneous_dials_open_one_link(world: World) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    for number in range(1, 11):
        alice.transport.dial(bob.peer, bob.transport.addresses)
        bob.transport.dial(alice.peer, alice.transport.addresses)
        await alice.until(lambda: alice.transport.send(bob.peer, b""))
        await bob.until(lambda: bob.transport.send(alice.peer, b""))
        alice.transport.send(bob.peer, b"%d" % number)
        bob.transport.send(alice.peer, b"%d" % number)
        await alice.until(lambda: Frame(bob.peer, b"%d" % number) in alice.events)  # noqa: B023
        await bob.until(lambda: Frame(alice.peer, b"%d" % number) in bob.events)  # noqa: B023
        alice_up = alice.all(PeerUp)[-1]
        bob_up = bob.all(PeerUp)[-1]
        assert alice_up.dialed != bob_up.dialed, "both sides hold the same connection"
        assert list(alice.transport.traffic()) == [bob.peer]
        assert list(bob.transport.traffic()) == [alice.peer]
        alice.transport.hangup(bob.peer, "next round")
        await alice.until(lambda: len(alice.all(PeerDown)) == len(alice.all(PeerUp)))
        await bob.until(lambda: len(bob.all(PeerDown)) == len(bob.all(PeerUp)))
    reasons = {event.reason for event in (*alice.all(DialFailed), *bob.all(DialFailed))}
    assert reasons <= {LinkFailure.ALREADY_CONNECTED, LinkFailure.ALREADY_DIALING}, (
        "the last round's dial may still be under way"
    )


async def test_many_peers_dial_each_other_at_once(world: World) -> None:
    nodes = [await world.node(number) for number in range(1, 6)]
    for node in nodes:
        for other in nodes:
            if other is not node:
                node.transport.dial(other.peer, other.transport.addresses)
    for node in nodes:
        await node.until(lambda: len(node.transport.traffic()) == len(nodes) - 1)  # noqa: B023
        assert len(node.all(PeerUp)) == len(nodes) - 1
        assert node.all(PeerDown) == []


async def test_restarted_peer_reconnects(world: World) -> None:
    alice, bob = await world.pair()
    await bob.transport.stop()
    again = await world.node(2)
    await world.link(again, alice)
    again.transport.send(alice.peer, b"back")
    assert (await alice.next(Frame)).data == b"back"


async def test_restarted_peer_replaces_stale_link(
    world: World,
) -> None:
    alice = await world.node(1)
    peer, addresses = await world.remote(2)
    alice.transport.dial(peer, addresses)
    await alice.next(PeerUp)
    world.freeze(peer)
    again = await world.node(2)
    await world.link(again, alice)
    assert [type(event) for event in alice.events] == [PeerUp, PeerDown, PeerUp]
    again.transport.send(alice.peer, b"back")
    assert (await alice.next(Frame)).data == b"back"


async def test_hangup_sends_queued_frames(world: World) -> None:
    alice, bob = await world.pair(replace(LIMITS, hangup_s_max=COME_S))
    for _ in range(20):
        alice.transport.send(bob.peer, CHUNK, bulk=True)
        alice.transport.send(bob.peer, b"last words")
    alice.transport.hangup(bob.peer, "enough")
    assert not alice.transport.send(bob.peer, b"too late")
    assert (await alice.next(PeerDown)).reason == "enough"
    await bob.next(PeerDown)
    assert len(bob.all(Frame)) == 40


async def test_hangup_on_frozen_peer_times_out(world: World) -> None:
    alice = await world.node(1, replace(PATIENT, hangup_s_max=0.5))
    peer, addresses = await world.remote(2)
    alice.transport.dial(peer, addresses)
    await alice.next(PeerUp)
    world.freeze(peer)
    while alice.transport.send(peer, CHUNK, bulk=True):
        pass
    alice.transport.hangup(peer, "enough")
    assert (await alice.next(PeerDown)).reason == "enough"


async def test_killed_peer_goes_down(world: World) -> None:
    alice = await world.node(1)
    peer, addresses = await world.remote(2)
    alice.transport.dial(peer, addresses)
    await alice.next(PeerUp)
    world.kill(peer)
    assert (await alice.next(PeerDown)).reason == LinkFailure.CONNECTION_LOST
    assert not alice.transport.send(peer, b"")


async def test_failing_event_handler_breaks_nothing(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    alice = await world.node(1)
    bob = await world.node(2)
    record = Node.__call__

    class Clumsy(Node):
        def __call__(self, event: PeerUp | PeerDown | DialFailed | Frame) -> None:
            record(self, event)
            raise RuntimeError("a mistake in the driver")

    carol = Clumsy(world.make(seed(3), None), (await world.node(4)).peer)
    world.nodes.append(carol)
    with (
        caplog.at_level(logging.CRITICAL, "p2pnode.network.transport"),
        caplog.at_level(logging.ERROR, "p2pnode.network.libp2p.transport"),
    ):
        await carol.transport.start(carol)
        carol.transport.dial(alice.peer, alice.transport.addresses)
        peer = (await alice.next(PeerUp)).peer
        for _ in range(3):
            alice.transport.send(peer, b"boom")
        await carol.next(Frame, 3)
    await world.link(alice, bob)
    assert carol.all(PeerDown) == []


async def test_traffic_is_counted_per_link_and_in_total(world: World) -> None:
    alice, bob = await world.pair()
    alice.transport.send(bob.peer, bytes(10))
    alice.transport.send(bob.peer, bytes(1000), bulk=True)
    bob.transport.send(alice.peer, bytes(5))
    await bob.next(Frame, 2)
    await alice.next(Frame)
    # A frame is counted as sent once it is written, which may be after it arrived.
    await until(lambda: alice.transport.traffic()[bob.peer].bytes_sent == 1010)
    counted = alice.transport.traffic()[bob.peer]
    assert (counted.bytes_sent, counted.bytes_received) == (1010, 5)
    assert bob.transport.traffic()[alice.peer].bytes_received == 1010
    alice.transport.hangup(bob.peer, "enough")
    await alice.next(PeerDown)
    assert alice.transport.traffic() == {}
    assert alice.transport.total.bytes_sent >= 1010


async def test_stop_is_prompt_and_ends_events(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the timeout of the hangups can end the wait for the frozen peers."""
    monkeypatch.setattr("p2pnode.network.libp2p.transport.STOP_S_MAX", NEVER_S)
    alice, bob = await world.pair(PATIENT)
    frozen, addresses = await world.remote(3)
    silent, elsewhere = await world.remote(4)
    world.freeze(silent)
    alice.transport.dial(frozen, addresses)
    await alice.next(PeerUp, 2)
    world.freeze(frozen)
    for peer in (frozen, bob.peer):
        while alice.transport.send(peer, CHUNK, bulk=True):
            pass
    alice.transport.dial(silent, elsewhere)
    alice.transport.dial((await world.node(5)).peer, (world.nowhere(),))
    await asyncio.sleep(0.1)
    seen = len(alice.events)
    async with asyncio.timeout(COME_S):
        await alice.transport.stop()
    await alice.transport.stop()
    assert len(alice.events) == seen
    await bob.next(PeerDown)
    assert not alice.transport.send(bob.peer, b"")
    alice.transport.dial(bob.peer, bob.transport.addresses)


async def test_second_start_is_rejected(world: World) -> None:
    node = await world.node(1)
    with raises(ErrorCode.TRANSPORT_FAILED):
        await node.transport.start(node)


async def test_stop_before_start_has_no_effect(world: World) -> None:
    transport = world.make(seed(1), None)
    await transport.stop()
