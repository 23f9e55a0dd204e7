"""Agree by gossip on which entries all nodes hold, so that they can be compacted into a checkpoint.

Time is divided into *epochs*. In each, every node contributes its version vector once. The
element-wise minimum is the epoch's *stable vector*. Nodes merge stable vectors whenever they
exchange them (union of contributors, minimum of counts), so the order does not matter. Once all
participants seen within `away_s_max` have contributed and the vector has settled, the entries below
it are compacted. A contributor therefore never needs to fetch a checkpoint; a node that was away
does.

Checkpoints must not cross. If each half of a swarm compacted entries that the other lacks, neither
could adopt the other's checkpoint without losing entries. So compaction requires more than half of
the participants seen within `gone_s_max`, and any two checkpoints share a contributor. A minority
keeps its entries until they fill half of `ledger_bytes_max`, and then stops publishing. The other
half is reserved for the rest of the swarm. Above a quarter, a node waits only for the majority.

Each start of a node begins a new log. Compaction also joins an author's older logs into one, which
the code calls the author's *past* (see `joined_logs`). Log ids of one author sort by start time.

Stable vectors are not signed. An attacker can delay compaction, or end an epoch without a node,
which must then fetch a checkpoint. By inventing contributors it can make checkpoints cross. It
cannot take entries from a connected node, because a node compacts only entries that it holds with
the same hash.

Sources: Baquero, Almeida and Shoker 2014 (causal stability); Kempe, Dobra and Gehrke 2003.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Set

from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.author_log import HEAD_BYTES
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import (
    LogPosition,
    StableVector,
)
from p2pnode.protocols.ledger.participants import Participants
from p2pnode.protocols.ledger.peer_state import PeerLedgerState
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past
from p2pnode.protocols.wire.limits import Limits

# Skip a compaction below this fraction of `compaction_entries_min`. Not tuned.
MIN_GAIN_DIVISOR = 4
FULL_DIVISOR = 4  # Above this fraction of `ledger_bytes_max`, a majority is enough. Not tuned.
ABSTAIN_COOLDOWN_FACTOR = 9  # A node abstains for at most a tenth of the time. Not tuned.
EXPIRY_MARGIN_S = 1.0  # Ensures that a participant has expired when the timer fires.
MAX_EPOCH_STEP = 1 << 16  # Per message, so that an attacker cannot exhaust the epoch numbers.


class Compaction:
    """Runs one node's compaction epochs.

    Attributes:
        epoch: The number of the current epoch.
        is_catching_up: True while this node lacks too many entries to contribute.
        contributed_counts: The entry counts that this node contributed to the epoch.
        joined_prefixes: By author, the old logs that all contributors would join in the same way.
    """

    def __init__(
        self,
        ledger: Ledger,
        *,
        me: PeerId,
        limits: Limits,
        peer_states: Mapping[PeerId, PeerLedgerState],
        participants: Participants,
        members: Container[PeerId],
        now: float,
    ) -> None:
        self._ledger = ledger
        self._me = me
        self._limits = limits
        self._peer_states = peer_states
        self._members = members
        self._participants = participants
        self.epoch = 0
        self.is_catching_up = False
        self.contributed_counts: dict[LogId, int] = {}
        self.joined_prefixes: dict[PeerId, PrefixHash] = {}
        self._is_epoch_done = True
        self._stable_vector: dict[LogId, int] = {}
        self._contributors: dict[bytes, None] = {}  # By tag.
        self._now = now
        self._changed_at = now
        self._done_at = now
        self._abstain_until = -math.inf
        self.on_new_base()

    @property
    def uncompacted_entries(self) -> int:
        """Number of entries above the checkpoint."""
        return self._ledger.entries - self._compacted_entries

    def await_checkpoint(self, now: float) -> None:
        """Abstain for a limited time, so that the other nodes produce identical checkpoints."""
        if now >= self._abstain_until + ABSTAIN_COOLDOWN_FACTOR * self._limits.checkpoint_retry_s:
            self._abstain_until = now + self._limits.checkpoint_retry_s

    def on_new_base(self) -> None:
        """Record that the ledger has a new checkpoint."""
        self._abstain_until = min(self._abstain_until, self._now)
        self._bases = {prefix.log: prefix.count for prefix in self._ledger.checkpoint_vector}
        self._compacted_entries = sum(self._bases.values())

    # Timers

    def tick(self, turn: Turn) -> tuple[PrefixHash, ...]:
        """Advance the epoch, and send the stable vector to peers that need it.

        Returns:
            The version vector to compact now, or an empty tuple.
        """
        self._now = turn.now
        if self._may_begin and turn.now >= self._done_at + self._limits.compaction_s_min:
            self._begin_epoch(self.epoch + 1, turn.now)
        self._contribute(turn.now)
        vector: tuple[PrefixHash, ...] = ()
        if (
            self._enough_contributed(turn.now)
            and turn.now >= self._changed_at + 2 * self._limits.stable_vector_s
        ):
            self._is_epoch_done = True
            self._done_at = turn.now
            vector = self._vector_to_compact(self._stable_vector)
        for state in self._peer_states.values():
            if (
                state.needs_stable_vector
                and self._contributors
                and turn.now >= state.stable_vector_sent_at + self._limits.stable_vector_s
            ):
                state.needs_stable_vector = False
                state.stable_vector_sent_at = turn.now
                turn.send(
                    state.link.peer,
                    StableVector(self.epoch, tuple(self._contributors), tuple(self._positions())),
                )
        return vector

    @property
    def deadline(self) -> float:
        """The time at which `tick` next has work to do."""
        times = [
            state.stable_vector_sent_at + self._limits.stable_vector_s
            for state in self._peer_states.values()
            if state.needs_stable_vector and self._contributors
        ]
        if self._may_begin:
            times.append(self._done_at + self._limits.compaction_s_min)
        if not self._is_epoch_done:
            expiries = (
                time + self._limits.away_s_max + EXPIRY_MARGIN_S
                for time in self._participants.last_entry_at.values()
            )
            times += [
                time
                for time in (self._changed_at + 2 * self._limits.stable_vector_s, *expiries)
                if time > self._now
            ]
        return min(times, default=math.inf)

    # Epochs

    @property
    def _is_full(self) -> bool:
        return (
            self._ledger.memory_bytes >= self._limits.ledger_bytes_max // FULL_DIVISOR
            and self.uncompacted_entries > 0
        )

    @property
    def _peers_without_checkpoint(self) -> set[PeerId]:
        return {peer for peer, state in self._peer_states.items() if state.lacks_checkpoint}

    @property
    def _may_begin(self) -> bool:
        wanted = self.uncompacted_entries > 0 and bool(self._peers_without_checkpoint)
        return self._is_epoch_done and (
            self.uncompacted_entries >= self._limits.compaction_entries_min
            or self._is_full
            or wanted
        )

    def _begin_epoch(self, epoch: int, now: float) -> None:
        self.epoch = epoch
        self._is_epoch_done = False
        self._changed_at = now
        self._stable_vector = {}
        self._contributors = {}
        self.contributed_counts = {}
        self.joined_prefixes = {}
        self._contribute(now)

    def _contribute(self, now: float) -> None:
        """Contribute this node's entry counts, once per epoch."""
        tag = self._ledger.tag(self._me)
        if (
            self.is_catching_up
            or now < self._abstain_until
            or self._is_epoch_done
            or tag in self._contributors
        ):
            return
        named = {row.tag for row in self._ledger.rows()}
        bases = self._bases
        local = {
            log: count
            for log, count in self._ledger.admitted_counts().items()
            if self._ledger.tag(log) in named
        }
        self.contributed_counts = local
        self.joined_prefixes = self._ledger.joinable_prefixes(local)
        room = max(0, self._limits.stable_vector_positions_max - len(self.joined_prefixes))
        largest = sorted(
            (log for log in local if not is_past(log)),
            key=lambda log: (bases.get(log, 0) - local[log], log),
        )[:room]
        self._stable_vector = {log: local[log] for log in largest}
        self._contributors = {tag: None}
        self._mark_changed(now)

    def _mark_changed(self, now: float) -> None:
        self._changed_at = now
        for state in self._peer_states.values():
            state.needs_stable_vector = True

    def _members_among(self, peers: Set[PeerId]) -> set[PeerId]:
        return {peer for peer in peers if peer in self._members}

    def _enough_contributed(self, now: float) -> bool:
        """Require a majority and, unless the ledger is filling up, every node that is present."""
        voters = self._members_among(self._participants.within(self._limits.gone_s_max, now))
        if self._is_epoch_done or len(self._contributors) < 2:
            return False
        votes = sum(self._has_contributed(peer) for peer in voters)
        if 2 * votes <= len(voters):
            return False
        recent = self._participants.within(self._limits.away_s_max, now)
        present = self._members_among(recent | self._peer_states.keys())
        present -= self._peers_without_checkpoint
        return self._is_full or all(self._has_contributed(peer) for peer in present)

    def _has_contributed(self, peer: PeerId) -> bool:
        return self._ledger.tag(peer) in self._contributors

    def _vector_to_compact(self, stable_vector: Mapping[LogId, int]) -> tuple[PrefixHash, ...]:
        """Return the version vector to compact, or an empty tuple if too little would be gained."""
        counts = self._ledger.admitted_counts()
        bases = self._bases
        wanted = {log: min(count, counts.get(log, 0)) for log, count in stable_vector.items()}
        gain = sum(max(0, count - bases.get(log, 0)) for log, count in wanted.items())
        min_gain = min(
            self._limits.compaction_entries_min // MIN_GAIN_DIVISOR, self.uncompacted_entries // 2
        )
        if self._peers_without_checkpoint:  # They need a checkpoint, however small.
            min_gain = 1
            gain = gain + sum(past.log not in bases for past in self.joined_prefixes.values())
        return self._ledger.vector_at(wanted) if gain >= min_gain > 0 else ()

    # Stable vectors of peers

    def _positions(self) -> list[LogPosition]:
        positions = []
        for log, count in self._stable_vector.items():
            head = self._ledger.head_at(log, count)
            if head is not None:
                positions.append(LogPosition(self._ledger.tag(log), count, head))
        pasts = (
            LogPosition(self._ledger.tag(past.log), past.count, past.chain[:HEAD_BYTES])
            for past in self.joined_prefixes.values()
        )
        return [*pasts, *positions][: self._limits.stable_vector_positions_max]

    def on_stable_vector(self, state: PeerLedgerState, received: StableVector, turn: Turn) -> None:
        """Merge a peer's stable vector into the local one."""
        if received.epoch > self.epoch:
            self._begin_epoch(min(received.epoch, self.epoch + MAX_EPOCH_STEP), turn.now)
        if self._ledger.tag(state.link.peer) in received.contributors:
            state.lacks_checkpoint = False
        if received.epoch < self.epoch:
            state.needs_stable_vector = True
        self._contribute(turn.now)
        if received.epoch != self.epoch or not self._contributors:
            return
        tags = self._contributors | dict.fromkeys(received.contributors)
        if len(tags) > self._limits.stable_vector_contributors_max:
            return
        known = {
            log: position
            for position in received.positions
            if (log := self._ledger.resolve_tag(position.tag)) is not None
        }
        matching = {
            log: position.count
            for log, position in known.items()
            if log in self._stable_vector
            and self._ledger.head_at(log, position.count) in (None, position.head)
        }
        merged = {
            log: stable_count
            for log, count in self._stable_vector.items()
            if (stable_count := min(count, matching.get(log, 0)))
        }
        pasts = self._common_pasts(
            {author_of(log): (log, position) for log, position in known.items() if is_past(log)}
        )
        if len(tags) > len(self._contributors) or (merged, pasts) != (
            self._stable_vector,
            self.joined_prefixes,
        ):
            self._stable_vector = merged
            self.joined_prefixes = pasts
            self._contributors = tags
            self._mark_changed(turn.now)
        local = {position.tag: position for position in self._positions()}
        state.needs_stable_vector = (
            len(received.contributors) < len(tags)
            or {position.tag: position for position in received.positions} != local
        )

    def _common_pasts(
        self, received: Mapping[PeerId, tuple[LogId, LogPosition]]
    ) -> dict[PeerId, PrefixHash]:
        """Return, by author, the older of the two joined logs, if this node can reproduce it."""
        agreed = {}
        for author, local in self.joined_prefixes.items():
            if author not in received:
                continue
            log, position = received[author]
            if log > local.log:
                agreed[author] = local  # The local one is older, so the peer checks it.
                continue
            older = (
                self._ledger.try_join(log, self.contributed_counts) if log < local.log else local
            )
            if older is None:
                continue
            if older.count == position.count and older.chain[:HEAD_BYTES] == position.head:
                agreed[author] = older
        return agreed
