"""Choose this node's compression ratio: the default, or as high as bandwidth requires.

A compression ratio of D means one value per D parameters.

Every member receives every update, so each *requests* a ratio with which it keeps up: that of its
`flow_control`, or a higher one that the user's rate limits require. It tells its peers in a
`LedgerSummary`, because a node that is behind publishes nothing. The headers of updates carry their
authors' requests, and those of the authors' peers, to all other members.

An author follows the sparsest request as far as `SINGLE_REQUEST_MAX`, and beyond that the median
request. A request from a header is never passed on, so members cannot keep each other sparse. Large
swarms are sparser in any case, so that a node's traffic per round stays bounded.

Nothing is known about a link until it has carried updates, and one dense update of every author can
fill a slow link for a long time. So a node's first update is small, and the number of values
doubles only after enough time to detect congestion, unless the links are known to carry more (*slow
start*).

If even the sparsest updates are too large, `pacer` withholds them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median_high

from p2pnode.protocols.replication.messages import BATCH_OVERHEAD_BYTES
from p2pnode.protocols.replication.peer_state import PeerLedgerState
from p2pnode.protocols.rounds.flow_control import SINGLE_REQUEST_MAX, FlowControl
from p2pnode.protocols.sparse.code import COMPRESSION_RATIOS, SparseCode, UpdateHeader
from p2pnode.protocols.sparse.pace import swarm_compression_ratio
from p2pnode.protocols.wire.entries import PATH_HASH_BYTES, SignedBatch
from p2pnode.protocols.wire.identity import PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

OVERHEAD_FACTOR = 2  # Requests, duplicates and membership use half of a link of 8 kbit/s.
# One second at 8 kbit/s. Larger updates start at `SLOW_START_RATIO`.
FIRST_UPDATE_BYTES = 1000
SLOW_START_RATIO = 64
# A queue shows only once the peers' updates have arrived and pings are late. Doubling with each
# update filled links of 64 kbit/s for ten seconds.
SLOW_START_ROUND_TRIPS = 20
SLOW_START_INTERVAL_S_MAX = 4.0


class CompressionControl:
    """Applies the rules in the module docstring.

    Attributes:
        compression_ratio: The compression ratio that was chosen last.
        arriving_ratio: That of the latest update of any author.
        flow: Turns this node's backlog into a request. The pacer updates it.
        allowed_bytes_per_s: What the user's rate limits and data cap allow in each direction.
    """

    def __init__(
        self, code: SparseCode, limits: Limits, peer_states: Mapping[PeerId, PeerLedgerState]
    ) -> None:
        self._code = code
        self._limits = limits
        self._peer_states = peer_states
        self._ratios = [
            each for each in COMPRESSION_RATIOS if each >= code.default_compression_ratio
        ]
        self._peer_requests: dict[PeerId, int] = {}
        self.flow = FlowControl(code.default_compression_ratio)
        self._allowed_ratio = code.default_compression_ratio
        self.arriving_ratio = code.default_compression_ratio
        is_large = code.update_bytes(code.default_compression_ratio) > FIRST_UPDATE_BYTES
        self._slow_start = SLOW_START_RATIO if is_large else code.default_compression_ratio
        self._slow_start_sent_at = math.inf  # When the first update of this stage was sent.
        self.compression_ratio = code.default_compression_ratio
        self.allowed_bytes_per_s = math.inf

    @property
    def request(self) -> int:
        """The compression ratio that this node requests of the other authors, or 0 for none."""
        request = max(self.flow.compression_ratio, self._allowed_ratio)
        return 0 if request == self._code.default_compression_ratio else request

    @property
    def relayed_request(self) -> int:
        """The sparsest request of this node and its active peers, or 0 for none."""
        states = self._peer_states.values()
        of_peers = max((state.requested_compression_ratio for state in states), default=0)
        return max(self.request, min(SINGLE_REQUEST_MAX, of_peers))

    def on_update(self, batch: SignedBatch) -> None:
        """Record the header of a valid batch of any author."""
        header = UpdateHeader.unpack(batch.payload)
        self.arriving_ratio = header.compression_ratio
        request = header.requested_compression_ratio
        remember(self._peer_requests, author_of(batch.log), request, self._limits.ledger_logs_max)

    def choose(self, peers: Sequence[PeerId], *, round_s: float, now: float) -> None:
        """Set `compression_ratio` for the next update.

        Args:
            peers: The other participants.
            round_s: The time between two of this node's updates, if none is withheld.
            now: The current time.
        """
        self._advance_slow_start(now)
        authors = 1 + len(peers)
        self._allowed_ratio = self._lowest_ratio_within(round_s * self.bytes_per_s, authors)
        proven = self._lowest_ratio_within(round_s * self._link_bytes_per_s, authors)
        own = max(self.relayed_request, min(self._slow_start, proven))

        requests = [self.request, *(self._peer_requests.get(peer, 0) for peer in peers)]
        requested = max(min(SINGLE_REQUEST_MAX, max(requests)), median_high(requests))
        self.compression_ratio = max(own, requested, swarm_compression_ratio(self._code, authors))

    def on_published(self, now: float) -> None:
        """Record that this node has produced an update."""
        if self._peer_states:
            self._slow_start_sent_at = min(self._slow_start_sent_at, now)

    @property
    def bytes_per_s(self) -> float:
        """`allowed_bytes_per_s`, or infinity while there is nobody to send to."""
        return self.allowed_bytes_per_s if self._peer_states else math.inf

    @property
    def _link_bytes_per_s(self) -> float:
        """What the links have been shown to carry, or infinity if there are none."""
        states = self._peer_states.values()
        return sum(state.window.bytes_per_s for state in states) if states else math.inf

    def _advance_slow_start(self, now: float) -> None:
        states = self._peer_states.values()
        round_trip_s = max((state.window.round_trip_s for state in states), default=0) or math.inf
        interval_s = min(SLOW_START_INTERVAL_S_MAX, SLOW_START_ROUND_TRIPS * round_trip_s)
        if now >= self._slow_start_sent_at + interval_s:
            self._slow_start //= 2
            self._slow_start_sent_at = math.inf

    def _lowest_ratio_within(self, capacity: float, authors: int) -> int:
        fitting = (each for each in self._ratios if self.round_bytes(authors, each) <= capacity)
        return next(fitting, self._ratios[-1])

    def round_bytes(self, authors: int, ratio: int) -> int:
        """Estimate the bytes that a node sends, and receives, for one update of every author."""
        return OVERHEAD_FACTOR * authors * self.update_bytes(ratio)

    def update_bytes(self, ratio: int) -> int:
        """Estimate the bytes of one update's signed batches."""
        batches = self._code.update_batches(ratio)
        path_bytes = PATH_HASH_BYTES * (batches - 1).bit_length()
        overhead_bytes = batches * (BATCH_OVERHEAD_BYTES + path_bytes)
        return self._code.update_bytes(ratio) + overhead_bytes
