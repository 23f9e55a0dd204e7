"""When links break during transfers, every chunk eventually arrives, and none arrives twice."""

import itertools
from collections import Counter
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.messages import Chunk
from tests.support.core import gossip_mode, identity
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm


class Breaking(FakeNode):
    """Sends chunks serially, and breaks a link when the swarm's total of chunks is in `ends`."""

    chunk_ms = 10  # The time to send one chunk.

    def __init__(self, ends: set[int], **options: Any) -> None:
        super().__init__(gossip=GossipSettings(cycle_s=1.0), **options)
        self.served = 0
        self.arrived = Counter[tuple[Digest, int]]()
        self.links_used: dict[Digest, set[int]] = {}
        self._ends = ends
        self._free_ms = 0

    def send(self, receiver: int, data: bytes) -> None:
        swarm = self.swarm
        if data[1] != Chunk.TYPE:
            super().send(receiver, data)
            return
        self.served += 1
        self._free_ms = max(self._free_ms, round(swarm.now * 1000)) + self.chunk_ms
        delay_s = self._free_ms / 1000 - swarm.now
        swarm.transmit(self.number, receiver, data, delay_s)
        if sum(node.served for node in swarm.members) in self._ends:
            swarm.cut(self.number, receiver, after_s=delay_s + swarm.latency_s)

    def handle(self, event: ev.Event) -> None:
        if isinstance(event, ev.Frame) and event.data[1] == Chunk.TYPE:
            chunk = decode(event.data, LAPTOP)
            pair = frozenset((self.number, self.swarm.numbers[event.peer]))
            self.arrived[chunk.digest, chunk.index] += 1
            self.links_used.setdefault(chunk.digest, set()).add(self.swarm.links[pair])
        super().handle(event)


def breaking(nodes: int, chunks: int, cuts: list[int], **options: Any) -> Swarm:
    size = (chunks - 1) * CHUNK_BYTES + 77
    ends = set(itertools.accumulate(cuts))
    others = [set(range(nodes)) - {number} for number in range(nodes)]
    return Swarm.started(Breaking(ends, size=size, neighbors=each, **options) for each in others)


def arrivals(swarm: Swarm) -> list[int]:
    """Return how often each chunk has arrived at each node."""
    return [count for node in swarm.members for count in node.arrived.values()]


@pytest.mark.quality
@given(st.integers(2, 3), st.integers(2, 12), st.lists(st.integers(1, 30), min_size=1, max_size=8))
@example(3, 12, [23, 3])  # a slow source is helped
@example(3, 10, [2, 2, 30])  # one comes from two sources
@settings(max_examples=6, deadline=None)
def test_broken_link_loses_only_chunks_in_flight(nodes: int, chunks: int, cuts: list[int]) -> None:
    """The nodes also check their tables, and the blobs at each merge."""
    swarm = breaking(nodes, chunks, cuts)
    swarm.run(10)
    assert arrivals(swarm)
    # Requested from a second source, because the first was slow.
    again = sum(core._transfers.duplicates for core in swarm.cores.values())
    assert sum(arrivals(swarm)) - len(arrivals(swarm)) <= again + len(cuts), (
        "and one for each break at most"
    )
    merged = sum(gossip_mode(core).status().merges for core in swarm.cores.values())
    assert merged > 3 * nodes
    assert not swarm.faults


@pytest.mark.quality
def test_model_arrives_although_links_break_faster_than_it_transfers() -> None:
    """Links break after 3 of a model's 16 chunks, so a fetch that restarted would never finish.

    Each model is superseded after a second.
    """
    swarm = breaking(2, 16, [3] * 500)
    swarm.run(60)
    assert set(arrivals(swarm)) == {1}
    assert max(len(links) for node in swarm.members for links in node.links_used.values()) > 3, (
        "over several links"
    )
    assert len(swarm.effects(fx.Merge)) >= 4


# --- other sources --------------------------------------------------------------------------------


def published(nodes: int) -> tuple[Swarm, Digest]:
    """Return connected nodes, of which only node 0 trains and has just made a 32-chunk model."""
    swarm = breaking(nodes, 32, [], train_s=None)
    swarm.run(2)
    digest = swarm[0].new_model("trained")
    swarm.post(0, ev.ModelTrained(digest, swarm[0].size, 1, 1.0))
    return swarm, digest


def have(swarm: Swarm, digest: Digest) -> set[int]:
    """Return the nodes that have the whole model."""
    return {node.number for node in swarm.members if digest in node.blobs}


def test_other_holders_finish_a_model_whose_author_is_gone() -> None:
    swarm, digest = published(3)
    while len(have(swarm, digest)) < 2:
        swarm.run(0.001)
    swarm.frozen.add(0)
    for number in (1, 2):
        swarm.cut(0, number)
    (first,) = have(swarm, digest) - {0}
    other = 3 - first
    assert 0 < swarm[other].core.status(swarm.now).fetching[0].chunks < 32
    swarm.run(3)
    assert have(swarm, digest) == {0, 1, 2}
    assert swarm[other].blobs[digest] == swarm[0].blobs[digest]
    assert set(arrivals(swarm)) == {1}
    assert not swarm.faults + swarm.reports(fx.ReportKind.TRANSFER_FAILED)


def test_late_joiner_fetches_from_several_sources() -> None:
    swarm, digest = published(4)
    swarm.frozen.add(3)
    for number in range(3):
        swarm.cut(number, 3)
    swarm.run(5)
    assert have(swarm, digest) == {0, 1, 2}
    swarm.frozen.clear()
    for number in range(3):
        swarm.post(3, ev.PeerDown(identity(number).peer, "cut"))
    for node in swarm.members:
        node.served = 0
        node.chunk_ms = 500  # The other nodes reconnect while the first is sending.
    swarm.run(30)
    assert have(swarm, digest) == {0, 1, 2, 3}
    took = {number: swarm[number].served for number in range(3)}
    assert sum(took.values()) == 32, "each chunk once"
    assert min(took.values()) >= 3, took
    assert set(arrivals(swarm)) == {1}
