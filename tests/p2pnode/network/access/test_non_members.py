"""Non-members over real libp2p: none is admitted, and members are still served.

Set `ACCESS_ATTEMPTS=1000` for a longer attack.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

import pytest
import trio

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.identity.identify.identify import ID as IDENTIFY
from p2pnode._bundled.libp2p.identity.identify.identify import parse_identify_response
from p2pnode._bundled.libp2p.network.stream.exceptions import StreamEOF
from p2pnode._bundled.libp2p.peer.peerinfo import info_from_p2p_addr
from p2pnode._bundled.multiaddr import Multiaddr
from p2pnode.network.access.keyring import Keyring, create_keyring
from p2pnode.network.access.policy import Access
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.libp2p.links.handshake import link_protocols
from p2pnode.protocols.api.events import DialFailed, Frame, PeerUp
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from p2pnode.protocols.wire.members import SKEW_S_MAX, sign_creator_admission
from p2pnode.protocols.wire.messages import RecordKind
from p2pnode.status.link_failures import LinkFailure
from tests.support.attacked_node import port
from tests.support.hostile_client import line
from tests.support.libp2p_hosts import stock_host
from tests.support.transports import PATIENT, Libp2pWorld, Node, seed
from tests.support.waiting import COME_S, until

ATTEMPTS = int(os.environ.get("ACCESS_ATTEMPTS", "40"))
KINDS = 8


def identity(number: int) -> PeerId:
    return Identity(seed(number)).peer


def make_access(number: int, ring: Keyring) -> Access:
    """Return the `Access` of a node that knows no other member yet."""
    us = Identity(seed(number))
    records = (
        [(RecordKind.ADMISSION, sign_creator_admission(us, ring.created))] if ring.created else []
    )
    return Access(us, ring, Roster(ring.swarm_id, records))


class Swarm:
    """Two linked members, Alice and Bob."""

    def __init__(self, world: Libp2pWorld) -> None:
        self.world = world
        self.admission = make_access(1, create_keyring(Identity(seed(1)), "greenhouse"))
        self.members = [identity(1), identity(2)]
        self.alice: Node
        self.bob: Node

    async def open(self) -> None:
        self.alice = await self.world.node(1, PATIENT, admission=self.admission)
        self.bob = await self.world.node(2, PATIENT, admission=self.invited(2))
        await self.world.link(self.bob, self.alice)

    def invited(self, number: int, seconds: float = 3600) -> Access:
        ring = self.admission.keyring
        invitation = ring.invite(self.admission.identity, (), int(time.time() + seconds))
        return make_access(number, Keyring(ring.swarm, ring.swarm_id, (), invitation))

    def admitted_strangers(self) -> set[PeerId]:
        """Return the non-members that ever had a link to a member."""
        links = [*self.alice.all(PeerUp), *self.bob.all(PeerUp)]
        return {event.peer for event in links} - set(self.members)


@pytest.fixture
async def swarm() -> AsyncIterator[Swarm]:
    world = Libp2pWorld()
    made = Swarm(world)
    await made.open()
    yield made
    await world.close()


async def refusals(node: Node, peer: PeerId, addresses: tuple[str, ...], times: int) -> list[str]:
    """Dial repeatedly, in sequence, and return the reason for each failure."""
    for number in range(1, times + 1):
        node.transport.dial(peer, addresses)
        await node.next(DialFailed, number)
    assert node.all(PeerUp) == []
    return [event.reason for event in node.all(DialFailed)]


# --- attacks --------------------------------------------------------------------------------------


async def plaintext_to_us(swarm: Swarm, times: int) -> list[str]:
    """Offer security protocols other than Noise, and return the node's response to each."""
    responses = []
    for number in range(times):
        offer = ("/plaintext/2.0.0", "/secio/1.0.0", "/tls/1.0.0", "/noise/ix")[number % 4]
        reader, writer = await asyncio.open_connection("127.0.0.1", port(swarm.alice))
        writer.write(line("/multistream/1.0.0") + line(offer))
        async with asyncio.timeout(COME_S):
            assert await reader.readexactly(len(line("/multistream/1.0.0"))) == line(
                "/multistream/1.0.0"
            )
            responses.append((await reader.readexactly(len(line("na"))))[1:].decode().strip())
        writer.close()
        await writer.wait_closed()
    return responses


