"""Feed each parser that non-members can reach the most expensive message that its limits allow.

No message may cost more than 20 ms of CPU time (invariant S10). Non-members are whoever connects to
the node, whoever answers its dials, and the whole local network. They reach these parsers:

* multistream-select (32 lines of 1 KiB): `REQUESTS`, and `libp2p/test_strangers.py`.
* Noise (1 KiB, Ed25519 keys only): `HANDSHAKES`, in both directions.
* Yamux (windows, 128 frames without data): `FLOODS`, and `libp2p/test_yamux.py`.
* Ping (20 per second) and identify: `REQUESTS`.
* Circuits, AutoNAT and hole punching (4 KiB, four addresses): `REQUESTS`.
* DHT requests (16 KiB, eight addresses): `REQUESTS`.
* The link's hello with its credentials (1 KiB): `REQUESTS`.
* A relay's DHT responses (256 KiB, 64 addresses) and identify responses (4 KiB).
* Multicast DNS (2 KiB per packet).
* UPnP responses (in a separate process): `libp2p/test_upnp.py`.
* HTTP for metrics and the dashboard (40 headers of 8 KiB): `test_prometheus.py`.

The control socket has mode 0600, and frames on a link come from admitted peers.
"""

import asyncio
import os
import socket
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import pairwise
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from google.protobuf.message import Message

from p2pnode._bundled.libp2p.abc import INetStream
from p2pnode._bundled.libp2p.crypto import ed25519
from p2pnode._bundled.libp2p.crypto.keys import KeyType
from p2pnode._bundled.libp2p.crypto.pb import crypto_pb2
from p2pnode._bundled.libp2p.custom_types import TProtocol
from p2pnode._bundled.libp2p.host.autonat.pb.autonat_pb2 import Message as NatMessage
from p2pnode._bundled.libp2p.identity.identify.pb.identify_pb2 import Identify
from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message as KadMessage
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, PeerId, StopMessage
from p2pnode._bundled.libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from p2pnode._bundled.libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from p2pnode._bundled.libp2p.utils.varint import encode_varint_prefixed
from p2pnode.network.access.keyring import KEYS_MAX, PROOF_BYTES, Keyring, create_keyring
from p2pnode.network.access.policy import Access
from p2pnode.network.discovery.mdns import SERVICE, Mdns, encode_txt_record, swarm_tag
from p2pnode.network.libp2p.host.host import disconnect
from p2pnode.network.libp2p.links.handshake import LinkHello, link_protocols
from p2pnode.network.libp2p.services.dht_client import DhtClient, Lookup
from p2pnode.network.libp2p.services.dht_server import KadLimits
from p2pnode.network.libp2p.services.relay_client import observed_endpoint
from p2pnode.network.libp2p.services.relay_server import RelayLimits
from p2pnode.protocols.api.events import DialFailed
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import KEY_BYTES, SIGNATURE_BYTES, Identity
from p2pnode.protocols.wire.members import EXPIRY_MAX, INVITATION_KEY_BYTES, INVITE_TERMS
from p2pnode.status.link_failures import LinkFailure
from tests.support.attacked_node import SCALE, port
from tests.support.cpu import slowdown
from tests.support.hostile_client import ACK, DATA, PING, RST, SYN, WINDOW, Stranger, line, yamux
from tests.support.namespaces import namespace as namespace
from tests.support.relays import Relays, ask, inner
from tests.support.transports import Node, seed
from tests.support.waiting import until

pytestmark = pytest.mark.realtime

COST_S_MAX = 0.020
TRIES = 3  # Use the minimum, to exclude the effect of machine load.
Talk = Callable[[Stranger], object]


def many_keys() -> Keyring:
    """A swarm with the maximum number of bans."""
    ring = create_keyring(Identity(seed(9)), "greenhouse")
    while len(ring.keys) < KEYS_MAX:
        ring = ring.plus((ring.new_key(),))
    return ring


KEYS_OF_SWARM = many_keys()


def clock_of(node: Node) -> Callable[[], float]:
    """Return a clock for the CPU time of the node's network thread."""
    return partial(
        time.clock_gettime, time.pthread_getcpuclockid(inner(node)._thread._thread.ident)
    )


