"""Partitioned swarms heal, whatever the shape and duration of the partition.

Nodes are not notified of a partition: links fall silent and dials time out. For longer runs, set
`P2PNODE_PARTITION_SEEDS` (seeds per shape and duration) and `P2PNODE_PARTITION_SPANS` (durations in
seconds, such as "10,300,3600,86400").
"""

import os
from dataclasses import replace
from random import Random

import pytest

from p2pnode.protocols.api.effects import Dial
from p2pnode.protocols.api.events import Join
from p2pnode.protocols.membership.address_book import LOST_MAX, LOST_S_MAX, AddressBook
from p2pnode.protocols.membership.dial_backoff import DialBackoff
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Contact, Ping
from p2pnode.simulations.environment.rules import partition
from tests.fuzzer.partitions import partition_of_shape
from tests.support.core import Bench, address, contact, identity
from tests.support.overlay import Overlay

SHAPES = ("halves", "lopsided", "one", "one_way", "bridge", "flapping")
SEEDS = int(os.environ.get("P2PNODE_PARTITION_SEEDS", "1"))
SPANS = [float(span) for span in os.environ.get("P2PNODE_PARTITION_SPANS", "40,120").split(",")]
NODES = int(os.environ.get("P2PNODE_PARTITION_NODES", "12"))
SETTLE_S = 60.0  # Before the first fault.
TOGETHER_S = 2 * LAPTOP.shuffle_s  # The overlay must be connected again within this time.
STEP_S = 0.5
FLAP_S = 10.0


def whole(overlay: Overlay) -> bool:
    return overlay.parts() == 1


def together_s(overlay: Overlay, at_most_s: float = 300.0) -> float:
    """Return the time until the overlay is connected, or infinity after `at_most_s`."""
    began = overlay.world.now
    while not whole(overlay):
        if overlay.world.now - began >= at_most_s:
            return float("inf")
        overlay.run(STEP_S)
    return overlay.world.now - began


def fall_apart(overlay: Overlay, shape: str, span_s: float) -> None:
    """Partition the overlay into `shape` for the given time, then restore the network."""
    order = list(range(overlay.count))
    overlay.world.randomness("parts").shuffle(order)
    end = overlay.world.now + span_s
    while overlay.world.now < end:
        lift = overlay.rules.add(partition_of_shape(shape, order))
        overlay.run(min(FLAP_S, end - overlay.world.now) if shape == "flapping" else span_s)
        lift()
        if shape == "flapping":
            overlay.run(min(FLAP_S, max(0.0, end - overlay.world.now)))


def healings_s(span_s: float, seed: int) -> dict[tuple[str, int], float]:
    """Partition a swarm into each shape in turn, and return the times that it took to heal."""
    overlay = Overlay(NODES, seed)
    took = {}
    overlay.run(SETTLE_S)
    assert whole(overlay)
    for shape in SHAPES:
        fall_apart(overlay, shape, span_s)
        seconds = together_s(overlay)
        overlay.run(TOGETHER_S)
        overlay.check()
        took[shape, seed] = seconds if whole(overlay) else float("inf")
    return took


@pytest.mark.long
@pytest.mark.parametrize("span_s", SPANS)
def test_partitions_of_any_shape_heal_within_two_shuffle_intervals(span_s: float) -> None:
    took = {
        who: seconds for seed in range(SEEDS) for who, seconds in healings_s(span_s, seed).items()
    }
    late = {who: seconds for who, seconds in took.items() if seconds > TOGETHER_S}
    assert not late


def links_across_halves(seed: int) -> int:
    """Count the links between two halves, a minute after a partition ends.

    The swarm has eight nodes with three active slots each.
    """
    overlay = Overlay(8, seed, limits=replace(LAPTOP, active_view_min=3, active_view_max=3))
    overlay.run(SETTLE_S)
    half = frozenset(range(4))
    lift = overlay.rules.add(partition(half))
    overlay.run(200)
    assert overlay.parts() == 2
    assert all(len(overlay.active(index)) >= LAPTOP.active_view_min for index in overlay.living)
    lift()
    assert together_s(overlay) <= TOGETHER_S
    overlay.run(60)
    return sum((node in half) != (other in half) for node, other in overlay.edges())


@pytest.mark.quality
def test_halves_with_full_views_reconnect() -> None:
    """Neither half has a free slot, so without periodic redials they would stay apart forever."""
    across = [links_across_halves(seed) for seed in range(24)]
    assert sum(across) / len(across) >= 3, (
        "a single link would be luck; the mean over 120 seeds is 3.7"
    )


@pytest.mark.parametrize("count", [12, pytest.param(50, marks=pytest.mark.quality)])
def test_stable_swarm_rarely_dials(count: int) -> None:
    """Regression test: each eviction caused two urgent dials, which evicted two more peers.

    That sustained about one dial per node and second.
    """
    overlay = Overlay(count, seed=0)
    overlay.run(SETTLE_S)
    before = overlay.dials
    overlay.run(60.0)
    assert (overlay.dials - before) / count / 60.0 <= 0.15
    assert overlay.parts() == 1


@pytest.mark.long
def test_a_bridge_keeps_both_sides_in_one_overlay_or_finds_them_again() -> None:
    overlay = Overlay(10, seed=3)
    overlay.run(SETTLE_S)
    lift = overlay.rules.add(partition_of_shape("bridge", list(range(10))))
    overlay.run(120)
    parts = []
    for _ in range(20):
        overlay.run(10)
        parts.append(overlay.parts())
    lift()
    assert parts.count(1) >= len(parts) * 0.8, parts
    assert together_s(overlay) <= TOGETHER_S


