"""The contract between a transport and its admission check, for both transports."""

import asyncio
import logging
from dataclasses import dataclass, field

import pytest

from p2pnode.network.admission import CREDENTIALS_BYTES_MAX
from p2pnode.protocols.api.events import DialFailed, Frame, PeerDown, PeerUp
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.status.link_failures import LinkFailure
from tests.support.transports import Node, World

pytestmark = pytest.mark.realtime

QUIET_S = 0.3  # after a refusal, to catch late events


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

    def would_admit(self, peer: PeerId, credentials: bytes) -> bool:
        return self.own_reply is not None

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        self.calls.append(("verify_reply", peer, reply))
        return self.reply_error

    def of(self, what: str) -> list[tuple[PeerId, bytes]]:
        return [(peer, data) for verb, peer, data in self.calls if verb == what]


async def meet(
    world: World, dialer_check: ScriptedCheck, listener_check: ScriptedCheck
) -> tuple[Node, Node]:
    """Make a node with `dialer_check` dial a node with `listener_check`."""
    alice = await world.node(1, admission=dialer_check)
    bob = await world.node(2, admission=listener_check)
    alice.transport.dial(bob.peer, bob.transport.addresses)
    return alice, bob


async def refused(alice: Node, bob: Node) -> str:
    """Return why the dial failed, after checking that neither side has a link or an event."""
    failed = await alice.next(DialFailed)
    await asyncio.sleep(QUIET_S)
    for node in (alice, bob):
        assert [event for event in node.events if event is not failed] == []
        assert node.transport.traffic() == {}
    assert failed.peer == bob.peer
    return failed.reason


