"""Pass a poll on, collect the answers, and send their sum to the parent.

A member's *parent* is the peer from which it first gets a poll. It sends the poll to its other
peers, and each returns either a part, or the same poll because it has another parent. So every poll
builds a new tree, and a broken link costs at most the parts that were on it.

Nobody can hold the others up. The time that a member waits shrinks with each hop, and whatever
comes later goes with the next poll. A child acknowledges the poll at once, so a peer that has died
is given up long before that time. A member that has missed one deadline is not waited for again
until it has answered. Each value goes to one parent, so none is counted twice, even if two members
poll at once.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from p2pnode.protocols.aggregation.carry import Carry
from p2pnode.protocols.aggregation.messages import PART_ENTRIES_MAX, Part, SignedPoll
from p2pnode.protocols.aggregation.totals import Totals
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.replication.messages import FRAME_OVERHEAD_BYTES
from p2pnode.protocols.replication.peer_state import PeerLedgerState
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import PeerId

PASSES = 2  # Of the code in a part. Each holds what the earlier ones have left out.
PARTS_MAX = 2  # Of one peer between two polls: a late one, and the next. A flood is ignored.
CHILD_WAIT_FACTOR = 0.9  # Leaves time to send a part.
# A peer must react within this fraction of the wait, or within this many round trips.
SILENT_FRACTION = 0.2
SILENT_ROUND_TRIPS = 3


@dataclass(slots=True, kw_only=True)
class Wave:
    """One member's share in one poll.

    Attributes:
        awaited: The peers that have not answered yet.
        silent: Those that have sent nothing at all. They are awaited only up to `silent_until`.
        totals: Of the answers so far.
    """

    signed: SignedPoll
    ends_at: float
    awaited: set[PeerId] = field(default_factory=set)
    silent: set[PeerId] = field(default_factory=set)
    silent_until: float
    totals: Totals = Totals()

    def children(self) -> set[PeerId]:
        """Return the awaited peers that have acknowledged the poll."""
        return self.awaited - self.silent


class Convergecast:
    """Applies the rules in the module docstring for one member.

    Attributes:
        wave: The poll that this member has not answered yet, if there is one.
        parent: Of the latest poll, or None at its aggregator.
    """

    def __init__(self, code: SparseCode, peer_states: Mapping[PeerId, PeerLedgerState]) -> None:
        self.carry = Carry(code)
        self.wave: Wave | None = None
        self.parent: PeerId | None = None
        self._code = code
        self._peer_states = peer_states
        self._late: dict[PeerId, Totals] = {}
        self._allowed_entries: dict[PeerId, int] = {}  # Until the next poll.
        self._missed: set[PeerId] = set()  # At the last deadline.
        self._unacknowledged: tuple[PeerLedgerState, int] | None = None  # Its window's `sent`.

    def begin(self, signed: SignedPoll, parent: PeerId | None, wait_s: float, turn: Turn) -> None:
        """Send a new poll on. What an unanswered one has collected stays in the carry."""
        silent_s = SILENT_FRACTION * wait_s
        awaited = set()
        self.parent = parent
        if parent is not None:
            turn.send(parent, Part(signed.id, 0, (), b""))
        self.carry.shift_max = signed.poll.shift_max
        entries_max = PARTS_MAX * PASSES * self._code.slices
        self._allowed_entries = dict.fromkeys(self._peer_states, entries_max)
        for peer, state in self._peer_states.items():
            if peer == parent or not state.is_compared:
                continue
            round_trip_s = state.link.round_trip_s or state.window.round_trip_s
            child_wait_s = CHILD_WAIT_FACTOR * wait_s - round_trip_s
            turn.send(peer, replace(signed, wait_ms=round(1000 * max(0.0, child_wait_s))))
            if peer not in self._missed:
                awaited.add(peer)
                silent_s = max(silent_s, SILENT_ROUND_TRIPS * round_trip_s or wait_s)
        self.wave = Wave(
            signed=signed,
            ends_at=turn.now + wait_s,
            awaited=awaited,
            silent=set(awaited),
            silent_until=turn.now + silent_s,
        )

    def on_echo(self, peer: PeerId, signed: SignedPoll) -> None:
        """Record that a peer has a poll which this member has too, and so is not its child."""
        self._missed.discard(peer)
        if self.wave is not None and self.wave.signed.id == signed.id:
            self.wave.awaited.discard(peer)
            self._count_once(peer)

    def on_part(self, peer: PeerId, part: Part) -> None:
        """Add a frame of a part.

        Raises:
            RemoteError: It is malformed.
        """
        totals = Totals.unpack(part.totals) if part.totals else None
        codes = _unpack_entries(self._code, part)
        if 0 < len(part.entries) <= self._allowed_entries.get(peer, 0):
            self._allowed_entries[peer] -= len(part.entries)
            self.carry.add(part.first, codes)
        wave = self.wave
        if wave is not None:
            wave.silent.discard(peer)
        if totals is None:
            return
        self._missed.discard(peer)
        if wave is not None and wave.signed.id == part.poll and peer in wave.awaited:
            wave.awaited.remove(peer)
            wave.totals += totals
            self._count_once(peer)
        else:
            self._late = {
                each: self._late[each] for each in self._late if each in self._peer_states
            }
            self._late[peer] = replace(totals, late=totals.members)

    def _count_once(self, peer: PeerId) -> None:
        """The members behind a peer's late answer are now counted for the open poll."""
        if (late := self._late.get(peer)) is not None:
            self._late[peer] = Totals(
                late=late.late,
                weight=late.weight,
                contributed=late.contributed,
                renewed=late.renewed,
            )

    @property
    def awaits_peers_until(self) -> float:
        """When the open poll stops waiting for the peers that are still connected."""
        wave = self.wave
        if wave is None or wave.awaited.isdisjoint(self._peer_states):
            return -math.inf
        if wave.children().isdisjoint(self._peer_states):
            return min(wave.silent_until, wave.ends_at)
        return wave.ends_at

    def end(self, own: Totals) -> Totals:
        """Close the open poll, and return the totals of this member's subtree."""
        assert self.wave is not None, "the caller has checked this"
        totals = sum(self._late.values(), self.wave.totals + own)
        if not (own.late or self.wave.children().isdisjoint(self._peer_states)):
            totals += Totals(late=1)
        self._missed = (self._missed | self.wave.awaited) & self._peer_states.keys()
        self._late.clear()
        self.wave = None
        return totals

    def answer(self, wave: Wave, totals: Totals, turn: Turn) -> None:
        """Send the parent the totals, and the carry unless the last part is still on its way."""
        state = self._peer_states.get(self.parent) if self.parent else None
        if state is None:
            return
        frames = [] if self._is_sending else list(self._frames(wave.signed.id))
        last = frames.pop() if frames else Part(wave.signed.id, 0, (), b"")
        frames.append(replace(last, totals=totals.pack()))
        for frame in frames:
            turn.send(state.link.peer, frame)
        if last.entries:
            sizes = (FRAME_OVERHEAD_BYTES + sum(map(len, frame.entries)) for frame in frames)
            state.window.on_sent(sum(sizes))
            self._unacknowledged = state, state.window.sent
        if self._unacknowledged is not None and self._is_sending:
            self._unacknowledged[0].ping_if_due(turn, is_urgent=True)

    def reset(self) -> None:
        """Discard the open poll, and all that was not sent on."""
        self.wave = None
        self._late.clear()
        self._allowed_entries.clear()
        self.carry.clear()

    @property
    def _is_sending(self) -> bool:
        if self._unacknowledged is None:
            return False
        state, sent = self._unacknowledged
        return self._peer_states.get(state.link.peer) is state and state.window.acknowledged < sent

    def _frames(self, poll: bytes) -> Iterator[Part]:
        code = self._code
        for _ in range(PASSES):
            if self.carry.is_empty:  # As in a leaf, whose one update takes one pass.
                return
            codes = self.carry.take(UpdateHeader())
            offsets = range(0, len(codes), code.entry_bytes)
            entries = [code.pack(codes[offset : offset + code.entry_bytes]) for offset in offsets]
            for first in range(0, code.slices, PART_ENTRIES_MAX):
                yield Part(poll, first, tuple(entries[first : first + PART_ENTRIES_MAX]), b"")


def _unpack_entries(code: SparseCode, part: Part) -> bytes:
    if part.first + len(part.entries) > code.slices:
        raise malformed("part beyond the end of the model")
    try:
        return b"".join(code.unpack(entry, 1) for entry in part.entries)
    except ValueError as error:
        raise malformed(f"part that holds no valid entries: {error}") from None
