"""The contract between a transport and its admission check, for both transports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from p2pnode.network.admission import CREDENTIALS_BYTES_MAX
from p2pnode.network.reasons import LinkFailure
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import PeerId
from tests.support.transports import Libp2pWorld, MemoryWorld, Node, World

QUIET_S = 0.3  # after a refusal: whatever would have come by then


@dataclass
class ScriptedCheck:
    """An admission check that returns fixed values and records its calls."""

    tag: str = ""
    is_allowed: bool = True
    own_credentials: bytes = b"let me in"
    own_reply: bytes | None = b"come in"
    reply_error: str = ""
    calls: list[tuple[str, PeerId, bytes]] = field(default_factory=list)

    def allows(self, peer: PeerId) -> bool:
        self.calls.append(("allows", peer, b""))
        return self.is_allowed

    def credentials(self, peer: PeerId) -> bytes:
        self.calls.append(("credentials", peer, b""))
        return self.own_credentials

    def verify(self, peer: PeerId, credentials: bytes) -> bytes | None:
        self.calls.append(("verify", peer, credentials))
        return self.own_reply

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        self.calls.append(("verify_reply", peer, reply))
        return self.reply_error

    def of(self, what: str) -> list[tuple[PeerId, bytes]]:
        return [(peer, data) for verb, peer, data in self.calls if verb == what]


@pytest.fixture(params=[MemoryWorld, Libp2pWorld], ids=["memory", "libp2p"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    made: World = request.param()
    yield made
    await made.close()


async def meet(
    world: World, dialer_check: ScriptedCheck, listener_check: ScriptedCheck
) -> tuple[Node, Node]:
    """Make a node with `dialer_check` dial a node with `listener_check`."""
    one = await world.node(1, admission=dialer_check)
    two = await world.node(2, admission=listener_check)
    one.transport.dial(two.peer, two.transport.addresses)
    return one, two


async def refused(one: Node, two: Node) -> str:
    """Return why the dial failed, after checking that neither side has a link or an event."""
    failed = await one.next(DialFailed)
    await asyncio.sleep(QUIET_S)
    for node in (one, two):
        assert [event for event in node.events if event is not failed] == []
        assert node.transport.traffic() == {}
    assert failed.peer == two.peer
    return failed.reason


async def test_what_is_said_at_the_gate_arrives_whole_and_names_the_right_peers(
    world: World,
) -> None:
    every_byte = bytes(range(256)) * (CREDENTIALS_BYTES_MAX // 256)
    dialer_check = ScriptedCheck(own_credentials=every_byte)
    listener_check = ScriptedCheck(own_reply=every_byte[::-1])
    one, two = await meet(world, dialer_check, listener_check)
    await one.next(PeerUp)
    await two.next(PeerUp)
    assert dialer_check.of("credentials") == [(two.peer, b"")]
    assert listener_check.of("verify") == [(one.peer, every_byte)]
    assert dialer_check.of("verify_reply") == [(two.peer, every_byte[::-1])]
    assert (
        listener_check.of("credentials")
        == listener_check.of("verify_reply")
        == dialer_check.of("verify")
        == []
    )
    one.transport.send(two.peer, b"hello")
    assert (await two.next(Frame)).data == b"hello"


async def test_nothing_to_say_at_the_gate_is_fine(world: World) -> None:
    one, two = await meet(world, ScriptedCheck(own_credentials=b""), ScriptedCheck(own_reply=b""))
    await one.next(PeerUp)
    await two.next(PeerUp)


async def test_whom_the_gate_lets_not_in_gets_no_link_and_no_word(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    listener_check = ScriptedCheck(own_reply=None)
    with caplog.at_level(logging.WARNING):
        one, two = await meet(world, ScriptedCheck(), listener_check)
        assert await refused(one, two) == LinkFailure.NOT_ADMITTED
    assert listener_check.of("verify") == [(one.peer, b"let me in")]
    listener_check.own_reply = b"changed my mind"
    await world.link(one, two)


async def test_a_gate_that_doesn_t_trust_who_let_us_in_ends_it_on_both_sides(world: World) -> None:
    dialer_check = ScriptedCheck(reply_error="none of ours")
    one, two = await meet(world, dialer_check, ScriptedCheck(own_reply=b"I am anybody"))
    assert (await one.next(DialFailed)).reason == "none of ours"
    assert dialer_check.of("verify_reply") == [(two.peer, b"I am anybody")]
    assert one.all(PeerUp) == []
    # It may have believed in a link for a moment.
    await asyncio.sleep(QUIET_S)
    await two.until(lambda: len(two.all(PeerDown)) == len(two.all(PeerUp)))
    assert two.transport.traffic() == {}
    assert two.all(Frame) == []
    assert len(two.all(PeerUp)) <= 1


async def test_swarms_with_different_tags_never_meet(world: World) -> None:
    dialer_check = ScriptedCheck(tag="0123456789abcdef")
    listener_check = ScriptedCheck(tag="fedcba9876543210")
    one, two = await meet(world, dialer_check, listener_check)
    assert await refused(one, two) == LinkFailure.OTHER_PROTOCOL
    assert dialer_check.of("credentials") == listener_check.of("verify") == [], (
        "nothing of the swarm was said"
    )


@pytest.mark.parametrize(
    "tags", [("0123456789abcdef", ""), ("", "0123456789abcdef")], ids=["to open", "to invited"]
)
async def test_an_open_and_an_invited_swarm_never_meet(world: World, tags: tuple[str, str]) -> None:
    one, two = await meet(world, ScriptedCheck(tag=tags[0]), ScriptedCheck(tag=tags[1]))
    assert await refused(one, two) == LinkFailure.OTHER_PROTOCOL


async def test_the_same_tag_meets(world: World) -> None:
    one, two = await meet(
        world, ScriptedCheck(tag="0123456789abcdef"), ScriptedCheck(tag="0123456789abcdef")
    )
    await one.next(PeerUp)
    await two.next(PeerUp)


async def test_whom_we_shut_out_we_don_t_dial(world: World) -> None:
    dialer_check = ScriptedCheck(is_allowed=False)
    listener_check = ScriptedCheck()
    one, two = await meet(world, dialer_check, listener_check)
    assert await refused(one, two) == LinkFailure.BANNED
    assert dialer_check.of("credentials") == []
    assert listener_check.calls == [], "nobody was dialed"


async def test_who_is_shut_out_is_not_heard(world: World) -> None:
    listener_check = ScriptedCheck(is_allowed=False)
    one, two = await meet(world, ScriptedCheck(), listener_check)
    assert await refused(one, two) == LinkFailure.NOT_ADMITTED
    assert listener_check.of("verify") == [], "what it says isn't even looked at"
    assert listener_check.of("allows")[0][0] == one.peer


async def test_more_than_fits_through_the_gate_harms_nobody(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    dialer_check = ScriptedCheck(own_credentials=bytes(CREDENTIALS_BYTES_MAX + 1))
    listener_check = ScriptedCheck()
    with caplog.at_level(logging.CRITICAL):
        one, two = await meet(world, dialer_check, listener_check)
        assert await refused(one, two)
    assert listener_check.of("verify") == []
    dialer_check.own_credentials = b"shorter"
    await world.link(one, two)


async def test_an_answer_that_doesn_t_fit_harms_nobody(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    dialer_check = ScriptedCheck()
    listener_check = ScriptedCheck(own_reply=bytes(CREDENTIALS_BYTES_MAX + 1))
    with caplog.at_level(logging.CRITICAL):
        one, two = await meet(world, dialer_check, listener_check)
        assert await refused(one, two)
    assert dialer_check.of("verify_reply") == []
    listener_check.own_reply = b"shorter"
    await world.link(one, two)


async def test_both_sides_dial_at_once_through_gates(world: World) -> None:
    checks = ScriptedCheck(tag="0123456789abcdef"), ScriptedCheck(tag="0123456789abcdef")
    one = await world.node(1, admission=checks[0])
    two = await world.node(2, admission=checks[1])
    one.transport.dial(two.peer, two.transport.addresses)
    two.transport.dial(one.peer, one.transport.addresses)
    await one.until(lambda: one.transport.send(two.peer, b"1"))
    await two.until(lambda: two.transport.send(one.peer, b"2"))
    await one.until(lambda: Frame(two.peer, b"2") in one.events)
    await two.until(lambda: Frame(one.peer, b"1") in two.events)
