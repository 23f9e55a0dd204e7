"""Real multicast DNS on loopback, in a separate network namespace if privileges allow."""

import asyncio
import os
import random
import socket
import struct
import subprocess
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest
import zeroconf._core
from hypothesis import given
from hypothesis import strategies as st
from zeroconf.asyncio import AsyncServiceInfo, AsyncZeroconf

from p2pnode.network.discovery import mdns
from p2pnode.network.discovery.mdns import (
    SERVICE,
    STRING_BYTES_MAX,
    WAITING_MAX,
    Mdns,
    MdnsError,
    encode_txt_record,
    multicast_interfaces,
    parse_txt_record,
    swarm_tag,
)
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from tests.support.cpu import slowdown
from tests.support.namespaces import namespace as namespace
from tests.support.namespaces import shell
from tests.support.waiting import COME_S, NEVER_S, until

RENDEZVOUS = b"r" * 20
OTHER = b"o" * 20
GROUP = ("224.0.0.251", 5353)


@pytest.fixture(autouse=True)
def short_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten name probing, because no names can conflict here.

    RFC 6762 requires probing a name for 0.75 s before announcing it, and zeroconf takes two
    seconds.
    """
    monkeypatch.setattr(zeroconf._core, "_PROBE_RANDOM_DELAY_INTERVAL", (1, 5), raising=False)
    for name in ("_CHECK_TIME", "_REGISTER_TIME", "_UNREGISTER_TIME"):
        monkeypatch.setattr(zeroconf._core, name, 20, raising=False)


def peer(number: int) -> PeerId:
    return Identity(number.to_bytes(32, "big")).peer


def address(number: int, where: str = "/ip4/127.0.0.1/tcp/4001") -> str:
    return f"{where}/p2p/{peer_text(peer(number))}"


class Recorder:
    """Records what a source reports."""

    def __init__(self) -> None:
        self.found: list[str] = []
        self.calls = 0

    def __call__(self, addresses: Any) -> None:
        self.calls += 1
        self.found.extend(addresses)


@asynccontextmanager
async def on_air(number: int, rendezvous: bytes = RENDEZVOUS) -> AsyncIterator[Recorder]:
    recorder = Recorder()
    source = Mdns(peer(number), rendezvous, lambda: [address(number)])
    task = asyncio.create_task(source.listen(recorder))
    try:
        yield recorder
        assert not task.done(), task
    finally:
        task.cancel()
        await asyncio.wait((task,), timeout=COME_S)
        assert task.cancelled()


@pytest.mark.realtime
async def test_members_find_each_other_and_no_other_swarm(
    namespace: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mdns, "CHECK_S", NEVER_S)  # The first announcement must be enough.
    async with on_air(1) as alice, on_air(3, OTHER) as stranger:
        await until(lambda: alice.calls and stranger.calls)
        async with on_air(2) as bob:
            await until(lambda: alice.found and bob.found)
            await asyncio.sleep(0.5)
    assert set(alice.found) == {address(2)}
    assert set(bob.found) == {address(1)}
    assert stranger.found == []


@pytest.mark.realtime
@pytest.mark.third_party
async def test_announcement_interoperates_with_py_libp2p(namespace: None) -> None:
    """The other side uses py-libp2p's listener and broadcaster."""
    pytest.importorskip("libp2p", reason="pip install --no-deps -r constraints.txt")
    from libp2p.discovery.events.peerDiscovery import peerDiscovery
    from libp2p.discovery.mdns.broadcaster import PeerBroadcaster
    from libp2p.discovery.mdns.listener import PeerListener
    from libp2p.peer.peerstore import PeerStore
    from zeroconf import Zeroconf

    discovered: list[Any] = []
    peerDiscovery.register_peer_discovered_handler(discovered.append)

    def start_libp2p() -> tuple[Any, ...]:
        zeroconf = Zeroconf(interfaces=["127.0.0.1"])
        name = f"{'a' * 32}.{SERVICE}"
        speaker = PeerBroadcaster(
            zeroconf, SERVICE, name, peer_text(peer(9)), 4009, ["/ip4/127.0.0.1/tcp/4009"]
        )
        speaker.register()
        return zeroconf, PeerListener(PeerStore(), zeroconf, SERVICE, name), speaker

    loop = asyncio.get_running_loop()
    here = os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    def in_our_network() -> tuple[Any, ...]:
        os.setns(here, os.CLONE_NEWNET)
        return start_libp2p()

    async with on_air(1) as alice:
        zeroconf, listener, speaker = await loop.run_in_executor(None, in_our_network)
        try:
            await until(lambda: discovered)
            await asyncio.sleep(0.3)
        finally:
            os.close(here)
            for end in (speaker.unregister, listener.stop, zeroconf.close):
                await loop.run_in_executor(None, end)
    assert str(discovered[0].peer_id) == peer_text(peer(1))
    assert [str(found) for found in discovered[0].addrs] == ["/ip4/127.0.0.1/tcp/4001"]
    assert alice.found == []


