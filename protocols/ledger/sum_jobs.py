"""Jobs of the training process for the ledger mode, one at a time.

Owns the order of jobs: apply all new entries to the sum at once; then measure a few of our own;
then again. Now and then the sum is hashed, or compacted into a checkpoint; a fetched checkpoint
replaces it. Knows how many entries of each log are in the sum, and takes the missing ones from the
ledger, so there is no queue. Must never ask for a second job before the first is answered, nor for
a probe at a step that has an entry.

Idea: rounds as in `rounds`; MeZO (Malladi et al. 2023, arXiv 2305.17333).
"""

from __future__ import annotations

import math
from collections.abc import Iterable

from p2pnode.protocols.api.effects import Adopt, Apply, Compact, Fingerprint, TrainLocally
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.ledger.compaction import Participants
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.log_table import join_counts
from p2pnode.protocols.ledger.settings import LedgerSettings
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import LogId
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest

CREDIT_MAX = 2  # rounds ahead of the slowest member: one is on its way while the next is made

Job = Adopt | Apply | Compact | Fingerprint | TrainLocally


class SumJobs:
    """Jobs of one node. `held`: probes must wait for another reason than `paused`."""

    def __init__(
        self,
        ledger: Ledger,
        participants: Participants,
        settings: LedgerSettings,
        limits: Limits,
        width: int,
        now: float,
    ) -> None:
        """`width`: bytes of an entry."""
        self._ledger = ledger
        self._settings = settings
        self._limits = limits
        self._width = width
        # number of participants as of the last probe
        self._participants = participants
        self.authors = 1
        self._job: Job | None = None  # the one that awaits its answer
        self.paused = self.held = False
        self.quiet = False  # learn, but make no entries now
        self.rounds = 0  # completed probe jobs
        self.probing_since = now  # time of the last request for probes
        self.vector: tuple[PrefixHash, ...] = ()  # the checkpoint to compact
        self.adopt: Digest | None = None  # the checkpoint to be adopted
        # The ledger's digest when the sum was last hashed, and its hash.
        self.fingerprinted = self.state = bytes(16)
        self._fingerprinting = bytes(16)
        # Entries of each log that are in the sum.
        self._counts = {prefix.log: prefix.count for prefix in ledger.checkpoint_vector}
        self._probed = ledger.own_log  # the log of the entries being made
        self._retract: list[EntryRange] = []
        self._probe_next = False
        self.hurries = False  # the model improves, so rounds may begin before `cycle_s` is over
        # Bounds of the next round's start; when the last credit was earned.
        self._earliest = self._latest = self._wave_at = now
        self._credit = CREDIT_MAX  # rounds that may begin early
        self._next_fingerprint = now + limits.fingerprint_s
        self._next_fingerprint_paused = now
        self._files_after = -math.inf  # no checkpoint job before this time

    # --- choosing a job ---------------------------------------------------------------------------

    @property
    def pending(self) -> int:
        """Number of entries that belong in the sum and aren't there."""
        return sum(
            max(0, count - self._counts.get(author, 0))
            for author, count in self._ledger.summed().items()
        )

    @property
    def ready(self) -> bool:
        """Return True if the sum equals the ledger, and no job is running."""
        return self._job is None and not self._retract and not self.pending

    def retract(self, spans: Iterable[EntryRange]) -> None:
        """Roll back those of these void entries that are in the sum."""
        for span in spans:
            count = self._counts.get(span.log, 0)
            kept = min(count, span.first)
            if kept < count:
                self._retract.append(
                    EntryRange(span.log, span.first, span.codes[: (count - kept) * self._width])
                )
                self._counts[span.log] = kept

    def step(self, turn: Turn) -> None:
        """Ask for the next job, if the last one is done."""
        if self.hurries:
            self._count_waves(turn.now)
        if self._job is not None:
            return
        if files := not self.waits(turn.now):
            self._files_after = -math.inf
        if self.adopt is not None and files:
            self._ask(Adopt(self.adopt), turn)
        elif self._retract:
            self._apply(turn)
        elif files and self._can_compact:
            self._ask(Compact(self.vector, self._tail()), turn)
        elif self._probe_next and self._may_probe(turn.now):
            self._probe(turn)
        elif self.pending:
            self._apply(turn)
        elif turn.now >= self._fingerprint_at:
            self._fingerprinting = self._ledger.digest
            self._ask(Fingerprint(), turn)
        elif self._may_probe(turn.now):
            self._probe(turn)

    @property
    def deadline(self) -> float:
        """Earliest time at which `step` has something to do, if no event comes before."""
        if self._job is not None:
            return math.inf
        times = [self._fingerprint_at]
        if self._files_after != -math.inf:
            times.append(self._files_after)
        if not self.paused and not self.held:
            times.append(self._next_round)
        return min(times)

    # --- answers ----------------------------------------------------------------------------------

    def on_applied(self) -> None:
        """Note that entries have been applied to the sum."""
        self._done(Apply)
        self._probe_next = True

    def on_trained(self, first: int, codes: bytes) -> LogId:
        """Note that entries of ours are made, and in the sum. Returns their log."""
        self._done(TrainLocally)
        self.rounds += 1
        self._probe_next = False
        self._counts[self._probed] = first + len(codes) // self._width
        return self._probed

    def on_fingerprinted(self, state: bytes, now: float) -> None:
        """Keep the hash of the sum."""
        self._done(Fingerprint)
        self.fingerprinted = self._fingerprinting
        self.state = state
        self._next_fingerprint = now + self._limits.fingerprint_s
        self._next_fingerprint_paused = now + self._limits.fingerprint_paused_s

    def on_compacted(self) -> tuple[PrefixHash, ...]:
        """Note that the checkpoint is durable. Returns its checkpoint."""
        self._done(Compact)
        vector = self.vector
        self.vector = ()
        self._counts = join_counts(self._counts, [prefix.log for prefix in vector])
        return vector

    def put_off(self, now: float) -> None:
        """Ask again later for a checkpoint that can't be written to our disk now; learning goes
        on.
        """
        self._done(Compact, Adopt)
        self._files_after = now + self._limits.checkpoint_retry_s

    def waits(self, now: float) -> bool:
        """Return True if our disk keeps a checkpoint from being made or adopted."""
        return now < self._files_after

    def on_adopted(self, vector: tuple[PrefixHash, ...]) -> None:
        """Begin at the checkpoint of an adopted checkpoint.

        An empty `vector`: the sum is unchanged.
        """
        self._done(Adopt)
        self.adopt = None
        self._probe_next = False  # our entries above the checkpoint go back into the sum first
        if vector:
            self._counts = {prefix.log: prefix.count for prefix in vector}
            self._retract.clear()
            self.vector = ()

    # --- inside -----------------------------------------------------------------------------------

    def _done(self, *kinds: type[Job]) -> None:
        assert isinstance(self._job, kinds), f"an answer to {kinds}, which nobody asked for"
        self._job = None

    def _ask(self, job: Job, turn: Turn) -> None:
        self._job = job
        turn.add(job)

    def _apply(self, turn: Turn) -> None:
        spans = self._ledger.ranges_after(self._counts)
        for span in spans:
            self._counts[span.log] = span.first + len(span.codes) // self._width
        retract = tuple(self._retract)
        self._retract = []
        self._ask(Apply(spans, retract), turn)

    def _probe(self, turn: Turn) -> None:
        # Peers limit the entries of one author per second.
        taken_s = self._settings.local_steps / self._limits.entries_per_s_max
        self._earliest = turn.now + max(taken_s, 1 / self._limits.pushes_per_s_max)
        self._latest = turn.now + max(self._settings.cycle_s, self._limits.round_s_min, taken_s)
        self._credit = max(-1, self._credit - 1)
        more, size_max = self._ledger.allowance()
        count = 0 if self.quiet else max(0, min(more, self._settings.local_steps))
        if count or self._settings.steps_alone:
            self.probing_since = turn.now
            self.authors = len(self._participants.within(self._limits.gone_s_max, turn.now))
            self._probed = self._ledger.own_log
            effect = TrainLocally(
                self._ledger.next_step, count, size_max // max(1, count), self.authors, self._probed
            )
            self._ask(effect, turn)

    def _count_waves(self, now: float) -> None:
        """Earn an early round each time that all recent authors have sent an entry.

        So the slowest member or link sets the pace, down to `cycle_s`, and a hurry gives no
        member's data more weight. Idea: TCP's self-clocking (Jacobson 1988).
        """
        if not any(
            now - self._limits.company_s < at <= self._wave_at
            for at in self._participants.heard.values()
        ):
            self._wave_at = now
            self._credit = min(CREDIT_MAX, self._credit + 1)

    @property
    def _next_round(self) -> float:
        return self._earliest if self.hurries and self._credit > 0 else self._latest

    def _may_probe(self, now: float) -> bool:
        return not self.paused and not self.held and now >= self._next_round

    @property
    def _fingerprint_at(self) -> float:
        """Time to hash the sum: infinite unless it has changed, and has no unpublished entries,
        which make its hash useless.
        """
        if self.fingerprinted == self._ledger.digest or self._ledger.unpublished:
            return math.inf
        return self._next_fingerprint_paused if self.paused else self._next_fingerprint

    @property
    def _can_compact(self) -> bool:
        """Return True if all entries below the checkpoint are in the sum.

        A checkpoint with entries that are void by now is dropped.
        """
        try:
            same = all(
                self._ledger.prefix_at(prefix.log, prefix.count) == prefix for prefix in self.vector
            )
        except ValueError:
            same = False
        if not same:
            self.vector = ()
        counts = join_counts(self._counts, [prefix.log for prefix in self.vector])
        return bool(self.vector) and all(
            prefix.count <= counts.get(prefix.log, 0) for prefix in self.vector
        )

    def _tail(self) -> tuple[EntryRange, ...]:
        """Return the entries in the sum above the checkpoint."""
        at = {prefix.log: prefix.count for prefix in self.vector}
        tail = []
        for span in self._ledger.ranges_after(at):
            count = self._counts.get(span.log, 0) - span.first
            if count > 0 and not self._ledger.is_over(span.log):
                tail.append(EntryRange(span.log, span.first, span.codes[: count * self._width]))
        return tuple(tail)