def test_partition_heals_without_the_bootstrap_node() -> None:
    overlay = Overlay(10, seed=5)
    overlay.run(SETTLE_S)
    overlay.vanish(0)
    overlay.run(60)
    fall_apart(overlay, "halves", 120)
    assert together_s(overlay) <= TOGETHER_S
    assert overlay.alone() == []


def test_node_with_a_new_address_rejoins_through_saved_contacts() -> None:
    overlay = Overlay(10, seed=6, bootstraps=1)
    overlay.run(SETTLE_S)
    lift = overlay.rules.add(partition(frozenset({*range(5, 10), *range(15, 20)})))
    overlay.run(60)
    for old in range(5, 10):
        overlay.start(old, overlay.vanish(old), moved_to=10 + old)
    overlay.run(60)
    lift()
    assert together_s(overlay, 600) <= TOGETHER_S
    assert [node.index for node in overlay.swarm.running] == [*range(5), *range(15, 20)]
    overlay.run(2 * LAPTOP.shuffle_s)
    assert overlay.alone() == []


def test_two_full_overlays_merge_after_one_introduction() -> None:
    """A late seed, such as one from multicast DNS, is dialed even if the view is full."""
    overlay = Overlay(
        16, seed=7, bootstraps=0, contacts=lambda index: {0 if index < 8 else 8} - {index}
    )
    overlay.run(SETTLE_S)
    assert overlay.parts() == 2
    overlay.swarm.join(3, 12)
    assert together_s(overlay) <= TOGETHER_S


@pytest.mark.long
def test_long_isolated_node_rejoins() -> None:
    overlay = Overlay(6, seed=8)
    overlay.run(SETTLE_S)
    lift = overlay.rules.add(partition(frozenset({0})))
    overlay.run(600)
    assert overlay.alone() == [0]
    lift()
    assert together_s(overlay) <= TOGETHER_S


def test_a_link_that_dies_before_its_hello_does_not_end_the_search() -> None:
    bench = Bench()
    bench.befriend(1, 2, 3)
    bench.do(Join((address(9),)))
    for _ in range(3):
        dialed: list[Dial] = []
        while identity(9).peer not in {dial.peer for dial in dialed}:
            assert bench.now < 600
            dialed = Bench.of(Dial, bench.tick(max(0.0, bench.core.deadline - bench.now)))
            for number in (1, 2, 3):
                bench.say(number, Ping(1))
                dialed += Bench.of(Dial, bench.last)
        bench.up(9, dialed=True)
        bench.down(9)


# --- the table of lost peers ----------------------------------------------------------------------


def rooms() -> tuple[AddressBook, DialBackoff]:
    dialer = DialBackoff(LAPTOP, Random(1))
    return AddressBook(identity(0).peer, LAPTOP, Random(2), dialer, {}, ()), dialer


def test_live_contacts_do_not_evict_lost_peers() -> None:
    contacts, dialer = rooms()
    lost = [contact(number) for number in range(1, 6)]
    for lost_contact in lost:
        contacts.on_active(lost_contact.peer)
        contacts.add_lost_peer(lost_contact, 0.0)
        dialer.failed(lost_contact.peer, 0.0)
    for number in range(100, 1000):
        contacts.add_unverified(contact(number), 1.0)
    assert not any(lost_contact.peer in contacts.passive for lost_contact in lost)
    tried = {contacts.next_lost_peer({}, 2.0) for _ in range(50)}
    assert tried == {lost_contact.peer for lost_contact in lost}
    assert set(lost) <= set(contacts.known), "lost peers survive a restart"
    assert contacts.next_lost_peer({}, 1.0 + LOST_S_MAX) is None, "lost peers eventually expire"


def test_strangers_never_enter_the_lost_table() -> None:
    contacts, dialer = rooms()
    for number in range(1, 1000):
        contacts.add_unverified(contact(number), 1.0)
        dialer.failed(contact(number).peer, 1.0)
    assert contacts.lost == {}


def test_mass_failure_keeps_some_early_lost_peers() -> None:
    kept = 0
    for seed in range(20):
        contacts = AddressBook(
            identity(0).peer, LAPTOP, Random(seed), DialBackoff(LAPTOP, Random(1)), {}, ()
        )
        for number in range(1, 10 * LOST_MAX):
            contacts.on_active(contact(number).peer)
            contacts.add_lost_peer(contact(number), float(number))
        assert len(contacts.lost) == LOST_MAX
        kept += sum(contact(number).peer in contacts.lost for number in range(1, LOST_MAX + 1))
    assert 20 <= kept <= 120, "each survives with a chance of about a tenth, so 64 are expected"


def test_lost_peer_is_dialed_at_old_and_reported_addresses() -> None:
    contacts, dialer = rooms()
    old = contact(1)
    new = Contact(contact(1).peer, ("/ip4/192.0.2.1/tcp/1",))
    contacts.on_active(old.peer)
    contacts.add_lost_peer(old, 0.0)
    dialer.failed(old.peer, 0.0)
    contacts.add_unverified(new, 1.0)
    assert set(contacts.with_all_addresses(old.peer).addresses) == {*old.addresses, *new.addresses}
