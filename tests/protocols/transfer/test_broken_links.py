"""When links break during transfers, every chunk eventually arrives, and none arrives twice."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest
from p2pnode.protocols.wire.messages import Chunk
from tests.support.core import LATENCY_S, Swarm, gossip_mode, identity, make_core


class Breaking(Swarm):
    """Sends chunks serially, and breaks a link after a given total number of chunks."""

    def __init__(self, nodes: int, chunks: int, cuts: list[int]) -> None:
        size = (chunks - 1) * CHUNK_BYTES + 77
        others = {i: [j for j in range(nodes) if j != i] for i in range(nodes)}
        gossip = GossipSettings(cycle_s=1.0)
        super().__init__(
            {i: make_core(i, size=size, gossip=gossip, neighbors=others[i]) for i in range(nodes)},
            size,
        )
        self.ends = {sum(cuts[: n + 1]) for n in range(len(cuts))}
        self.arrived = Counter[tuple[int, Digest, int]]()
        self.links_used: dict[tuple[int, Digest], set[int]] = {}
        self.sent = 0
        self.chunk_ms = 10  # The time to send one chunk.
        self.served = Counter[int]()
        self.free = Counter[int]()  # When each node's link is free again, in milliseconds.

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        if data[1] != Chunk.TYPE:
            super()._deliver(number, peer, data)
            return
        other = self._number[peer]
        link = self._links.get(frozenset((number, other)))
        if link is None:
            return
        self.sent += 1
        self.served[number] += 1
        self.free[number] = max(self.free[number], round(self.now * 1000)) + self.chunk_ms
        at = self.free[number] / 1000 + LATENCY_S
        self.at(at, other, ev.Frame(identity(number).peer, data), link)
        if self.sent in self.ends:
            self.cut(number, other, at - self.now)

    def heard(self, number: int, event: ev.Event, link: int) -> None:
        """Record a chunk that is delivered to its core."""
        if isinstance(event, ev.Frame) and event.data[1] == Chunk.TYPE:
            chunk = decode(event.data, LAPTOP)
            assert isinstance(chunk, Chunk)
            self.arrived[number, chunk.digest, chunk.index] += 1
            self.links_used.setdefault((number, chunk.digest), set()).add(link)


@pytest.mark.long
@given(st.integers(2, 3), st.integers(2, 12), st.lists(st.integers(1, 30), min_size=1, max_size=8))
@example(3, 12, [23, 3])  # a slow source is helped
@example(3, 10, [2, 2, 30])  # one comes from two sources
@settings(max_examples=6, deadline=None)
def test_broken_link_loses_only_chunks_in_flight(nodes: int, chunks: int, cuts: list[int]) -> None:
    """`Swarm` also checks the blobs at each merge, and every table after each event."""
    swarm = Breaking(nodes, chunks, cuts)
    swarm.run(10)
    assert swarm.arrived
    # Requested from a second source, because the first was slow.
    again = sum(core._transfers.duplicates for core in swarm.cores.values())
    assert swarm.arrived.total() - len(swarm.arrived) <= again + len(cuts), (
        "and one for each break at most"
    )
    merged = sum(gossip_mode(core).status().merges for core in swarm.cores.values())
    assert merged > 3 * nodes
    assert not any("FAULT" in key for key in swarm.counts), swarm.counts


@pytest.mark.long
def test_model_arrives_although_links_break_faster_than_it_transfers() -> None:
    """Links break after 3 of a model's 16 chunks, so a fetch that restarted would never finish.

    Each model is superseded after a second.
    """
    swarm = Breaking(2, 16, [3] * 500)
    swarm.run(60)
    assert set(swarm.arrived.values()) == {1}
    assert max(len(links) for links in swarm.links_used.values()) > 3, "over several links"
    assert swarm.counts["Merge"] >= 4


# --- other sources --------------------------------------------------------------------------------


def published(nodes: int) -> tuple[Breaking, Digest]:
    """Return connected nodes, of which only node 0 trains and has just made a 32-chunk model."""
    swarm = Breaking(nodes, 32, [])
    swarm.train = False
    swarm.run(2)
    digest = swarm._new_model(0, "trained")
    swarm.at(swarm.now, 0, ev.ModelTrained(digest, swarm.size, 1, 1.0))
    return swarm, digest


def have(swarm: Breaking, digest: Digest) -> set[int]:
    """Return the nodes that have the whole model."""
    return {number for number, stored in swarm.blobs.items() if digest in stored}


def test_other_holders_finish_a_model_whose_author_is_gone() -> None:
    swarm, digest = published(3)
    while len(have(swarm, digest)) < 2:
        swarm.run(0.001)
    swarm.frozen.add(0)
    for number in (1, 2):
        swarm.cut(0, number)
    (first,) = have(swarm, digest) - {0}
    other = 3 - first
    assert 0 < swarm.cores[other].status(swarm.now).fetching[0].chunks < 32
    swarm.run(3)
    assert have(swarm, digest) == {0, 1, 2}
    assert swarm.blobs[other][digest] == swarm.blobs[0][digest]
    assert set(swarm.arrived.values()) == {1}
    assert not any("FAULT" in key or "FAILED" in key for key in swarm.counts), swarm.counts


def test_late_joiner_fetches_from_several_sources() -> None:
    swarm, digest = published(4)
    swarm.frozen.add(3)
    for number in range(3):
        swarm.cut(number, 3)
    swarm.run(5)
    assert have(swarm, digest) == {0, 1, 2}
    swarm.frozen.clear()
    for number in range(3):
        swarm.at(swarm.now, 3, ev.PeerDown(identity(number).peer, "cut"))
    sent = Counter[int](swarm.served)
    swarm.chunk_ms = 500  # The other nodes reconnect while the first is sending.
    swarm.run(30)
    assert have(swarm, digest) == {0, 1, 2, 3}
    took = {number: swarm.served[number] - sent[number] for number in range(3)}
    assert sum(took.values()) == 32, "each chunk once"
    assert min(took.values()) >= 3, took
    assert set(swarm.arrived.values()) == {1}