async def cost(node: Node, before: Talk, message: Talk) -> float:
    """Return the network thread's seconds for `message` on an unshared core.

    `message` must wait for an answer or the end.
    """
    clock = clock_of(node)

    def one_try() -> float:
        stranger = Stranger(port(node))
        with stranger.socket:
            before(stranger)
            began = clock()
            try:
                message(stranger)
            except TimeoutError:
                raise
            except OSError, EOFError:  # the node closed the connection
                pass
            return (clock() - began) / slowdown()

    return min([await asyncio.to_thread(one_try) for _ in range(TRIES)])


@pytest.fixture
async def world() -> AsyncIterator[Relays]:
    made = Relays()
    yield made
    await made.close()


@pytest.fixture
async def node(world: Relays) -> Node:
    """A node with every service enabled."""
    admission = Access(Identity(seed(9)), KEYS_OF_SWARM, Roster(KEYS_OF_SWARM.swarm_id))
    return await world.relay(limits=RelayLimits(dial_back_pause_s=1e-9), admission=admission)


# --- handshakes -----------------------------------------------------------------------------------


def rsa_key(size: int) -> bytes:
    """Return a private key with primes of the given size and a one-byte modulus.

    The parser starts by inverting one prime modulo the other.
    """

    def der(tag: int, content: bytes) -> bytes:
        if len(content) < 0x80:
            return bytes([tag, len(content)]) + content
        return bytes([tag, 0x82]) + len(content).to_bytes(2, "big") + content

    primes = [int.from_bytes(os.urandom(size), "big") | 1 for _ in "pq"]
    numbers = [0, 35, 5, 7, *primes, 1, 1, 1]
    integers = (der(0x02, each.to_bytes(each.bit_length() // 8 + 1, "big")) for each in numbers)
    return der(0x30, b"".join(integers))


def handshake(
    kind: int, key: bytes, extensions: int = 0, *, sign: Callable[[bytes], bytes] | None = None
) -> Callable[[bytes], bytes]:
    """Return a handshake with a key of this type, possibly unknown. Only `sign` makes it valid."""
    # Protobuf; its classes refuse unknown types.
    identity = bytes((8, kind, 18)) + encode_varint_prefixed(key)
    payload = NoiseHandshakePayload(identity_key=identity, identity_sig=b"x" * 64)
    payload.extensions.webtransport_certhashes.extend([b""] * extensions)

    def serialize(public: bytes) -> bytes:
        if sign is not None:
            payload.identity_sig = sign(b"noise-libp2p-static-key:" + public)
        return payload.SerializeToString()

    return serialize


def signed_handshakes() -> dict[str, Callable[[bytes], bytes]]:
    """Return a valid handshake for each key type of libp2p's specification."""
    der = (Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    point = (Encoding.X962, PublicFormat.CompressedPoint)
    ecdsa = {"signature_algorithm": ec.ECDSA(SHA256())}
    pkcs1 = {"padding": padding.PKCS1v15(), "algorithm": SHA256()}
    keys = {
        KeyType.Ed25519: (
            Ed25519PrivateKey.generate(),
            (Encoding.Raw, PublicFormat.Raw),
            {},
        ),
        KeyType.RSA: (rsa.generate_private_key(65537, 2048), der, pkcs1),
        KeyType.Secp256k1: (ec.generate_private_key(ec.SECP256K1()), point, ecdsa),
        KeyType.ECDSA: (ec.generate_private_key(ec.SECP256R1()), der, ecdsa),
    }
    return {
        kind.name: handshake(
            kind.value, key.public_key().public_bytes(*form), sign=partial(key.sign, **options)
        )
        for kind, (key, form, options) in keys.items()
    }


HANDSHAKES = {
    "huge RSA": handshake(crypto_pb2.KeyType.RSA, rsa_key(31_000)),
    "RSA within the limit": handshake(crypto_pb2.KeyType.RSA, bytes(900)),
    "huge Ed25519": handshake(crypto_pb2.KeyType.Ed25519, bytes(60_000)),
    "many extensions": handshake(crypto_pb2.KeyType.Ed25519, bytes(32), 30_000),
    "extensions within the limit": handshake(crypto_pb2.KeyType.Ed25519, bytes(32), 400),
    "no protobuf": lambda public: b"\xff" * 1000,
}


def secured(payload: Callable[[bytes], bytes], stranger: Stranger) -> None:
    stranger.secure(b"", payload)
    stranger.raw(1)


async def test_inbound_handshakes_are_cheap(node: Node, caplog: pytest.LogCaptureFixture) -> None:
    costs = {
        name: await cost(node, lambda _: None, partial(secured, payload))
        for name, payload in HANDSHAKES.items()
    }
    assert max(costs.values()) < COST_S_MAX, costs
    assert 'reason="bad handshake: its key isn\'t an Ed25519 key"' in caplog.text


async def test_a_dialer_that_resets_its_connection_is_no_fault(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    def reset() -> None:
        stranger = Stranger(port(node))
        with stranger.socket:
            stranger.choose("/noise")
            stranger.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    await asyncio.to_thread(reset)
    await cost(node, lambda _: None, partial(secured, HANDSHAKES["RSA within the limit"]))
    await until(lambda: "bad handshake" in caplog.text, "the fault of the second dialer")
    assert "reset" not in "".join(caplog.messages)


@contextmanager
def impostor(payload: Callable[[bytes], bytes]) -> Iterator[str]:
    """Start a server that answers each dial with this handshake, and return its address."""

    def answer(server: socket.socket) -> None:
        while True:
            with suppress(EOFError, ConnectionError), server.accept()[0] as accepted:
                secured_by = Stranger(0, accepted=accepted)
                secured_by.secure(b"", payload, dialed=False)

    with socket.create_server(("127.0.0.1", 0)) as server:
        answering = asyncio.get_running_loop().run_in_executor(None, answer, server)
        yield f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)
    answering.add_done_callback(lambda done: done.exception())


async def test_outbound_handshakes_are_cheap(node: Node) -> None:
    clock = clock_of(node)
    costs = dict[str, float]()
    reasons = set[str]()
    for name, payload in HANDSHAKES.items():
        with impostor(payload) as address:
            tries = []
            for _ in range(TRIES):
                count = len(node.all(DialFailed))
                began = clock()
                node.transport.dial(Identity(seed(5)).peer, (address,))
                reasons.add((await node.next(DialFailed, count + 1)).reason)
                tries.append((clock() - began) / slowdown())
        costs[name] = min(tries)
    assert max(costs.values()) < COST_S_MAX, costs
    assert any("its key isn't an Ed25519 key" in reason for reason in reasons)
    assert LinkFailure.INTERNAL_ERROR not in reasons


@pytest.mark.long
async def test_only_ed25519_keys_pass_handshake(node: Node) -> None:
    """Tries each key type that py-libp2p knows, and one that it does not."""
    count = 10 * SCALE**2
    payloads = signed_handshakes()
    payloads |= {
        f"type {kind}": handshake(kind, bytes(32))
        for kind in (KeyType.ECC_P256.value, KeyType.X25519.value, 99)
    }

    def shake(payload: Callable[[bytes], bytes]) -> bool:
        stranger = Stranger(port(node))
        with stranger.socket:
            try:
                stranger.secure(b"", payload)
                stranger.choose("/yamux/1.0.0")
            except EOFError, ConnectionError:
                return False
            return True

    clock = clock_of(node)
    for name, payload in payloads.items():
        cpu = clock()
        through = await asyncio.to_thread(
            lambda payload=payload: sum(shake(payload) for _ in range(count))
        )
        cpu = (clock() - cpu) / slowdown()
        assert through == (count if name == "Ed25519" else 0), name
        assert cpu / count < COST_S_MAX


# --- streams --------------------------------------------------------------------------------------

IDENTITY = os.urandom(32)
LONG_NUMBER = b"\xff" * 3900 + b"\x01"  # a varint that begins an address


def dns(name: str, size: int = 124) -> bytes:
    """Return the binary multiaddr of a DNS name that repeats this text to the given size."""
    text = name.encode()
    return b"\x35" + encode_varint_prefixed(text * (size // len(text)))


def asks(protocol: str, *messages: Message) -> Talk:
    """Open a stream, send these messages at once, and wait for an answer."""

    def talk(stranger: Stranger) -> None:
        payload = b"".join(
            encode_varint_prefixed(message.SerializeToString()) for message in messages
        )
        stranger.stream(1, line("/multistream/1.0.0") + line(protocol) + payload)
        received = b""
        while piece := stranger.answer(1):
            received += piece
            if len(received) > len(line("/multistream/1.0.0") + line(protocol)):
                break

    return talk


def announces(*addresses: bytes) -> tuple[KadMessage, KadMessage]:
    """Announce these addresses 20 times, then send a request that gets a response."""
    announcement = KadMessage(type=KadMessage.ADD_PROVIDER, key=b"k" * 34)
    for _ in range(20):
        announcement.providerPeers.add(id=ed25519_id(IDENTITY), addrs=addresses)
    assert announcement.ByteSize() < KadLimits().request_bytes_max
    return announcement, KadMessage(type=KadMessage.PING)


def ed25519_id(identity: bytes) -> bytes:
    return bytes(ID.from_pubkey(ed25519.create_new_key_pair(identity).public_key).to_bytes())


def dial_back(*addresses: bytes) -> NatMessage:
    request = NatMessage(type=NatMessage.DIAL)
    request.dial.peer.addrs.extend(addresses)
    return request


def greets(stranger: Stranger) -> None:
    """Send a hello that falsely claims to have all keys and an invitation."""
    control, bulk = link_protocols(KEYS_OF_SWARM.tag)
    proofs = b"".join(key.id + bytes(PROOF_BYTES) for key in KEYS_OF_SWARM.keys)
    signed = (
        bytes(KEY_BYTES + INVITATION_KEY_BYTES)
        + INVITE_TERMS.pack(0, EXPIRY_MAX, 0)
        + bytes(2 * SIGNATURE_BYTES)
    )
    invitation = signed + bytes(PROOF_BYTES)
    hello = LinkHello(bytes(16), 1, bytes((1, KEYS_MAX)) + proofs + b"\x01" + invitation + b"\x00")
    stranger.stream(3, line("/multistream/1.0.0") + line(bulk))
    stranger.stream(1, line("/multistream/1.0.0") + line(control) + hello.encode())
    while stranger.answer(1):
        pass


def sends_lines(text: str) -> Talk:
    def talk(stranger: Stranger) -> None:
        stranger.stream(1, line("/multistream/1.0.0") + line(text) * 10_000)
        while stranger.answer(1):
            pass

    return talk


def pings(stranger: Stranger) -> None:
    stranger.stream(1, line("/multistream/1.0.0") + line("/ipfs/ping/1.0.0") + bytes(32 * 1000))
    received = 0
    while received < 32 * 5:  # the others are answered later, a few each second
        received += len(stranger.answer(1))


def floods(frame: bytes) -> Talk:
    """Fill a Noise message with frames, and wait for the response to a ping sent after them."""

    def talk(stranger: Stranger) -> None:
        stranger.send(frame * (65_000 // len(frame)) + yamux(PING, SYN, 0, 77))
        while struct.unpack(">BBHII", stranger.read(12))[1:] != (PING, ACK, 0, 77):
            pass

    return talk


HOP = "/libp2p/circuit/relay/0.2.0/hop"
STOP = "/libp2p/circuit/relay/0.2.0/stop"
MANY = PeerId(id=b"x", addrs=[b""] * 1900)
REQUESTS: dict[str, Talk] = {
    "list all protocols, again and again": sends_lines("ls"),
    "unknown protocols": sends_lines("x"),
    "pings": pings,
    "identify": asks("/ipfs/id/1.0.0"),
    "reserve": asks(HOP, HopMessage(type=HopMessage.RESERVE, peer=MANY)),
    "connect to a long name": asks(
        HOP, HopMessage(type=HopMessage.CONNECT, peer=PeerId(id=b"x" * 4000))
    ),
    "a circuit": asks(STOP, StopMessage(type=StopMessage.CONNECT, peer=MANY)),
    "dial back a long number": asks("/libp2p/autonat/1.0.0", dial_back(LONG_NUMBER)),
    "dial back long names": asks("/libp2p/autonat/1.0.0", dial_back(*[dns("\u0660", 980)] * 4)),
    "dial back a thousand protocols": asks("/libp2p/autonat/1.0.0", dial_back(b"\xcc\x03" * 1900)),
    "punch a hole": asks(
        "/libp2p/dcutr", HolePunch(type=HolePunch.CONNECT, ObsAddrs=[LONG_NUMBER])
    ),
    "announce names": asks("/ipfs/kad/1.0.0", *announces(*[dns("a.")] * 6)),
    "announce names in other letters": asks("/ipfs/kad/1.0.0", *announces(*[dns("\u0660")] * 6)),
    "announce a thousand protocols": asks("/ipfs/kad/1.0.0", *announces(*[b"\xcc\x03" * 60] * 6)),
    "greet": greets,
}
FLOODS: dict[str, Talk] = {
    "answers to no ping": floods(yamux(PING, ACK, 0, 1)),
    "pings": floods(yamux(PING, SYN, 0, 1)),
    "frames of no type": floods(yamux(9, 0, 0, 0)),
    "a stream opened again": floods(yamux(WINDOW, SYN, 1, 0)),
    "a stream opened and closed": floods(yamux(WINDOW, SYN, 1, 0) + yamux(DATA, RST, 1, 0)),
    "credit for no stream": floods(yamux(WINDOW, 0, 9, 1)),
    "data for no stream": floods(yamux(DATA, 0, 9, 0)),
}


@pytest.mark.long
async def test_requests_from_non_members_are_cheap(node: Node) -> None:
    costs = dict[str, float]()
    for name, talk in (REQUESTS | FLOODS).items():
        costs[name] = await cost(node, lambda stranger: stranger.mux(IDENTITY), talk)
    print({name: f"{1e3 * seconds:.1f} ms" for name, seconds in costs.items()})
    assert max(costs.values()) < COST_S_MAX, costs


# --- answers --------------------------------------------------------------------------------------


def respond_with(node: Node, protocol: str, answer: bytes) -> None:
    """Make `node` send this response to every request in this protocol."""

    async def serve(stream: INetStream) -> None:
        await stream.write(answer)
        await stream.close()

    inner(node)._engine.host.set_stream_handler(TProtocol(protocol), serve)


def providers(address: bytes) -> bytes:
    """Return a DHT response with as many providers and servers as are accepted."""
    answer = KadMessage(type=KadMessage.GET_PROVIDERS)
    for number in range(20):
        for field in (answer.providerPeers, answer.closerPeers):
            field.add(id=ed25519_id(seed(number)), addrs=[address] * 40)
    assert answer.ByteSize() < KadLimits().answer_bytes_max
    return encode_varint_prefixed(answer.SerializeToString())


async def test_relay_responses_are_cheap(world: Relays) -> None:
    relay = await world.relay(8)
    node = await world.add(1)
    dht = DhtClient(inner(node)._engine, (), tuple, serves=False)
    costs = dict[str, float]()

    async def tried(name: str, question: Callable[[Any, Any], Awaitable[object]]) -> None:
        async def talk(host: Any, connection: Any) -> list[float]:
            times = [time.thread_time()]  # of the node's network thread
            for _ in range(TRIES):
                await question(host, connection)
                times.append(time.thread_time())
            await disconnect(connection)
            return [after - before for before, after in pairwise(times)]

        costs[name] = min(await ask(node, relay, talk)) / slowdown()

    async def look_up(host: Any, connection: Any) -> None:
        Lookup(b"k" * 34, (), host.get_id()).add_answer(
            await dht._query(connection, b"k" * 34), dht.limits
        )

    async def where_are_we(host: Any, connection: Any) -> None:
        assert await observed_endpoint(connection) is None

    for name, address in {
        "names": dns("a."),
        "other letters": dns("\u0660"),
        "protocols": b"\xcc\x03" * 60,
    }.items():
        respond_with(relay, "/ipfs/kad/1.0.0", providers(address))
        await tried(f"providers: {name}", look_up)
    for name, address in {
        "long number": LONG_NUMBER,
        "protocols": b"\xcc\x03" * 1900,
        "half an address": b"\xff",
    }.items():
        respond_with(
            relay,
            "/ipfs/id/1.0.0",
            encode_varint_prefixed(Identify(observed_addr=address).SerializeToString()),
        )
        await tried(f"our address: {name}", where_are_we)
    print({name: f"{1e3 * seconds:.1f} ms" for name, seconds in costs.items()})
    assert max(costs.values()) < COST_S_MAX, costs


# --- the local network ----------------------------------------------------------------------------


def packet(first: bytes, then: Callable[[int], bytes], size: int) -> bytes:
    """Return a multicast DNS response of the given size.

    It has one record, and others that may point to that record's name at offset 12.
    """
    records = [first]
    while 12 + sum(map(len, records)) + len(more := then(len(records))) <= size:
        records.append(more)
    return struct.pack(">6H", 0, 0x8400, 0, len(records), 0, 0) + b"".join(records)


def record(name: bytes, kind: int, data: bytes) -> bytes:
    return name + struct.pack(">HHIH", kind, 0x8001, 4500, len(data)) + data


POINTER = b"\xc0\x0c"
# The record types that a name could have.
ALL_TYPES = b"".join(bytes((window, 32)) + b"\xff" * 32 for window in range(256))
PACKETS: dict[str, Callable[[bytes, int], bytes]] = {
    "instances": lambda service, size: packet(
        record(service, 12, b"\x01x" + POINTER),
        lambda number: record(POINTER, 12, b"\x04" + os.urandom(2).hex().encode() + POINTER),
        size,
    ),
    "instances of a hundred labels": lambda service, size: packet(
        record(service, 12, b"\x01a" * 100 + POINTER),
        lambda number: record(
            POINTER,
            12,
            b"\x04"
            + os.urandom(2).hex().encode()
            + struct.pack(">H", 0xC000 | 12 + len(service) + 10),
        ),
        size,
    ),
    "types": lambda service, size: packet(
        record(service, 47, POINTER + ALL_TYPES[: (size - 80) // 34 * 34]),
        lambda number: bytes(size),
        size,
    ),
}


async def test_mdns_packets_are_cheap(namespace: None) -> None:
    found: list[str] = []
    service = (
        b"".join(bytes((len(label),)) + label.encode() for label in SERVICE.rstrip(".").split("."))
        + b"\0"
    )
    mdns = Mdns(Identity(seed(1)).peer, b"r" * 20, lambda: ["/ip4/127.0.0.1/tcp/4001"])
    costs = dict[str, float]()
    async with mdns.announced(found.extend):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as shouter:
            shouter.setsockopt(
                socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton("127.0.0.1")
            )
            for name, make in PACKETS.items():
                for size in (2040, 8960):
                    tries = []
                    for number in range(TRIES):
                        before = len(found)
                        began = time.thread_time()
                        shouter.sendto(make(service, size - number), ("224.0.0.251", 5353))
                        instance = b"\x08" + os.urandom(4).hex().encode() + POINTER
                        text = encode_txt_record(
                            swarm_tag(b"r" * 20),
                            [f"/ip4/127.0.0.1/tcp/{len(found) + 1}/p2p/x"],
                        )
                        honest = record(service, 12, instance) + record(instance, 16, text)
                        shouter.sendto(
                            struct.pack(">6H", 0, 0x8400, 0, 2, 0, 0) + honest,
                            ("224.0.0.251", 5353),
                        )
                        await until(lambda before=before: len(found) > before)
                        tries.append((time.thread_time() - began) / slowdown())
                    costs[f"{name}, {size} bytes"] = min(tries)
    print({name: f"{1e3 * seconds:.1f} ms" for name, seconds in costs.items()})
    assert max(costs.values()) < COST_S_MAX, costs
