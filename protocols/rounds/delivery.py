"""Decide when the links are ready for this node's next fragment.

A fragment's *age* runs from its publication to the latest message of a neighbor that had not
acknowledged it yet. So a slow neighbor ages it, and a crashed neighbor does not.

* In a planned run, all neighbors must have acknowledged the last fragment. The trainer then
  computes for as long as that took, so that its steps hide the transfer.
* In an open-ended run, half of them must have, unless they have fallen silent. Every member
  receives every update, so each author also states an *interval* in its headers, and all keep to
  the longest. It covers the age of the author's fragments, and the time that its own and its
  neighbors' limits on traffic need.

Stated intervals are unverified, so they are followed only up to a bound. Beyond it, only the limits
of most neighbors count, who could stop the exchange anyway.
"""

import math
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_low

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.replication.congestion import PONG_TIMEOUT_S
from p2pnode.protocols.replication.messages import BATCH_OVERHEAD_BYTES
from p2pnode.protocols.replication.peer_state import NEVER, PeerLedgerState
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader, decode_interval, encode_interval
from p2pnode.protocols.wire.entries import PATH_HASH_BYTES, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.limits import Limits, remember

OVERHEAD_FACTOR = 2  # Requests, duplicates and membership use half of a link of 8 kbit/s.
AGGREGATED_UPDATES = 4  # That a member sends or receives in a round of in-network aggregation.
# One member can make rounds last `silence_s_max`, or this multiple of the time in which an update
# reaches half of the neighbors.
SLOWDOWN_MAX = 16
# A checkpoint takes many rounds, but only once, so its delay counts less.
CHECKPOINT_FACTOR = 0.25
RECOVERY_FACTOR = 0.5  # An interval that ends sooner than this floods the link again.
FRAGMENTS_TRACKED_MAX = 16
MEASUREMENTS = 10  # The uplink's speed is the mean over this many fragments.
COPY_S_MIN = 0.001
COPY_CHANGE_MIN = 1.5  # A factor. Routes would follow the noise of the measurements.
SILENCE_S = 1.0  # Neighbors count as silent after this, plus twice the oldest age.


def wire_bytes(code: SparseCode) -> int:
    """Estimate the bytes of one update's signed batches."""
    batches = math.ceil(code.slices / code.batch_entries)
    path_bytes = PATH_HASH_BYTES * (batches - 1).bit_length()
    return code.update_bytes + batches * (BATCH_OVERHEAD_BYTES + path_bytes)


@dataclass(slots=True, kw_only=True, eq=False)
class _Receiver:
    """A neighbor, which has a fragment once it has acknowledged `sent` bytes."""

    state: PeerLedgerState
    is_direct: bool
    sent: float = math.inf
    needed_checkpoint: bool = False


@dataclass(slots=True, kw_only=True)
class _Fragment:
    """A `fraction` of an update, which ends before position `end` of `log`."""

    log: LogId
    end: int
    fraction: float
    published_at: float
    neighbors: int
    awaited: list[_Receiver]
    copies: int  # That this node sends itself.
    age_s: float = 0.0
    has_first_receiver: bool = False

    @property
    def has_reached_half(self) -> bool:
        return 2 * sum(each.state.is_compared for each in self.awaited) <= self.neighbors