@given(st.binary(max_size=9000))
def test_arbitrary_txt_record_never_raises(text: bytes) -> None:
    assert (
        parse_txt_record(text, swarm_tag(RENDEZVOUS)) == ()
        or swarm_tag(RENDEZVOUS).encode() in text
    )


def test_txt_record_has_addresses_and_tag_but_no_rendezvous() -> None:
    tag = swarm_tag(RENDEZVOUS)
    many = [address(number) for number in range(1, 40)]
    text = encode_txt_record(tag, [many[0] + "x" * STRING_BYTES_MAX, *many])
    assert parse_txt_record(text, tag) == tuple(many[: mdns.ADDRESSES_MAX - 1])
    assert parse_txt_record(text, swarm_tag(OTHER)) == ()
    assert RENDEZVOUS not in text
    assert RENDEZVOUS.hex().encode() not in text
    assert (
        len(parse_txt_record(encode_txt_record(tag, []) + b"\x09dnsaddr=x" * 5000, tag))
        == mdns.ADDRESSES_MAX
    )


@pytest.mark.realtime
def test_multicast_uses_listen_interfaces(namespace: None) -> None:
    subprocess.run(
        "ip link add v0 type veth peer name v1 && ip link set v0 up && ip addr add 10.9.0.1/24 "
        "dev v0",
        shell=True,
        check=True,
    )
    assert multicast_interfaces([address(1)]) == ("127.0.0.1",)
    assert multicast_interfaces([address(1), "/ip4/10.9.0.1/tcp/1", "/ip4/10.9.0.2/tcp/1"]) == (
        "10.9.0.1",
    )
    for nothing in (
        [],
        ["/memory/0/p2p/x"],
        ["/ip6/::1/tcp/1"],
        ["/ip4/203.0.113.7/tcp/1"],
        ["/dns4/example.org/tcp/1"],
    ):
        with pytest.raises(MdnsError, match="no usable interface"):
            multicast_interfaces(nothing)


@pytest.mark.realtime
async def test_new_interface_is_used(namespace: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mdns, "CHECK_S", 0.1)
    listens = [address(1)]
    recorder = Recorder()
    other = Recorder()
    task = asyncio.create_task(Mdns(peer(1), RENDEZVOUS, lambda: list(listens)).listen(recorder))
    await until(lambda: recorder.calls)
    assert shell("ip link add v0 type veth peer name v1 && ip link set v0 up && ip link set v1 up")
    assert shell("ip addr add 10.9.0.1/24 dev v0")
    there = "/ip4/10.9.0.1/tcp/4001"
    task2 = asyncio.create_task(
        Mdns(peer(2), RENDEZVOUS, lambda: [address(2, there)]).listen(other)
    )
    await until(lambda: other.calls)
    assert address(1, there) not in other.found
    listens.append(address(1, there))
    await until(lambda: address(1, there) in other.found and address(2, there) in recorder.found)
    for each in (task, task2):
        each.cancel()
    await asyncio.wait((task, task2), timeout=COME_S)


@pytest.mark.realtime
async def test_occupied_port_is_reported(namespace: None) -> None:
    recorder = Recorder()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as selfish:
        selfish.bind(("0.0.0.0", 5353))
        with pytest.raises(MdnsError, match="port 5353 is held by a program that doesn't share it"):
            await Mdns(peer(1), RENDEZVOUS, lambda: [address(1)]).listen(recorder)
    async with on_air(1) as alice:
        await until(lambda: alice.calls)


@pytest.mark.realtime
async def test_early_cancellation_leaves_no_port_open(namespace: None) -> None:
    for turns in range(1, 8):
        listening = asyncio.create_task(
            Mdns(peer(1), RENDEZVOUS, lambda: (address(1),)).listen(Recorder())
        )
        for _ in range(turns):
            await asyncio.sleep(0)
        listening.cancel()
        await asyncio.wait((listening,))
        await asyncio.sleep(0.01)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as alone:
            alone.bind(("", 5353))


@pytest.mark.realtime
async def test_blocked_multicast_is_reported(
    namespace: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mdns, "OWN_ANNOUNCEMENT_S_MAX", 3.0)
    rules = (
        "add table ip t; add chain ip t in { type filter hook input priority 0; }; add rule ip t "
        "in udp dport 5353 drop"
    )
    if not shell(f"nft '{rules}'"):
        pytest.skip("no firewall to be had in a namespace here")
    with pytest.raises(MdnsError, match="allow UDP port 5353"):
        await Mdns(peer(1), RENDEZVOUS, lambda: [address(1)]).listen(Recorder())


def _name(text: str) -> bytes:
    return (
        b"".join(bytes((len(label),)) + label.encode() for label in text.rstrip(".").split("."))
        + b"\0"
    )


