"""Slow links and data caps make updates rarer, but no single member can stop them."""

import math
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Terms
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.fake_ledgers import LedgerNode, ledger_swarm
from tests.support.fake_nodes import adjacent
from tests.support.swarm import Swarm

CODE = SparseCode(50_000)  # An update takes 5 kB.
CYCLE_S = 1.0


class Author(LedgerNode):
    false_interval_s = 0.0  # In its headers.

    def make_entries(self, terms: Terms) -> ev.StepsTaken:
        interval_s = self.false_interval_s or terms.interval_s
        return super().make_entries(replace(terms, interval_s=interval_s))


class Downlink:
    """The link that all frames to one node share."""

    def __init__(self, swarm: Swarm, number: int, bytes_per_s: float) -> None:
        self.bytes_per_s = bytes_per_s
        self.free_at = 0.0
        self._swarm = swarm
        swarm.delay_s = lambda receiver, data: self._queue(data) if receiver == number else 0.0

    def _queue(self, data: bytes) -> float:
        self.free_at = max(self.free_at, self._swarm.now) + len(data) / self.bytes_per_s
        return self.free_at - self._swarm.now


def updates_in(swarm: Swarm, seconds: float) -> list[int]:
    """Run, and return how many updates each running node has published."""
    before = swarm.statuses()
    swarm.run(seconds)
    pairs = zip(swarm.statuses(), before, strict=True)
    return [(now.own_steps - then.own_steps) // CODE.slices for now, then in pairs]


def traffic(swarm: Swarm, number: int) -> tuple[int, int]:
    """Return the bytes that a node has sent and received."""
    sent = sum(size for (sender, _), size in swarm.sent.items() if sender == number)
    return sent, sum(size for (_, receiver), size in swarm.sent.items() if receiver == number)


def started(count: int) -> Swarm:
    swarm = ledger_swarm(count, Author, sparse=CODE, cycle_s=CYCLE_S)
    for node in swarm.members:
        node.trainer.slowness = 5
    swarm.run(5)
    return swarm


def test_member_behind_a_slow_download_link_keeps_up() -> None:
    swarm = started(4)
    link = Downlink(swarm, 3, bytes_per_s=8000)  # Half of what the other three would publish.
    swarm.run(40)
    for _ in range(4):
        assert min(updates_in(swarm, 20)) >= 4
        assert swarm[0].status.entries - swarm[3].status.entries < 6 * 3 * CODE.slices
    assert not swarm.effects(fx.Adopt)
    link.bytes_per_s = math.inf
    swarm.run(20)
    assert min(updates_in(swarm, 10)) >= 9


def test_swarm_keeps_one_members_limit_and_recovers_when_it_is_lifted() -> None:
    limit = 8000
    swarm = started(4)
    swarm.post(3, ev.BandwidthAllowed(limit))
    swarm.run(6)
    before = traffic(swarm, 3)
    assert min(updates_in(swarm, 30)) >= 5
    assert all(now - then < 30 * limit for now, then in zip(traffic(swarm, 3), before, strict=True))

    swarm.post(3, ev.BandwidthAllowed(math.inf))
    swarm.run(10)
    assert min(updates_in(swarm, 10)) >= 9
    swarm.converge()


def chain() -> Swarm:
    return Swarm.started(
        LedgerNode(neighbors=adjacent(number, 3), sparse=CODE, cycle_s=CYCLE_S)
        for number in range(3)
    )


def test_a_distant_author_slows_down_while_updates_are_still_undelivered() -> None:
    swarm = chain()
    swarm.run(5)
    Downlink(swarm, 2, bytes_per_s=500)
    distant, neighbor, _ = updates_in(swarm, 40)
    assert distant <= neighbor + 2 < 20


def test_limit_reaches_authors_that_have_no_link_to_a_paused_member() -> None:
    swarm = chain()
    swarm.post(2, ev.Pause(True))
    swarm.post(2, ev.BandwidthAllowed(8000))
    swarm.run(20)
    assert swarm[0].status.interval_s == swarm[2].status.interval_s > 3 * CYCLE_S


@pytest.mark.parametrize("cause", ["header", "limit"])
def test_an_extreme_interval_does_not_stop_the_others_and_ends_with_its_author(cause: str) -> None:
    swarm = started(3)
    if cause == "header":
        swarm[0].false_interval_s = math.inf
    else:
        swarm.post(0, ev.BandwidthAllowed(1))
    swarm.run(5)
    assert min(updates_in(swarm, 2.1 * LAPTOP.silence_s_max)[1:]) >= 2
    swarm.stop(0)
    swarm.run_until(lambda: min(updates_in(swarm, 10)) >= 9, 5 * LAPTOP.silence_s_max)


def test_a_pair_keeps_to_any_limit_and_reports_it() -> None:
    swarm = started(2)
    swarm.post(1, ev.BandwidthAllowed(10))
    swarm.run(5)
    assert updates_in(swarm, LAPTOP.silence_s_max + 2) == [0, 0]
    assert {status.held_back for status in swarm.statuses()} == {HoldReason.SLOW_LINKS}


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_crashed_neighbor_delays_nobody(is_silent: bool) -> None:
    swarm = started(3)
    if is_silent:
        swarm.frozen.add(2)
    else:
        swarm.stop(2)
    assert min(updates_in(swarm, 40)[:2]) >= 39


def test_brief_stall_costs_the_others_at_most_one_update() -> None:
    swarm = started(3)
    Downlink(swarm, 2, bytes_per_s=math.inf).free_at = swarm.now + 1.5
    assert min(updates_in(swarm, 10)[:2]) >= 9
