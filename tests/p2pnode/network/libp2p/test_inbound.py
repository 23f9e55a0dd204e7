"""Limits on inbound connections: per address, per subnet and in total, and eviction."""

import asyncio
import errno
import os
import resource
import socket
from dataclasses import replace

import pytest

from p2pnode.network.libp2p.host.inbound import (
    InboundConnection,
    InboundLimiter,
    address_groups,
    multiaddr_text,
)
from p2pnode.network.limits import TransportLimits
from tests.support.attacked_node import engine, exchange, port
from tests.support.transports import Libp2pWorld
from tests.support.waiting import COME_S, until

LIMITS = TransportLimits(
    connections_max=20,
    pending_connections_max=10,
    address_connections_max=3,
    subnet_connections_max=5,
    pending_s_min=1,
)


class Clock:
    now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


def enter(limiter: InboundLimiter, host: str, port: int = 1) -> InboundConnection:
    connection = limiter.admit(host, port)
    assert connection is not None
    return connection


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("192.0.2.7", ("192.0.2.7", "192.0.2.0/24", False)),
        ("::ffff:192.0.2.7", ("192.0.2.7", "192.0.2.0/24", False)),
        ("127.0.0.1", ("127.0.0.1", "127.0.0.0/24", True)),
        ("2001:db8:1:2:3:4:5:6", ("20010db800010002::/64", "20010db80001::/48", False)),
        ("fe80::1%eth0", ("fe80000000000000::/64", "fe8000000000::/48", False)),
        ("::1", ("0::/64", "0::/48", True)),
        ("strange", ("strange", "strange", False)),
    ],
)
def test_address_groups_by_host_and_subnet(host: str, expected: tuple[str, str, bool]) -> None:
    assert address_groups(host) == expected


def test_endpoints_format_as_multiaddrs() -> None:
    assert multiaddr_text(("192.0.2.7", 4001)) == "/ip4/192.0.2.7/tcp/4001"
    assert multiaddr_text(("fe80::1%eth0", 4001)) == "/ip6/fe80::1/tcp/4001"
    assert multiaddr_text(None) == ""


def test_address_limit_evicts_oldest_pending(clock: Clock) -> None:
    limiter = InboundLimiter(LIMITS, clock)
    first, second, third = (enter(limiter, "192.0.2.7", number) for number in range(3))
    assert limiter.admit("192.0.2.7", 4) is None, "all are in their first second"
    clock.now += 1
    enter(limiter, "192.0.2.7", 5)
    assert first not in limiter._connections
    assert second in limiter._connections
    limiter.mark_in_use(("192.0.2.7", 1))
    clock.now += 1
    enter(limiter, "192.0.2.7", 6)
    assert third not in limiter._connections, (
        "a link stays, and the oldest pending connection is evicted"
    )
    assert second in limiter._connections
    assert len(limiter) == 3


def test_subnet_limit_spares_other_subnets(clock: Clock) -> None:
    limiter = InboundLimiter(LIMITS, clock)
    other = enter(limiter, "198.51.100.1")
    neighbors = [enter(limiter, f"192.0.2.{number}") for number in range(5)]
    clock.now += 1
    enter(limiter, "192.0.2.99")
    assert neighbors[0] not in limiter._connections
    assert other in limiter._connections
    links = InboundLimiter(LIMITS, clock)
    for number in range(5):
        links.mark_in_use(enter(links, f"192.0.2.{number}").remote)
    clock.now += 1
    assert links.admit("192.0.2.99", 1) is None, "links are not evicted"


def test_total_limit_evicts_from_busiest_subnet(clock: Clock) -> None:
    limiter = InboundLimiter(LIMITS, clock)
    lone = enter(limiter, "198.51.100.1")
    crowd = [enter(limiter, f"192.0.2.{number}") for number in range(4)]
    for number in range(5):
        enter(limiter, f"203.0.{number}.1")
    clock.now += 1
    enter(limiter, "203.0.113.1")
    assert crowd[0] not in limiter._connections
    assert lone in limiter._connections
    assert limiter.pending_count == LIMITS.pending_connections_max