async def test_credentials_and_reply_arrive_intact(
    world: World,
) -> None:
    every_byte = bytes(range(256)) * (CREDENTIALS_BYTES_MAX // 256)
    dialer_check = ScriptedCheck(own_credentials=every_byte)
    listener_check = ScriptedCheck(own_reply=every_byte[::-1])
    alice, bob = await meet(world, dialer_check, listener_check)
    await alice.next(PeerUp)
    await bob.next(PeerUp)
    assert dialer_check.of("credentials") == [(bob.peer, b"")]
    assert listener_check.of("verify") == [(alice.peer, every_byte)]
    assert dialer_check.of("verify_reply") == [(bob.peer, every_byte[::-1])]
    assert (
        listener_check.of("credentials")
        == listener_check.of("verify_reply")
        == dialer_check.of("verify")
        == []
    )
    alice.transport.send(bob.peer, b"hello")
    assert (await bob.next(Frame)).data == b"hello"


async def test_empty_credentials_are_accepted(world: World) -> None:
    alice, bob = await meet(world, ScriptedCheck(own_credentials=b""), ScriptedCheck(own_reply=b""))
    await alice.next(PeerUp)
    await bob.next(PeerUp)


async def test_refused_peer_gets_no_link(world: World, caplog: pytest.LogCaptureFixture) -> None:
    listener_check = ScriptedCheck(own_reply=None)
    with caplog.at_level(logging.WARNING):
        alice, bob = await meet(world, ScriptedCheck(), listener_check)
        assert await refused(alice, bob) == LinkFailure.NOT_ADMITTED
    assert listener_check.of("verify") == [(alice.peer, b"let me in")]
    listener_check.own_reply = b"changed my mind"
    await world.link(alice, bob)


async def test_rejected_reply_closes_both_sides(world: World) -> None:
    dialer_check = ScriptedCheck(reply_error="none of ours")
    alice, bob = await meet(world, dialer_check, ScriptedCheck(own_reply=b"I am anybody"))
    assert (await alice.next(DialFailed)).reason == "none of ours"
    assert dialer_check.of("verify_reply") == [(bob.peer, b"I am anybody")]
    assert alice.all(PeerUp) == []
    # It may briefly have reported a link.
    await asyncio.sleep(QUIET_S)
    await bob.until(lambda: len(bob.all(PeerDown)) == len(bob.all(PeerUp)))
    assert bob.transport.traffic() == {}
    assert bob.all(Frame) == []
    assert len(bob.all(PeerUp)) <= 1


async def test_different_tags_never_link(world: World) -> None:
    dialer_check = ScriptedCheck(tag="0123456789abcdef")
    listener_check = ScriptedCheck(tag="fedcba9876543210")
    alice, bob = await meet(world, dialer_check, listener_check)
    assert await refused(alice, bob) == LinkFailure.OTHER_PROTOCOL
    assert dialer_check.of("credentials") == listener_check.of("verify") == [], (
        "nothing about the swarm was revealed"
    )


@pytest.mark.parametrize(
    "tags", [("0123456789abcdef", ""), ("", "0123456789abcdef")], ids=["to open", "to invited"]
)
async def test_open_and_private_swarms_never_link(world: World, tags: tuple[str, str]) -> None:
    alice, bob = await meet(world, ScriptedCheck(tag=tags[0]), ScriptedCheck(tag=tags[1]))
    assert await refused(alice, bob) == LinkFailure.OTHER_PROTOCOL


async def test_equal_tags_link(world: World) -> None:
    alice, bob = await meet(
        world, ScriptedCheck(tag="0123456789abcdef"), ScriptedCheck(tag="0123456789abcdef")
    )
    await alice.next(PeerUp)
    await bob.next(PeerUp)


async def test_banned_peer_is_not_dialed(world: World) -> None:
    dialer_check = ScriptedCheck(is_allowed=False)
    listener_check = ScriptedCheck()
    alice, bob = await meet(world, dialer_check, listener_check)
    assert await refused(alice, bob) == LinkFailure.BANNED
    assert dialer_check.of("credentials") == []
    assert listener_check.calls == [], "no peer was dialed"


async def test_banned_peers_credentials_are_not_checked(world: World) -> None:
    listener_check = ScriptedCheck(is_allowed=False)
    alice, bob = await meet(world, ScriptedCheck(), listener_check)
    assert await refused(alice, bob) == LinkFailure.NOT_ADMITTED
    assert listener_check.of("verify") == [], "its credentials are not checked"
    assert listener_check.of("allows")[0][0] == alice.peer


async def test_oversized_credentials_fail_only_that_dial(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    dialer_check = ScriptedCheck(own_credentials=bytes(CREDENTIALS_BYTES_MAX + 1))
    listener_check = ScriptedCheck()
    with caplog.at_level(logging.CRITICAL):
        alice, bob = await meet(world, dialer_check, listener_check)
        assert await refused(alice, bob)
    assert listener_check.of("verify") == []
    dialer_check.own_credentials = b"shorter"
    await world.link(alice, bob)


async def test_oversized_reply_fails_only_that_dial(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    dialer_check = ScriptedCheck()
    listener_check = ScriptedCheck(own_reply=bytes(CREDENTIALS_BYTES_MAX + 1))
    with caplog.at_level(logging.CRITICAL):
        alice, bob = await meet(world, dialer_check, listener_check)
        assert await refused(alice, bob)
    assert dialer_check.of("verify_reply") == []
    listener_check.own_reply = b"shorter"
    await world.link(alice, bob)


async def test_simultaneous_dials_pass_both_checks(world: World) -> None:
    checks = ScriptedCheck(tag="0123456789abcdef"), ScriptedCheck(tag="0123456789abcdef")
    alice = await world.node(1, admission=checks[0])
    bob = await world.node(2, admission=checks[1])
    alice.transport.dial(bob.peer, bob.transport.addresses)
    bob.transport.dial(alice.peer, alice.transport.addresses)
    await alice.until(lambda: alice.transport.send(bob.peer, b"1"))
    await bob.until(lambda: bob.transport.send(alice.peer, b"2"))
    await alice.until(lambda: Frame(bob.peer, b"2") in alice.events)
    await bob.until(lambda: Frame(alice.peer, b"1") in bob.events)
