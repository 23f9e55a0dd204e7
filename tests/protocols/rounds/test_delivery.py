"""Slow links and data caps make updates rarer, but no single member can stop them."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Terms
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity
from tests.support.ledger_swarm import LedgerSwarm, ledger_core

CODE = SparseCode(50_000)  # An update takes 5 kB.
CYCLE_S = 1.0


class ShapedSwarm(LedgerSwarm):
    """A swarm in which all frames to one node share a link of `download_bytes_per_s`."""

    slow_node: int | None = None
    download_bytes_per_s = math.inf
    false_interval_s = 0.0  # In the headers of node 0.
    _free_at = 0.0

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        link = self._links.get(frozenset((number, self._number[peer])))
        if self._number[peer] != self.slow_node or link is None:
            super()._deliver(number, peer, data)
            return
        self._free_at = max(self._free_at, self.now) + len(data) / self.download_bytes_per_s
        frame = ev.Frame(identity(number).peer, data)
        self.at(self._free_at + self.latency_s, self._number[peer], frame, link)

    def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
        if number == 0 and self.false_interval_s:
            terms = replace(terms, interval_s=self.false_interval_s)
        return super()._make_entries(number, terms)

    def updates_in(self, seconds: float) -> list[int]:
        """Run, and return how many updates each running node has published."""
        before = self.statuses()
        self.run(seconds)
        pairs = zip(self.statuses(), before, strict=True)
        return [(now.own_steps - then.own_steps) // CODE.slices for now, then in pairs]

    def allow(self, number: int, bytes_per_s: float) -> None:
        self.at(self.now, number, ev.BandwidthAllowed(bytes_per_s))

    def traffic(self, number: int) -> tuple[int, int]:
        """Return the bytes that a node has sent and received."""
        sent = sum(size for (sender, _), size in self.sent.items() if sender == number)
        return sent, sum(size for (_, receiver), size in self.sent.items() if receiver == number)


def started(count: int) -> ShapedSwarm:
    swarm: ShapedSwarm = ShapedSwarm.of(count, sparse=CODE, cycle_s=CYCLE_S)
    for trainer in swarm.trainers.values():
        trainer.slowness = 5
    swarm.run(5)
    return swarm


def test_member_behind_a_slow_download_link_keeps_up() -> None:
    swarm = started(4)
    swarm.slow_node = 3
    swarm.download_bytes_per_s = 8000  # Half of what the other three would publish.
    swarm.run(40)
    for _ in range(4):
        assert min(swarm.updates_in(20)) >= 4
        assert swarm.status(0).entries - swarm.status(3).entries < 6 * 3 * CODE.slices
    assert not swarm.effects(fx.Adopt)
    swarm.download_bytes_per_s = math.inf
    swarm.run(20)
    assert min(swarm.updates_in(10)) >= 9


def test_swarm_keeps_one_members_limit_and_recovers_when_it_is_lifted() -> None:
    limit = 8000
    swarm = started(4)
    swarm.allow(3, limit)
    swarm.run(6)
    before = swarm.traffic(3)
    assert min(swarm.updates_in(30)) >= 5
    assert all(now - then < 30 * limit for now, then in zip(swarm.traffic(3), before, strict=True))

    swarm.allow(3, math.inf)
    swarm.run(10)
    assert min(swarm.updates_in(10)) >= 9
    swarm.converge()


def chain() -> ShapedSwarm:
    cores = {
        number: ledger_core(number, neighbors=neighbors, sparse=CODE, cycle_s=CYCLE_S)
        for number, neighbors in enumerate([[1], [0, 2], [1]])
    }
    return ShapedSwarm(cores, sparse=CODE)


def test_a_distant_author_slows_down_while_updates_are_still_undelivered() -> None:
    swarm = chain()
    swarm.run(5)
    swarm.slow_node = 2
    swarm.download_bytes_per_s = 500
    distant, neighbor, _ = swarm.updates_in(40)
    assert distant <= neighbor + 2 < 20


def test_limit_reaches_authors_that_have_no_link_to_a_paused_member() -> None:
    swarm = chain()
    swarm.at(0.0, 2, ev.Pause(True))
    swarm.allow(2, 8000)
    swarm.run(20)
    assert swarm.status(0).interval_s == swarm.status(2).interval_s > 3 * CYCLE_S


@pytest.mark.parametrize("cause", ["header", "limit"])
def test_an_extreme_interval_does_not_stop_the_others_and_ends_with_its_author(cause: str) -> None:
    swarm = started(3)
    if cause == "header":
        swarm.false_interval_s = math.inf
    else:
        swarm.allow(0, 1)
    swarm.run(5)
    assert min(swarm.updates_in(2.1 * LAPTOP.silence_s_max)[1:]) >= 2
    swarm.crash(0)
    swarm.run_until(lambda: min(swarm.updates_in(10)) >= 9, 5 * LAPTOP.silence_s_max)


def test_a_pair_keeps_to_any_limit_and_reports_it() -> None:
    swarm = started(2)
    swarm.allow(1, 10)
    swarm.run(5)
    assert swarm.updates_in(LAPTOP.silence_s_max + 2) == [0, 0]
    assert {status.held_back for status in swarm.statuses()} == {HoldReason.SLOW_LINKS}


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_crashed_neighbor_delays_nobody(is_silent: bool) -> None:
    swarm = started(3)
    if is_silent:
        swarm.frozen.add(2)
    else:
        swarm.crash(2)
    assert min(swarm.updates_in(40)[:2]) >= 39


def test_brief_stall_costs_the_others_at_most_one_update() -> None:
    swarm = started(3)
    swarm.slow_node = 2
    swarm._free_at = swarm.now + 1.5
    assert min(swarm.updates_in(10)[:2]) >= 9