def test_address_that_had_link_takes_precedence(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    limiter = InboundLimiter(LIMITS, clock)
    friend = enter(limiter, "198.51.100.1")
    limiter.mark_in_use(("198.51.100.1", 1))
    limiter.remove(friend)
    strangers = [enter(limiter, f"203.0.{number}.1") for number in range(10)]
    assert limiter.admit("203.0.113.1", 1) is None, "a flood is no quicker than a handshake"
    again = enter(limiter, "198.51.100.1", 2)
    assert strangers[0] not in limiter._connections, "but a known address need not wait"
    clock.now += 1
    for number in range(20, 29):
        enter(limiter, f"203.0.{number}.1")
    assert again in limiter._connections
    assert (
        'addr=/ip4/203.0.0.1/tcp/1 reason="evicted for a newer connection before it had a link"'
        in caplog.text
    )
    assert 'addr=/ip4/203.0.113.1/tcp/1 reason="too many connections"' in caplog.text


def test_accepts_are_rate_limited_per_address(clock: Clock) -> None:
    limits = replace(LIMITS, address_accepts_burst=4, address_accepts_per_s=0.5)
    limiter = InboundLimiter(limits, clock)
    for _ in range(4):
        limiter.remove(enter(limiter, "192.0.2.7"))
    assert limiter.admit("192.0.2.7", 1) is None
    limiter.remove(enter(limiter, "192.0.2.8"))
    clock.now += 2
    limiter.remove(enter(limiter, "192.0.2.7"))
    assert limiter.admit("192.0.2.7", 1) is None
    assert len(limiter) == 0


def test_loopback_is_exempt_unless_capped(clock: Clock) -> None:
    limiter = InboundLimiter(LIMITS, clock)
    for number in range(10):
        enter(limiter, "127.0.0.1", number)
    assert limiter.admit("127.0.0.1", 11) is None, "the total limit still applies"
    capped = InboundLimiter(replace(LIMITS, loopback_capped=True), clock)
    for number in range(3):
        enter(capped, "127.0.0.1", number)
    assert capped.admit("127.0.0.1", 4) is None


def test_limiter_tables_are_bounded(clock: Clock) -> None:
    limiter = InboundLimiter(replace(LIMITS, addresses_remembered_max=100), clock)
    for number in range(1000):
        connection = enter(limiter, f"10.{number // 250}.{number % 250}.1")
        limiter.mark_in_use(connection.remote)
        limiter.remove(connection)
        limiter.remove(connection)
    assert len(limiter) == 0
    assert len(limiter._linked_addresses) == len(limiter._accepts) == 100


@pytest.mark.parametrize(
    "wrong",
    [
        {"pending_connections_max": 200},
        {"address_connections_max": 40},
        {"link_setup_s_max": 0.0},
        {"dial_address_s_max": 21.0},
        {"stream_window_bytes_max": 1024},
        {"bulk_window_bytes_max": 1024},
        {"connection_bytes_max": 1024 * 1024},
    ],
)
def test_contradictory_limits_are_rejected(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong))):
        TransportLimits(**wrong)  # type: ignore[arg-type]


@pytest.mark.realtime
async def test_listener_recovers_from_descriptor_exhaustion(
    world: Libp2pWorld, caplog: pytest.LogCaptureFixture
) -> None:
    node = await world.node(1)
    honest = await world.node(2)
    await exchange(honest, node)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    used = len(os.listdir("/proc/self/fd"))
    waiting = [socket.socket() for _ in range(30)]
    resource.setrlimit(resource.RLIMIT_NOFILE, (used + 30, hard))
    try:
        for sock in waiting:
            sock.setblocking(False)
            assert sock.connect_ex(("127.0.0.1", port(node))) in (0, errno.EINPROGRESS)
        async with asyncio.timeout(COME_S):
            while "ulimit -n" not in caplog.text:  # noqa: ASYNC110  (a log has no event)
                await asyncio.sleep(0.05)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    for sock in waiting:
        sock.close()
    await exchange(honest, node)
    assert caplog.text.count("ulimit -n") == 1, "one line, not one for every attempt"
    await until(lambda: engine(node).tcp.limiter.pending_count == 0)
