"""The members of a small run are all linked, and fast ones pass on the updates of slow ones."""

from collections import Counter
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.records.store import tag_of
from p2pnode.protocols.replication.messages import BatchesKind, Forward, Prune, SignedBatches
from p2pnode.protocols.rounds.planned.progress import COPY_MS_MAX, ProgressRecord
from p2pnode.protocols.rounds.planned.routes import choose_routes
from p2pnode.protocols.wire.limits import EDGE, LAPTOP, Limits
from tests.support.core import bench_with, identity, log_of
from tests.support.fake_ledgers import signed, some_codes
from tests.support.planned_loops import Loop, count_sums, planned_swarm, run_to_end


def routes_of(
    copy_ms: list[int], unlinked: Collection[Collection[int]] = ()
) -> dict[int, dict[int, int]]:
    peers = [identity(number).peer for number in range(len(copy_ms))]
    records = [
        ProgressRecord(
            peers[number],
            number=1,
            copy_ms=milliseconds,
            neighbors=tuple(
                tag_of(peer)
                for other, peer in enumerate(peers)
                if other != number and {number, other} not in unlinked
            ),
        )
        for number, milliseconds in enumerate(copy_ms)
    ]
    chosen = choose_routes(records)
    assert chosen == choose_routes(records[::-1])
    return {
        peers.index(author): {peers.index(to): peers.index(by) for to, by in routes.items()}
        for author, routes in chosen.items()
        if routes
    }


@pytest.mark.parametrize("copy_ms", [[440] * 8, [400, 440, 480, 520], [2, 2, 2, 80], [0, 0, 2000]])
def test_similar_or_idle_uplinks_send_directly(copy_ms: list[int]) -> None:
    assert not routes_of(copy_ms)


def test_a_slow_author_sends_one_copy_to_the_fastest_member() -> None:
    assert routes_of([90, 440, 440, 4000])[3] == {1: 0, 2: 0}


def test_slow_authors_share_the_fast_members() -> None:
    routes = routes_of([200, 200, 2000, 2000, 2000, 2000])
    load = Counter(by for each in routes.values() for by in each.values())
    assert abs(load[0] - load[1]) <= 1 < load[0]


@given(
    st.lists(st.sampled_from([0, 1, 90, 440, 2000, COPY_MS_MAX]), min_size=1, max_size=10),
    st.lists(st.sets(st.integers(0, 9), min_size=2, max_size=2)),
)
def test_every_route_is_two_existing_links(copy_ms: list[int], unlinked: list[set[int]]) -> None:
    for author, routes in routes_of(copy_ms, unlinked).items():
        for receiver, forwarder in routes.items():
            assert len({author, forwarder, receiver}) == 3
            assert forwarder not in routes
            assert {author, forwarder} not in unlinked
            assert {forwarder, receiver} not in unlinked


def test_only_its_author_decides_whether_a_log_is_forwarded() -> None:
    bench = bench_with(1, 2, 3, scalars=ScalarsSettings("log"))
    batches = (signed(1, 16 * number, some_codes(16, number)) for number in range(9))

    def is_passed_on() -> bool:
        bench.say(1, SignedBatches((next(batches),), BatchesKind.PUSH))
        return bool(bench.sent(SignedBatches, 2))

    assert not is_passed_on()
    tag = bench.ledger.ledger.tag(log_of(1))
    request = Forward(tag, (identity(2).peer,))
    bench.say(3, request)
    assert not is_passed_on()
    bench.say(1, request)
    assert is_passed_on()
    bench.say(2, Prune((tag,)))
    assert is_passed_on()
    bench.say(1, Forward(tag, ()))
    assert not is_passed_on()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("members", "limits", "links_max"), [(8, LAPTOP, 7), (11, LAPTOP, 5), (6, EDGE, 3)]
)
def test_only_a_small_run_links_all_members(members: int, limits: Limits, links_max: int) -> None:
    swarm = planned_swarm([Loop() for _ in range(members)], limits=limits)
    swarm.run(2)
    counts = [len(loop.core._membership.active) for loop in swarm.members]
    assert max(counts) == links_max
    assert members > limits.mesh_members_max or min(counts) == links_max


@pytest.mark.slow
def test_members_that_cannot_reach_each_other_finish_without_a_flood_of_dials() -> None:
    swarm = planned_swarm([Loop() for _ in range(7)])
    swarm.can_reach = lambda first, second: 0 in (first, second)
    seconds = run_to_end(swarm)
    assert count_sums(swarm) == 1
    assert len(swarm.effects(fx.Dial, 1)) < 3 * seconds