class Delivery:
    """Applies the rules in the module docstring. Call `update` after each event.

    Attributes:
        update_bytes: The result of `wire_bytes`.
        limit_interval_s: The time in which the user's limits allow one update of every author.
        stated_interval_s: For this node's next header.
        interval_s: The time between two updates to which this node keeps.
    """

    def __init__(
        self,
        code: SparseCode,
        ledger: Ledger,
        limits: Limits,
        peer_states: Mapping[PeerId, PeerLedgerState],
    ) -> None:
        self.update_bytes = wire_bytes(code)
        self.limit_interval_s = 0.0
        self.stated_interval_s = 0.0
        self.interval_s = 0.0
        self._code = code
        self._ledger = ledger
        self._limits = limits
        self._peer_states = peer_states
        self._stated: dict[PeerId, float] = {}
        # The uplink's seconds for each recent fragment, and the copies of an update in them.
        self._measurements: deque[tuple[float, float]] = deque(maxlen=MEASUREMENTS)
        self._measured_at = NEVER
        self._copy_s = 0.0
        self._latest = self._new_fragment(0, code.slices, NEVER)
        self._delivered = self._latest  # The last fragment that all neighbors have acknowledged.
        self._undelivered: list[_Fragment] = []
        self._half_interval_s = 0.0  # In which the latest update reaches half of the neighbors.

    def on_published(self, first: int, count: int, now: float) -> None:
        """Record a fragment of this node."""
        self._latest = self._new_fragment(first, count, now)
        self._undelivered[FRAGMENTS_TRACKED_MAX - 1 :] = [self._latest]

    def on_batch(self, batch: SignedBatch) -> None:
        """Record the header of a valid batch of any author."""
        interval_s = UpdateHeader.unpack(batch.payload).interval_s
        remember(self._stated, author_of(batch.log), interval_s, self._limits.ledger_logs_max)

    def update(self, turn: Turn) -> None:
        """Note the neighbors' acknowledgments, and request those that are missing."""
        for fragment in self._undelivered:
            for receiver in fragment.awaited:
                age_s = receiver.state.link.last_frame_at - fragment.published_at
                receiver.needed_checkpoint |= not receiver.state.is_compared
                factor = CHECKPOINT_FACTOR if receiver.needed_checkpoint else 1.0
                fragment.age_s = max(fragment.age_s, factor * age_s)
            if not fragment.has_reached_half:
                self._half_interval_s = fragment.age_s / fragment.fraction
            awaited = fragment.awaited
            fragment.awaited = [each for each in awaited if self._awaits(each, fragment, turn)]
            for receiver in awaited:
                if receiver not in fragment.awaited:
                    self._measure_uplink(fragment, receiver, turn.now)
            if not fragment.awaited:
                self._delivered = fragment
        self._undelivered = [fragment for fragment in self._undelivered if fragment.awaited]

    def _measure_uplink(self, fragment: _Fragment, receiver: _Receiver, now: float) -> None:
        """All copies share the uplink, so the first arrives late only if the uplink is slow."""
        is_acknowledged = receiver.state.window.acknowledged >= receiver.sent
        if receiver.is_direct and is_acknowledged and not fragment.has_first_receiver:
            fragment.has_first_receiver = True
            busy_s = now - max(fragment.published_at, self._measured_at)
            self._measured_at = now
            self._measurements.append((busy_s, fragment.fraction * fragment.copies))
            total_s, copies = map(sum, zip(*self._measurements, strict=True))
            copy_s = max(COPY_S_MIN, total_s / copies)
            if max(copy_s, self._copy_s) > COPY_CHANGE_MIN * min(copy_s, self._copy_s):
                self._copy_s = copy_s

    def copy_s(self, allowed_bytes_per_s: float) -> float:
        """Return the time in which this node can send one copy of an update, or 0 if unknown."""
        allowed_s = self.update_bytes / max(1.0, allowed_bytes_per_s)
        return max(self._copy_s, allowed_s) if self._copy_s else 0.0

    def choose_intervals(
        self, peers: Sequence[PeerId], allowed_bytes_per_s: float, *, is_planned: bool
    ) -> None:
        """Set the three intervals, given the other authors that are active.

        `allowed_bytes_per_s` is what the user's rate limits and data cap allow in each direction.
        """
        neighbors = [state.interval_s for state in self._peer_states.values()]
        round_bytes = OVERHEAD_FACTOR * (1 + len(peers)) * self.update_bytes if neighbors else 0
        self.limit_interval_s = _rounded(round_bytes / max(1.0, allowed_bytes_per_s))
        fragments = () if is_planned else (self._delivered, *self._undelivered)
        ages = (fragment.age_s / fragment.fraction for fragment in fragments)
        self.stated_interval_s = _rounded(max([self.limit_interval_s, *neighbors, *ages]))

        # Even this node's interval counts only once it is stated. Else it would hold up the update
        # that reports it, and distant authors would go on filling the slow link.
        own_s = self._stated.get(author_of(self._ledger.own_log), 0.0)
        longest_s = max((self._stated.get(peer, 0.0) for peer in peers), default=0.0)
        if own_s >= longest_s:  # Once a backlog is gone, only this node's update ends the wait.
            longest_s = min(own_s, max(RECOVERY_FACTOR * own_s, self.stated_interval_s))
        bound_s = max(self._limits.silence_s_max, SLOWDOWN_MAX * self._half_interval_s)
        usual_s = median_low(neighbors or [0.0])
        self.interval_s = max(self.limit_interval_s, usual_s, min(longest_s, bound_s))

    def choose_aggregated_intervals(self, allowed_bytes_per_s: float) -> None:
        """Like `choose_intervals`, while updates are added up in the network."""
        neighbors = [state.interval_s for state in self._peer_states.values()]
        round_bytes = OVERHEAD_FACTOR * AGGREGATED_UPDATES * self.update_bytes if neighbors else 0
        self.limit_interval_s = _rounded(round_bytes / max(1.0, allowed_bytes_per_s))
        self.stated_interval_s = self.limit_interval_s
        self.interval_s = max(self.limit_interval_s, median_low(neighbors or [0.0]))

    @property
    def ready_at(self) -> float:
        """When the interval after the last fragment ends, and the wait for silent neighbors."""
        latest = self._latest
        wait_s = latest.fraction * self.interval_s
        if not latest.has_reached_half:
            oldest_s = max(each.age_s for each in (self._delivered, *self._undelivered))
            # A full link is silent too, and only a first pong shows how long that is usual.
            is_measured = all(each.state.window.round_trip_s for each in latest.awaited)
            wait_s = max(wait_s, (SILENCE_S if is_measured else PONG_TIMEOUT_S) + 2 * oldest_s)
        return latest.published_at + wait_s

    def compute_s(self, now: float, *, is_planned: bool) -> float:
        """Return `Terms.compute_s`."""
        latest = self._latest
        if now < self.ready_at or (is_planned and latest.awaited):
            return math.inf
        return latest.age_s if is_planned else 0.0

    def _new_fragment(self, first: int, count: int, now: float) -> _Fragment:
        tag = self._ledger.tag(self._ledger.own_log)
        states = filter(_receives, self._peer_states.values())
        awaited = [_Receiver(state=state, is_direct=tag in state.eager) for state in states]
        return _Fragment(
            log=self._ledger.own_log,
            end=first + count,
            fraction=count / self._code.slices,
            published_at=now,
            neighbors=len(awaited),
            awaited=awaited,
            copies=sum(receiver.is_direct for receiver in awaited),
        )

    def _awaits(self, receiver: _Receiver, fragment: _Fragment, turn: Turn) -> bool:
        """A neighbor that gets the log from another node only has to empty its link."""
        state = receiver.state
        is_exchanging = self._peer_states.get(state.link.peer) is state and _receives(state)
        if not is_exchanging or fragment.log != self._ledger.own_log:
            return False
        tag = self._ledger.tag(fragment.log)
        is_queued = state.is_behind or (tag in state.eager and bool(state.outbox))
        if is_queued and state.counts.get(tag, 0) < fragment.end:
            return True
        receiver.sent = min(receiver.sent, state.window.sent)
        if state.window.acknowledged >= receiver.sent:
            return False
        state.ping_if_due(turn, is_urgent=True)
        return True


def _receives(state: PeerLedgerState) -> bool:
    """A neighbor that fetches a checkpoint counts, or the checkpoint is outdated on arrival."""
    return state.is_compared or state.is_behind


def _rounded(interval_s: float) -> float:
    """A change that peers could not read must not cause a message."""
    return decode_interval(encode_interval(interval_s))
