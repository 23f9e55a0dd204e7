"""The parts of the public network's client that need no Kubo: lookups, DNS, RSA and settings."""

import random
import socket
import threading
from collections.abc import Iterator
from hashlib import sha256

import dns.asyncresolver
import dns.message
import dns.rcode
import dns.rrset
import pytest
import trio

from p2pnode._bundled.libp2p.kad_dht.pb.kademlia_pb2 import Message
from p2pnode._bundled.libp2p.peer.id import ID
from p2pnode._bundled.libp2p.security.noise.pb.noise_pb2 import NoiseHandshakePayload
from p2pnode.config.config import Config
from p2pnode.config.multiaddr import packed
from p2pnode.config.public_network import BOOTSTRAP_PEERS, check_bootstrap_address
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.libp2p.host.rsa_handshake import verify_payload
from p2pnode.network.libp2p.services.public_dht import (
    CLOSEST,
    PROVIDERS_MAX,
    QUERIES_MAX,
    IterativeLookup,
    Server,
    public_key_of,
    resolve_dnsaddr,
)

KEY = public_key_of("0123456789abcdef")
LOCATION = "/ip4/45.0.0.1/tcp/4001"
PACKED = packed(LOCATION)
FIRST, SECOND = (address.rpartition("/")[2] for address in BOOTSTRAP_PEERS[:2])


def peer(number: int) -> ID:
    return ID(b"\x12\x20" + sha256(str(number).encode()).digest())


def position(data: bytes) -> int:
    return int.from_bytes(sha256(data).digest(), "big")


def referral(peers: list[ID]) -> Message:
    response = Message(type=Message.GET_PROVIDERS)
    for referred in peers:
        response.closerPeers.add(id=referred.to_bytes(), addrs=[PACKED])
    return response


