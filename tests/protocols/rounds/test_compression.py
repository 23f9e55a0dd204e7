"""Updates are as dense as the members' bandwidth allows, and return to the default afterward."""

from __future__ import annotations

import math

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.rounds.compression import (
    SLOW_START_RATIO,
    CompressionControl,
)
from p2pnode.protocols.rounds.flow_control import RETRY_ROUNDS, SINGLE_REQUEST_MAX
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS, SparseCode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from tests.support.core import identity
from tests.support.ledger_swarm import LedgerSwarm

CODE = SparseCode(50_000)  # An update takes 5 kB by default, and 0.4 kB at the least.
DEFAULT = CODE.default_compression_ratio


class ShapedSwarm(LedgerSwarm):
    """A swarm in which all frames to one node share a link of `download_bytes_per_s`."""

    slow_node: int | None = None
    download_bytes_per_s = math.inf
    _free_at = 0.0

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        link = self._links.get(frozenset((number, self._number[peer])))
        if self._number[peer] != self.slow_node or link is None:
            super()._deliver(number, peer, data)
            return
        self._free_at = max(self._free_at, self.now) + len(data) / self.download_bytes_per_s
        frame = ev.Frame(identity(number).peer, data)
        self.at(self._free_at + self.latency_s, self._number[peer], frame, link)

    def compression_ratios(self) -> list[int]:
        return [status.compression_ratio for status in self.statuses()]

    def allow(self, number: int, bytes_per_s: float) -> None:
        self.at(self.now, number, ev.BandwidthAllowed(bytes_per_s))

    def traffic(self, number: int) -> tuple[int, int]:
        """Return the bytes that a node has sent and received."""
        sent = sum(size for (sender, _), size in self.sent.items() if sender == number)
        return sent, sum(size for (_, receiver), size in self.sent.items() if receiver == number)


def started(count: int, code: SparseCode = CODE) -> ShapedSwarm:
    swarm: ShapedSwarm = ShapedSwarm.of(count, sparse=code, cycle_s=1.0)
    swarm.run(5)
    assert swarm.compression_ratios() == count * [code.default_compression_ratio]
    swarm.history.clear()
    return swarm


@pytest.mark.parametrize(("authors", "ratio"), [(1, 8), (16, 8), (17, 16), (100, 64), (999, 256)])
def test_large_swarms_are_sparser(authors: int, ratio: int) -> None:
    control = CompressionControl(CODE, LAPTOP, {})
    peers = [PeerId(number.to_bytes(32)) for number in range(authors - 1)]
    control.choose(peers, round_s=1.0, now=0.0)
    assert (control.compression_ratio, control.request) == (ratio, 0)


def test_first_update_is_sparse_until_the_links_have_carried_it() -> None:
    swarm = ShapedSwarm.of(2, sparse=SparseCode(500_000), cycle_s=1.0)
    swarm.run(5)
    ratios = [job.compression_ratio for job in swarm.effects(fx.TrainLocally, 0) if job.count]
    assert (ratios[0], ratios[-1]) == (SLOW_START_RATIO, DEFAULT)
    assert ratios == sorted(ratios, reverse=True)
    assert not any(job.requested_compression_ratio for job in swarm.effects(fx.TrainLocally))


def test_slow_start_does_not_outrun_the_signs_of_a_queue() -> None:
    swarm = ShapedSwarm.of(4, sparse=SparseCode(100_000), cycle_s=0.5)
    swarm.latency_s = 0.1
    swarm.slow_node = 3
    swarm.download_bytes_per_s = 8000
    swarm.run(3)
    ratios = [job.compression_ratio for job in swarm.effects(fx.TrainLocally, 3) if job.count]
    assert len(ratios) > 3
    assert min(ratios) == SLOW_START_RATIO


def test_swarm_keeps_one_members_limit_and_recovers_when_it_is_lifted() -> None:
    limit = 15_000
    swarm = started(4)
    swarm.allow(3, limit)
    swarm.run(6)
    before = swarm.traffic(3)
    since = swarm.now
    swarm.run(10)
    assert swarm.compression_ratios() == 4 * [32]
    assert all(now - then < 10 * limit for now, then in zip(swarm.traffic(3), before, strict=True))
    assert all(job.count for job in swarm.effects(fx.TrainLocally, since=since)), "none withheld"

    swarm.allow(3, math.inf)
    swarm.run_until(lambda: swarm.compression_ratios() == 4 * [DEFAULT], 10)
    swarm.converge()


def test_only_half_of_the_members_can_request_the_sparsest_updates() -> None:
    swarm = started(4)
    swarm.allow(3, 2500)
    swarm.run(10)
    assert swarm.compression_ratios() == [*3 * [SINGLE_REQUEST_MAX], 256]
    swarm.allow(2, 2500)
    swarm.run(10)
    assert swarm.compression_ratios() == 4 * [256]


def test_request_ends_when_its_author_leaves() -> None:
    swarm = started(3)
    swarm.allow(2, 10_000)
    swarm.run_until(lambda: swarm.status(0).compression_ratio > DEFAULT, 10)
    swarm.crash(2)
    swarm.run_until(lambda: swarm.compression_ratios() == 2 * [DEFAULT], 10)


def test_brief_stall_does_not_affect_other_members() -> None:
    swarm = started(3)
    swarm.slow_node = 2
    swarm._free_at = swarm.now + 1.5
    swarm.run(10)
    assert {job.compression_ratio for job in swarm.effects(fx.TrainLocally)} == {DEFAULT}


@pytest.mark.slow
def test_request_reaches_authors_that_have_no_link_to_its_sender() -> None:
    swarm = started(8)
    swarm.allow(7, 10)  # It can publish nothing.
    swarm.run(6)
    assert swarm.compression_ratios()[:7] == 7 * [SINGLE_REQUEST_MAX]


def test_updates_are_withheld_if_the_sparsest_are_too_large() -> None:
    swarm = started(2, CODE)
    for number in (0, 1):
        swarm.allow(number, 10)
    swarm.run(LAPTOP.silence_s_max + 2)
    assert swarm.compression_ratios() == 2 * [COMPRESSION_RATIOS[-1]]
    assert swarm.status(0).held_back is HoldReason.SLOW_LINKS


@pytest.mark.long
def test_member_behind_a_slow_download_link_keeps_up() -> None:
    swarm = started(4)
    swarm.slow_node = 3
    swarm.download_bytes_per_s = 8000  # Half of what the other three publish by default.
    swarm.run(40)
    for _ in range(8):
        swarm.run(5)
        assert swarm.status(0).entries - swarm.status(3).entries < 6 * 3 * CODE.slices
    assert not swarm.effects(fx.Adopt)
    swarm.download_bytes_per_s = math.inf
    swarm.run_until(lambda: swarm.compression_ratios() == 4 * [DEFAULT], 2 * RETRY_ROUNDS)