async def plaintext_from_us(swarm: Swarm, times: int) -> list[str]:
    """Dial a peer that supports only plaintext."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while asked := await reader.readuntil(b"\n"):
                known = asked[1:].strip() in (b"/multistream/1.0.0", b"/plaintext/2.0.0")
                writer.write(asked if known else line("na"))
        except asyncio.IncompleteReadError, OSError:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    host, server_port = server.sockets[0].getsockname()[:2]
    async with server:
        node = await swarm.world.node(11, PATIENT, admission=swarm.invited(11))
        return await refusals(node, identity(99), (f"/ip4/{host}/tcp/{server_port}",), times)


async def another_key(swarm: Swarm, times: int) -> list[str]:
    """Dial a peer, and get a response from a different identity."""
    eve = await swarm.world.node(12, PATIENT, admission=OpenAdmission())
    node = await swarm.world.node(13, PATIENT, admission=swarm.invited(13))
    address = eve.transport.addresses[0].rpartition("/p2p/")[0]
    reasons = await refusals(node, identity(99), (address,), times)
    assert set(reasons) == {LinkFailure.OTHER_PEER}
    return reasons


async def dial_with(swarm: Swarm, number: int, admission: AdmissionCheck, times: int) -> list[str]:
    node = await swarm.world.node(number, PATIENT, admission=admission)
    return await refusals(node, swarm.alice.peer, swarm.alice.transport.addresses, times)


async def banned(swarm: Swarm, times: int) -> list[str]:
    """Dial as a banned member, both as itself and under a new identity with its old keys."""
    old = replace(swarm.admission.keyring, created=b"")
    secret = swarm.admission.keyring.new_key().encode()
    swarm.admission.roster.add(
        RecordKind.BAN, [swarm.admission.roster.ban(swarm.admission.identity, identity(17), secret)]
    )
    swarm.admission.add_key(secret)
    as_itself = make_access(17, old)
    renamed = make_access(18, old)
    half = times // 2
    return await dial_with(swarm, 17, as_itself, half) + await dial_with(
        swarm, 18, renamed, times - half
    )


def stranger_kinds(swarm: Swarm) -> dict[str, Callable[[int], Awaitable[list[str]]]]:
    ring = swarm.admission.keyring
    # It knows the names of our protocols.
    other_keys = Keyring(ring.swarm, ring.swarm_id, (ring.new_key(),))
    expired = swarm.invited(16, -SKEW_S_MAX - 1)
    return {
        "plaintext to us": lambda times: plaintext_to_us(swarm, times),
        "plaintext from us": lambda times: plaintext_from_us(swarm, times),
        "another key": lambda times: another_key(swarm, times),
        "another swarm": lambda times: dial_with(
            swarm, 14, make_access(14, create_keyring(Identity(seed(14)), "greenhouse")), times
        ),
        "another secret": lambda times: dial_with(swarm, 15, make_access(15, other_keys), times),
        "an expired invitation": lambda times: dial_with(swarm, 16, expired, times),
        "banned": lambda times: banned(swarm, times),
        "the untagged protocol": lambda times: dial_with(swarm, 19, OpenAdmission(), times),
    }


async def serve_meanwhile(swarm: Swarm) -> None:
    """Send requests from Bob to Alice repeatedly."""
    while True:
        count = len(swarm.bob.all(Frame))
        assert swarm.bob.transport.send(swarm.alice.peer, b"ping")
        await swarm.alice.next(Frame, count + 1)
        assert swarm.alice.transport.send(swarm.bob.peer, b"pong")
        await swarm.bob.next(Frame, count + 1)
        await asyncio.sleep(0.02)


@pytest.mark.realtime
async def test_non_members_are_refused_while_members_are_served(swarm: Swarm) -> None:
    """No handshake times out, so a member that waited for the silent stranger would hang."""
    _, silent = await asyncio.open_connection("127.0.0.1", port(swarm.alice))
    serving = asyncio.create_task(serve_meanwhile(swarm))
    kinds = stranger_kinds(swarm)
    assert len(kinds) == KINDS
    times = -(-ATTEMPTS // KINDS)
    answers = dict(
        zip(kinds, await asyncio.gather(*(kind(times) for kind in kinds.values())), strict=True)
    )
    served_meanwhile = len(swarm.bob.all(Frame))
    await until(lambda: len(swarm.bob.all(Frame)) > served_meanwhile or serving.done())
    assert not serving.done(), "a member was cut off"
    serving.cancel()
    silent.close()
    assert swarm.admitted_strangers() == set()
    assert {kind: len(reasons) for kind, reasons in answers.items()} == dict.fromkeys(kinds, times)
    assert set(answers["plaintext to us"]) == {"na"}
    for kind in ("another secret", "an expired invitation", "banned"):
        assert set(answers[kind]) == {LinkFailure.NOT_ADMITTED}, kind
    late = await swarm.world.node(
        3, PATIENT, admission=make_access(3, replace(swarm.admission.keyring, created=b""))
    )
    await swarm.world.link(late, swarm.alice)


# --- visibility to non-members --------------------------------------------------------------------


async def _look(address: str, tag: str) -> tuple[list[str], dict[str, bool]]:
    """Inspect a node as a stock libp2p peer: what identify lists, and which protocols open."""
    control, bulk = link_protocols(tag)
    untagged = link_protocols("")
    answers: dict[str, bool] = {}
    host = stock_host()
    async with host.run([Multiaddr("/ip4/127.0.0.1/tcp/0")]):
        target = info_from_p2p_addr(Multiaddr(address))
        await host.connect(target)
        stream = await host.new_stream(target.peer_id, [IDENTIFY])
        listed = list(parse_identify_response(await _all(stream)).protocols)
        for name in (
            *untagged,
            control,
            bulk,
            TProtocol("/ipfs/ping/1.0.0"),
            TProtocol("/ipfs/kad/1.0.0"),
        ):
            try:
                opened = await host.new_stream(target.peer_id, [name])
            except Exception:
                answers[str(name)] = False
            else:
                answers[str(name)] = True
                await opened.reset()
        await host.close()
    return listed, answers


async def _all(stream: INetStream) -> bytes:
    data = b""
    with trio.fail_after(COME_S), suppress(StreamEOF):
        while piece := await stream.read(4096):
            data += piece
    return data


@pytest.mark.realtime
async def test_stock_host_sees_only_identify_and_ping(swarm: Swarm) -> None:
    listed, answers = await asyncio.to_thread(
        trio.run, _look, swarm.alice.transport.addresses[0], "0" * 16
    )
    assert sorted(listed) == ["/ipfs/id/1.0.0", "/ipfs/ping/1.0.0"]
    assert [name for name, opened in answers.items() if opened] == ["/ipfs/ping/1.0.0"]
    assert swarm.admitted_strangers() == set()
    assert peer_text(swarm.alice.peer) in swarm.alice.transport.addresses[0]
