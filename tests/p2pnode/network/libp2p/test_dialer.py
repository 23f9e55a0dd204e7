"""The timing of a dial's attempts, and the backoff for failed addresses."""

import trio
import trio.testing

from p2pnode.network.libp2p.links.dialer import (
    ADDRESS_BACKOFF_S,
    ADDRESS_PORTS_MAX,
    AddressBackoff,
    happy_eyeballs,
)
from p2pnode.network.limits import TransportLimits
from p2pnode.protocols.wire.limits import LAPTOP

LIMITS = TransportLimits()
HERE = "/ip4/192.0.2.7/tcp/4001"
THERE = "/ip4/198.51.100.1/tcp/4001"
RELAYED = "/ip4/203.0.113.1/tcp/4001/p2p/R/p2p-circuit"


class Clock:
    now = 0.0

    def __call__(self) -> float:
        return self.now


def ready(backoff: AddressBackoff, *addresses: str) -> list[str]:
    return [where for where, _ in backoff.ready([(address, 1.0) for address in addresses])]


def test_failed_address_is_in_backoff() -> None:
    clock = Clock()
    backoff = AddressBackoff(clock)
    backoff.failed(HERE)
    assert ready(backoff, HERE, THERE) == [THERE]
    clock.now = ADDRESS_BACKOFF_S - 0.1
    assert ready(backoff, HERE) == []
    clock.now += 0.2
    assert ready(backoff, HERE) == [HERE]
    assert len(backoff._until) == 0


def test_success_ends_backoff() -> None:
    backoff = AddressBackoff(Clock())
    backoff.failed(HERE)
    backoff.reached(HERE)
    backoff.reached(THERE)
    assert ready(backoff, HERE, THERE) == [HERE, THERE]


def test_many_failed_ports_put_host_in_backoff() -> None:
    clock = Clock()
    backoff = AddressBackoff(clock)
    for port in range(ADDRESS_PORTS_MAX):
        assert ready(backoff, HERE) == [HERE]
        backoff.failed(f"/ip4/192.0.2.7/tcp/{port}")
        backoff.failed(f"/ip4/192.0.2.7/tcp/{port}")
    assert ready(backoff, HERE, THERE) == [THERE]
    clock.now += ADDRESS_BACKOFF_S
    assert ready(backoff, HERE) == [HERE]


def test_loopback_and_circuits_have_no_backoff() -> None:
    backoff = AddressBackoff(Clock())
    local = ["/ip4/127.0.0.1/tcp/1", "/ip6/::1/tcp/1", RELAYED]
    for address in local:
        backoff.failed(address)
    assert ready(backoff, *local) == local


def test_backoff_table_is_bounded() -> None:
    clock = Clock()
    backoff = AddressBackoff(clock)
    for number in range(10_000):
        clock.now += 0.01
        backoff.failed(f"/ip4/10.{number // 250}.{number % 250}.1/tcp/1")
    assert len(backoff._until) <= ADDRESS_BACKOFF_S / 0.01 + 1


class Attempts:
    """Records when attempts start, and ends each with a scripted delay and reason."""

    def __init__(self, ends: dict[str, tuple[float, str]]) -> None:
        self.ends = ends
        self.began: dict[str, float] = {}
        self.cut: list[str] = []

    async def __call__(self, address: str, seconds: float) -> str:
        self.began[address] = round(trio.current_time() - self.start, 3)
        after, reason = self.ends[address]
        try:
            await trio.sleep(after)
        except trio.Cancelled:
            self.cut.append(address)
            raise
        return reason

    def run(self) -> tuple[str, float]:
        """Race all addresses, and return the outcome and the elapsed seconds."""

        async def all_of_it() -> tuple[str, float]:
            self.start = trio.current_time()
            outcome = await happy_eyeballs(self, [(address, 9.0) for address in self.ends], 0.25)
            return outcome, round(trio.current_time() - self.start, 3)

        return trio.run(all_of_it, clock=trio.testing.MockClock(autojump_threshold=0))


def test_silent_address_delays_next_by_stagger() -> None:
    attempts = Attempts({"/a": (4.0, "no answer in time"), "/b": (0.1, ""), "/c": (0.1, "")})
    assert attempts.run() == ("", 0.35)
    assert attempts.began == {"/a": 0.0, "/b": 0.25}
    assert attempts.cut == ["/a"]


def test_failure_starts_next_address_immediately() -> None:
    attempts = Attempts(
        {
            "/a": (0.01, "refused"),
            "/b": (0.02, "refused"),
            "/c": (0.03, "another peer answers there"),
        }
    )
    assert attempts.run() == ("another peer answers there", 0.06)


def test_relayed_address_waits_longer_than_direct() -> None:
    attempts = Attempts({HERE: (0.9, ""), RELAYED: (0.0, "")})
    assert attempts.run() == ("", 0.9)
    assert attempts.began == {HERE: 0.0}
    attempts = Attempts({HERE: (4.0, "no answer in time"), RELAYED: (0.1, "")})
    assert attempts.run() == ("", 1.1)


def test_the_backoff_does_not_delay_a_node_that_waits_for_its_first_peer() -> None:
    assert LAPTOP.redial_alone_s_max / 2 >= ADDRESS_BACKOFF_S