def test_lookup_finds_closest_of_20000_servers_when_a_third_is_offline() -> None:
    rng = random.Random(1)
    target = position(KEY)
    positions = {server: position(server.to_bytes()) for server in map(peer, range(20_000))}
    closest_first = sorted(positions, key=lambda server: positions[server] ^ target)
    offline = set(rng.sample(closest_first[:-1], len(positions) // 3))

    def routing_table(server: ID) -> list[ID]:
        """Return the 20 servers nearest to the key among 20 random ones per bucket."""
        own = positions[server]
        bucket = (own ^ target).bit_length()
        nearer = [other for other in positions if (positions[other] ^ own).bit_length() == bucket]
        return rng.sample(nearer, 20) if len(nearer) > 20 else closest_first[:20]

    lookup = IterativeLookup(KEY)
    lookup.add_servers([Server(closest_first[-1], LOCATION)])
    queries = 0
    while (server := lookup.next_server()) is not None:
        queries += 1
        if server.peer not in offline:
            lookup.add_response(server, referral(routing_table(server.peer)))
    expected = [server for server in closest_first if server not in offline][:CLOSEST]
    assert [server.peer for server in lookup.responded[:CLOSEST]] == expected
    assert queries < 40


def test_lookup_is_bounded_when_a_server_invents_peers() -> None:
    target = position(KEY)
    ever_closer = sorted(map(peer, range(1000)), key=lambda p: position(p.to_bytes()) ^ target)
    lookup = IterativeLookup(KEY)
    lookup.add_servers([Server(ever_closer.pop(), LOCATION)])
    queries = 0
    while (server := lookup.next_server()) is not None:
        queries += 1
        response = referral([ever_closer.pop()])
        response.providerPeers.add(id=peer(-queries).to_bytes(), addrs=[PACKED])
        lookup.add_response(server, response)
    assert queries == QUERIES_MAX
    assert len(lookup.members) == PROVIDERS_MAX


def test_lookup_uses_only_global_tcp_addresses() -> None:
    circuit = f"{LOCATION}/p2p/{FIRST}/p2p-circuit"
    unusable = [
        b"\xff" * 8,
        packed("/ip4/192.168.1.1/tcp/80"),
        packed("/ip4/127.0.0.1/tcp/22"),
        packed("/ip4/45.0.0.1/udp/4001/quic-v1"),
        packed("/dns4/router.lan/tcp/80"),
        packed(f"/ip4/10.0.0.1/tcp/80/p2p/{FIRST}/p2p-circuit"),
    ]
    response = Message(type=Message.GET_PROVIDERS)
    response.closerPeers.add(id=peer(1).to_bytes(), addrs=unusable)
    response.closerPeers.add(id=peer(2).to_bytes(), addrs=[*unusable * 3, PACKED])
    response.providerPeers.add(id=peer(3).to_bytes(), addrs=[*unusable, packed(circuit)])
    lookup = IterativeLookup(KEY)
    lookup.add_response(Server(peer(0), LOCATION), response)
    assert list(iter(lookup.next_server, None)) == [Server(peer(2), LOCATION)]
    assert lookup.members == {peer(3): [circuit]}


ZONE = {  # The layout of bootstrap.libp2p.io, with a loop and a missing name added.
    "_dnsaddr.bootstrap.test.": [
        f"/dnsaddr/a.bootstrap.test/p2p/{FIRST}",
        f"/dnsaddr/gone.bootstrap.test/p2p/{FIRST}",
        f"/dnsaddr/bootstrap.test/p2p/{FIRST}",
        f"{LOCATION}/p2p/{SECOND}",
    ],
    "_dnsaddr.a.bootstrap.test.": [
        f"/dns/a.bootstrap.test/udp/4001/quic-v1/p2p/{FIRST}",
        f"/dns/a.bootstrap.test/tcp/443/wss/p2p/{FIRST}",
        f"/dns/a.bootstrap.test/tcp/4001/p2p/{FIRST}",
    ],
}


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Serve `ZONE` on loopback, as the default resolver's only server."""

    def serve() -> None:
        while (received := server.recvfrom(512))[0]:
            query = dns.message.from_wire(received[0])
            response = dns.message.make_response(query)
            name = str(query.question[0].name)
            if texts := [f'"dnsaddr={address}"' for address in ZONE.get(name, ())]:
                response.answer.append(dns.rrset.from_text(name, 60, "IN", "TXT", *texts))
            else:
                response.set_rcode(dns.rcode.NXDOMAIN)
            server.sendto(response.to_wire(), received[1])

    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        resolver = dns.asyncresolver.Resolver(configure=False)
        resolver.port = server.getsockname()[1]
        resolver.nameservers = ["127.0.0.1"]
        monkeypatch.setattr(dns.asyncresolver, "default_resolver", resolver)
        thread = threading.Thread(target=serve)
        thread.start()
        yield
        server.sendto(b"", server.getsockname())
        thread.join()


@pytest.mark.realtime
@pytest.mark.usefixtures("name_server")
def test_dnsaddr_resolves_to_tcp_addresses_of_the_named_peer() -> None:
    first = f"/dns/a.bootstrap.test/tcp/4001/p2p/{FIRST}"
    assert set(trio.run(resolve_dnsaddr, f"/dnsaddr/bootstrap.test/p2p/{FIRST}")) == {first}
    everyone = set(trio.run(resolve_dnsaddr, "/dnsaddr/bootstrap.test"))
    assert everyone == {first, f"{LOCATION}/p2p/{SECOND}"}


@pytest.mark.third_party
def test_stock_rsa_server_must_prove_the_dialed_peer_id() -> None:
    reason = "pip install --no-deps -r constraints.txt"
    rsa = pytest.importorskip("libp2p.crypto.rsa", reason=reason)
    keys = rsa.create_new_key_pair(1024)
    server = ID.from_pubkey(keys.public_key)
    payload = NoiseHandshakePayload(
        identity_key=keys.public_key.serialize(), identity_sig=keys.private_key.sign(b"static key")
    ).SerializeToString()
    verify_payload(payload, server, signed=b"static key")
    with pytest.raises(ValueError, match="signature"):
        verify_payload(payload, server, signed=b"an attacker's static key")
    with pytest.raises(ValueError, match="peer id"):
        verify_payload(payload, peer(1), signed=b"static key")


def test_public_network_has_no_entry_point_without_the_opt_in() -> None:
    own = (f"{LOCATION}/p2p/{FIRST}",)
    assert Config().bootstrap_peers == ()
    assert Config(public_network=True).bootstrap_peers == BOOTSTRAP_PEERS
    assert Config(public_network=True, public_bootstrap=own).bootstrap_peers == own
    for address in BOOTSTRAP_PEERS:
        check_bootstrap_address(address)


def test_unusable_public_settings_are_rejected() -> None:
    with pytest.raises(ConfigError) as raised:
        Config(public_network=True, open=True)
    assert raised.value.code is ErrorCode.CONFLICTING_SETTINGS
    with pytest.raises(ConfigError) as raised:
        Config(
            public_network=True, public_bootstrap=(f"/ip4/45.0.0.1/udp/4001/quic-v1/p2p/{FIRST}",)
        )
    assert raised.value.code is ErrorCode.INVALID_ADDRESS
