"""Requests for chunks overlap, so that a long link is never idle."""

from unittest.mock import Mock

from p2pnode.protocols.transfer.fetch import Fetch
from p2pnode.protocols.transfer.link_speed import LinkSpeed
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from tests.support.core import identity
from tests.support.transfers import DIGEST

CHUNKS = 100
CHUNK_S = 8 * CHUNK_BYTES / 200e6  # At 200 Mbit/s.
ROUND_TRIP_S = 0.1


def test_pending_chunks_outlast_round_trip_of_next_request() -> None:
    peer = identity(1).peer
    fetch = Fetch(DIGEST, CHUNKS * CHUNK_BYTES, Mock(), stale_at=60, started_at=0, limits=LAPTOP)
    fetch.add_source(peer, 0.0, LinkSpeed(active_at=0.0, round_trip_s=ROUND_TRIP_S))
    source = fetch.sources[peer]
    for index in range(CHUNKS - LAPTOP.window_chunks):
        now = index * CHUNK_S
        fetch.next_requests(peer, now)
        source.requested.remove(index)
        source.on_chunk(now + CHUNK_S)
        fetch.mark_stored(index)
        assert source.pending * CHUNK_S > ROUND_TRIP_S