def _answer(records: list[tuple[str, int, bytes]]) -> bytes:
    """A multicast DNS response of (name, type, data)."""
    head = struct.pack(">6H", 0, 0x8400, 0, len(records), 0, 0)
    return head + b"".join(
        _name(name) + struct.pack(">HHIH", kind, 1, 4500, len(data)) + data
        for name, kind, data in records
    )


@pytest.mark.realtime
async def test_flood_of_services_is_bounded(
    namespace: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mdns, "RESOLVE_S_MAX", 0.05)
    made: list[mdns.MdnsBrowser] = []
    begin = mdns.MdnsBrowser.__init__

    def spy(self: mdns.MdnsBrowser, *args: Any) -> None:
        begin(self, *args)
        made.append(self)

    monkeypatch.setattr(mdns.MdnsBrowser, "__init__", spy)
    dice = random.Random(7)
    tag = swarm_tag(RENDEZVOUS)
    slowest = 0.0
    async with on_air(1) as alice:
        await until(lambda: alice.calls)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as shouter:
            shouter.setsockopt(
                socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1")
            )
            shouter.bind(("127.0.0.1", 0))
            shouter.setblocking(False)
            for number in range(4000):
                name = f"{dice.randbytes(16).hex()}.{SERVICE}"
                records = [(SERVICE, 12, _name(name))]
                if number % 2:  # half of them claim to be of our swarm, with junk for addresses
                    junk = [
                        dice.randbytes(60),
                        b"dnsaddr=" + dice.randbytes(40),
                        b"dnsaddr=/ip4/1.2.3.4/tcp/1/p2p/x",
                        b"p2pnode=" + tag.encode(),
                    ]
                    records.append((name, 16, b"".join(bytes((len(s),)) + s for s in junk)))
                with suppress(BlockingIOError):
                    shouter.sendto(
                        _answer(records) if number % 7 else dice.randbytes(dice.randrange(1200)),
                        GROUP,
                    )
                began = time.thread_time()
                await asyncio.sleep(0)
                slowest = max(slowest, time.thread_time() - began)
                assert len(made[0]._waiting) <= WAITING_MAX
                assert len(made[0]._known) <= mdns.INSTANCES_MAX
        async with on_air(2) as bob:
            await until(lambda: address(2) in alice.found and address(1) in bob.found)
        assert len(made[0]._known) > 10, "the junk did arrive"
    assert slowest / slowdown() < 5.0, "the event loop was never blocked for long"


@pytest.mark.realtime
async def test_missing_txt_record_is_resolved_later(namespace: None) -> None:
    """The name arrives alone, as from a responder that sends no additional records."""
    async with on_air(1) as alice:
        await until(lambda: alice.calls)
        shy = AsyncZeroconf(interfaces=["127.0.0.1"])
        name = f"{'b' * 32}.{SERVICE}"
        info = AsyncServiceInfo(
            "_shy._udp.local.",
            f"{'b' * 32}._shy._udp.local.",
            port=1,
            properties=b"\0",
            server="b.local.",
        )
        await shy.async_register_service(info)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(
                socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1")
            )
            sender.sendto(_answer([(SERVICE, 12, _name(name))]), GROUP)
            await asyncio.sleep(0.3)
            assert alice.found == []
            text = encode_txt_record(swarm_tag(RENDEZVOUS), [address(5)])
            sender.sendto(_answer([(name, 16, text)]), GROUP)
        await until(lambda: alice.found == [address(5)])
        await shy.async_close()


@pytest.mark.realtime
@pytest.mark.parametrize(
    "name",
    [_name("printer.example."), _name("printer.local."), b"\x3f" + b"\xff" * 63 + _name(SERVICE)],
    ids=["elsewhere", "no instance", "no text"],
)
async def test_invalid_instance_name_does_not_stop_browsing(
    namespace: None, name: bytes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """An exception in a handler stops zeroconf from reporting any other service.

    A single packet could then disable discovery for the whole session.
    """
    monkeypatch.setattr(mdns, "RESOLVE_S_MAX", 0.05)
    async with on_air(1) as alice:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as shouter:
            shouter.setsockopt(
                socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1")
            )
            while not alice.calls:
                shouter.sendto(_answer([(SERVICE, 12, name)]), GROUP)
                await asyncio.sleep(0.1)
            shy = f"{'b' * 32}.{SERVICE}"  # its TXT record is sent on request
            shouter.sendto(_answer([(SERVICE, 12, _name(shy))]), GROUP)
            await asyncio.sleep(0.3)
            shouter.sendto(
                _answer([(shy, 16, encode_txt_record(swarm_tag(RENDEZVOUS), [address(5)]))]), GROUP
            )
            await until(lambda: address(5) in alice.found)
        async with on_air(2):
            await until(lambda: address(2) in alice.found)
    assert not [entry.getMessage() for entry in caplog.records if entry.levelname == "ERROR"]
