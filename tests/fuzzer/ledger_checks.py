"""Check the invariants of the ledger modes, during a simulation and after healing.

The checks keep their own record of every entry that was produced, and follow each node's sum
through its jobs.

* S2: No entry is added to a sum twice, even after its log has been forgotten.
* S3: A node never publishes two versions of a step.
* S4: Tables stay within their limits.
* S6: Equal ledgers have equal sums on all nodes. After each adoption, after each rollback and at
  the end, a sum is that of the recorded entries that its counts name.
* L2: After healing and a pause, all honest nodes have the same ledger and the same sum. It has
  every entry that any of them has held since it last started, adopted a checkpoint or rolled back.
* L3: Honest nodes keep publishing; see `publishing_check`.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from p2pnode.protocols.api.effects import AppendLedger, Effect, Report, ReportKind, Send
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.api.jobs import (
    Adopt,
    Adopted,
    Apply,
    LedgerJob,
    RollBack,
    SaveSum,
    StepsTaken,
    SumSaved,
    TakeSteps,
)
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.ledger.settings import adapt_limits
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import (
    FORGOTTEN_LOGS,
    EntryCode,
    EntryRange,
    SavedLedger,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.result import FinalLedgers
from p2pnode.simulations.training.ledger_model import LedgerModel
from tests.fuzzer.checks import Checks
from tests.fuzzer.sums import digest_of
from tests.fuzzer.violations import ViolationKind

Counts = Mapping[LogId, int]  # The number of entries of each log.


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerResult(FinalLedgers):
    """The ledgers of the honest nodes that are up at the end of a run, and how they got there.

    Attributes:
        entries: Entries of honest authors that any node has, including compacted entries.
        lost: How many of them are missing from some node's sum.
        dropped: Other entries of honest authors. They were given up for a checkpoint, or were only
            on nodes that stopped.
        ledgers: Number of distinct ledger digests.
        states: Number of distinct sums.
        settled_s: Time from the pause until all ledgers were equal, or None if that never happened.
        compactions: Number of compactions. This and the next counts cover all honest nodes.
        conflicts: How often a node's history could not be merged with a peer's.
        adoptions: Number of checkpoints that were adopted.
        probations: How many of them were put on probation.
        rejections: Number of checkpoints that were refused.
        rollbacks: How often a running node returned to its own checkpoint.
        forgotten_logs: Most logs in one node's sum that its ledger no longer lists.
        silence_s: Longest time for which a node could have published, but did not.
    """

    lost: int
    dropped: int
    ledgers: int
    settled_s: float | None
    compactions: int
    conflicts: int
    probations: int
    rejections: int
    rollbacks: int
    forgotten_logs: int
    silence_s: float = 0.0


@dataclass(slots=True, kw_only=True)
class _NodeRecord:
    """What is known about one node since it started.

    Attributes:
        model: Its model.
        listed: The counts of its sum after its last job.
        forgotten: The other logs in its sum. Checkpoints share this, so it is never modified.
        saved_forgotten: The same for its own checkpoint.
        held: The entries that it has had since its history was last replaced.
        compactions: The number in its last status.
    """

    model: LedgerModel
    listed: Counts
    forgotten: Counts
    saved_forgotten: Counts
    held: dict[LogId, int] = field(default_factory=dict)
    compactions: int = 0

    def forget(self, logs: Iterable[LogId]) -> None:
        counts = {log: self.listed[log] for log in logs if log in self.listed}
        if counts:
            self.forgotten = {**self.forgotten, **counts}

    def contents(self) -> dict[LogId, int]:
        """Return the number of entries of each log in the sum."""
        return {**self.forgotten, **_listed_counts(self.model)}


class LedgerChecks:
    """The checks of one run in a ledger mode. Authors in `byzantine` may publish anything."""

    def __init__(
        self, checks: Checks, limits: Limits, code: EntryCode, byzantine: frozenset[PeerId]
    ) -> None:
        self._checks = checks
        self._limits = adapt_limits(code, limits)
        self._code = code
        self._byzantine = byzantine
        self._width = code.entry_bytes
        # The entries of each log, from position 0 on.
        self._codes = defaultdict[LogId, bytearray](bytearray)
        self._signed = Counter[LogId]()  # How many of them are known to be signed.
        self._forked: dict[LogId, int] = {}  # The first step with two versions.
        self._seen: set[tuple[LogId, int, bytes]] = set()
        self._nodes: dict[int, _NodeRecord] = {}
        self._forgotten_in: dict[Digest, Counts] = {}  # By checkpoint, unless there are none.
        self._states: dict[str, tuple[str, int]] = {}
        self._reports = Counter[ReportKind]()
        self._conflicts: set[tuple[int, str, float]] = set()
        self._compactions = 0
        self._last_digest: dict[frozenset[EntryRange], bytes] = {}
        self._probations = 0

    # --- events -----------------------------------------------------------------------------------

    def started(self, node: int, model: LedgerModel, saved: SavedLedger) -> None:
        """Record that a node starts with only the entries on its disk."""
        forgotten: Counts = {}
        if saved.ledger_checkpoint is not None:
            digest, _ = saved.ledger_checkpoint
            forgotten = self._forgotten_in.get(digest, {})
        record = self._nodes[node] = _NodeRecord(
            model=model,
            listed=_listed_counts(model),
            forgotten=forgotten,
            saved_forgotten=forgotten,
        )
        record.held = record.contents()
        for batch in sorted(saved.batches, key=lambda batch: batch.first):
            if batch.first == record.held.get(batch.log, 0):
                record.held[batch.log] = batch.end

    def after(self, node: int, peer: PeerId, effects: Sequence[Effect]) -> None:
        """Check the effects that an event had on an honest node, whose id is `peer`."""
        for effect in effects:
            match effect:
                case AppendLedger(batches):
                    held = self._nodes[node].held
                    for batch in batches:
                        self._check_batch(node, batch)
                        held[batch.log] = max(held.get(batch.log, 0), batch.end)
                case Send(data=data) if data[1] == SignedBatches.TYPE and bytes(peer) in data:
                    message = decode(data, self._limits)
                    assert isinstance(message, SignedBatches)
                    for batch in message.batches:
                        if author_of(batch.log) == peer:
                            self._check_batch(node, batch)
                case SaveSum(vector):
                    listed = sum(prefix.log != FORGOTTEN_LOGS for prefix in vector)
                    self._checks.check_table(node, "logs", listed, self._limits.ledger_logs_max)
                case Report(kind=kind):
                    self._reports[kind] += 1
                case Adopt(probation_rounds=rounds) if rounds:
                    self._probations += 1

    def after_job(self, node: int, job: LedgerJob, result: Event) -> None:
        """Follow the sum of any node, honest or not, through a job that has just been done."""
        record = self._nodes[node]
        match job, result:
            case TakeSteps(), StepsTaken(first, codes, poll=0):  # A part is in no log.
                self._record_trained(node, EntryRange(job.log, first, codes))
            case Apply(), _:
                record.forget(job.forget)
                for entries in job.add:
                    self._check_applied(node, entries)
            case SaveSum(vector), SumSaved(digest):
                record.forget(record.listed.keys() - {prefix.log for prefix in vector})
                record.saved_forgotten = record.forgotten
                if record.forgotten:
                    self._forgotten_in[digest] = record.forgotten
            case Adopt(digest), Adopted(reason=""):
                self._replace_history(node, self._forgotten_in.get(digest, {}))
            case RollBack(), _:
                self._replace_history(node, record.saved_forgotten)
        record.listed = _listed_counts(record.model)

    def _replace_history(self, node: int, forgotten: Counts) -> None:
        record = self._nodes[node]
        record.forgotten = forgotten
        record.held = record.contents()
        self.check_sum(node)

    def check_status(self, node: int, status: CoreStatus) -> None:
        """Check S4 for the core's tables, and S6 for the sum that it has hashed."""
        ledger = status.of(LedgerStatus)
        limits = self._limits
        if ledger is None:
            return
        record = self._nodes[node]
        self._compactions += ledger.compactions - record.compactions
        record.compactions = ledger.compactions
        self._conflicts.update(
            (node, conflict.peer_id, conflict.detected_at) for conflict in ledger.conflicts
        )

        self._checks.check_table(node, "authors", ledger.authors, limits.ledger_logs_max)
        self._checks.check_table(
            node, "bytes of the ledger", ledger.memory_bytes, limits.ledger_bytes_max
        )
        if ledger.diverged:
            self._checks.violated(
                node, ViolationKind.SUMS_DIVERGED, "reports the same ledger with a different state"
            )
        if ledger.state_at:
            known, other = self._states.setdefault(ledger.state_at, (ledger.state_digest, node))
            if known != ledger.state_digest:
                self._checks.violated(
                    node,
                    ViolationKind.SUMS_DIVERGED,
                    f"has a different sum from node {other} for the same ledger",
                )

    # --- the record -------------------------------------------------------------------------------

    def _record_trained(self, node: int, entries: EntryRange) -> None:
        """Record new entries. They replace unsigned entries that the node has given up."""
        unsigned_from = max(entries.first, self._signed[entries.log])
        del self._codes[entries.log][unsigned_from * self._width :]
        self._record(node, entries)

    def _check_batch(self, node: int, batch: SignedBatch) -> None:
        key = (batch.log, batch.first, batch.payload)
        if key not in self._seen and author_of(batch.log) not in self._byzantine:
            self._seen.add(key)
            codes = self._code.unpack(batch.payload, batch.count)
            self._record_signed(node, EntryRange(batch.log, batch.first, codes))

    def _check_applied(self, node: int, entries: EntryRange) -> None:
        self._record_signed(node, entries)
        if entries.first < self._nodes[node].forgotten.get(entries.log, 0):
            self._checks.violated(
                node,
                ViolationKind.APPLIED_TWICE,
                f"adds step {entries.first} of a forgotten log of {_author(entries.log)} again",
            )

    def _record_signed(self, node: int, entries: EntryRange) -> None:
        end = entries.first + len(entries.codes) // self._width
        self._signed[entries.log] = max(self._signed[entries.log], end)
        self._record(node, entries)

    def _record(self, node: int, entries: EntryRange) -> None:
        """Compare entries with the record, and add those that are new."""
        log = entries.log
        record = self._codes[log]
        start = entries.first * self._width
        known = record[start : start + len(entries.codes)]
        if known != entries.codes[: len(known)]:
            pairs = enumerate(zip(known, entries.codes, strict=False))
            first_difference = next(offset for offset, (old, new) in pairs if old != new)
            step = entries.first + first_difference // self._width
            self._forked[log] = min(step, self._forked.get(log, step))
            if author_of(log) not in self._byzantine:
                detail = f"two different entries for step {step} of {_author(log)}"
                self._checks.violated(node, ViolationKind.EQUIVOCATION, detail)
        elif len(record) >= start:
            record += entries.codes[len(known) :]
        elif log not in self._forked:
            detail = f"a gap before step {entries.first} of {_author(log)}"
            self._checks.violated(node, ViolationKind.LOG_GAP, detail)

    def check_sum(self, node: int) -> None:
        """Check S6 by recomputing a node's sum from the recorded entries."""
        model = self._nodes[node].model
        counts = self._nodes[node].contents()
        if any(counts.get(log, 0) > step for log, step in self._forked.items()):
            return  # Only a checkpoint determines which version of a compacted fork counts.
        spans = [
            EntryRange(log, 0, bytes(self._codes[log][: count * self._width]))
            for log, count in counts.items()
        ]
        if sum(len(span.codes) for span in spans) != sum(counts.values()) * self._width:
            self._checks.violated(
                node, ViolationKind.UNKNOWN_ENTRIES, "has entries in its sum that no node has"
            )
        elif self._digest_of(model, spans) != model.learner.model.digest:
            self._checks.violated(
                node, ViolationKind.WRONG_SUM, "has a sum that doesn't match its entries"
            )

    def _digest_of(self, model: LedgerModel, spans: list[EntryRange]) -> bytes:
        """Most nodes end with the same entries, which are then added up only once."""
        entries = frozenset(spans)
        if entries not in self._last_digest:
            self._last_digest = {entries: digest_of(model.learner.model, spans)}
        return self._last_digest[entries]

    # --- the end ----------------------------------------------------------------------------------

    def end(self, statuses: Mapping[int, LedgerStatus], settled_s: float | None) -> LedgerResult:
        """Check the final sums of these nodes, and return the result without its optional parts."""
        for node in statuses:
            self.check_sum(node)
        records = [self._nodes[node] for node in statuses]
        required = Counter[LogId]()
        for record in records:
            required |= self._of_honest_authors(record.held)
        missing = Counter[LogId]()
        for record in records:
            missing |= required - Counter(record.contents())
        return LedgerResult(
            entries=required.total(),
            lost=missing.total(),
            dropped=(self._of_honest_authors(self._signed) - required).total(),
            ledgers=len({status.ledger for status in statuses.values()}),
            states=len({record.model.learner.model.digest for record in records}),
            settled_s=settled_s,
            compactions=self._compactions,
            conflicts=len(self._conflicts),
            adoptions=self._reports[ReportKind.CHECKPOINT_ADOPTED],
            probations=self._probations,
            rejections=self._reports[ReportKind.CHECKPOINT_REJECTED],
            rollbacks=self._reports[ReportKind.ROLLED_BACK],
            forgotten_logs=max((len(record.forgotten) for record in records), default=0),
        )

    def _of_honest_authors(self, counts: Counts) -> Counter[LogId]:
        return Counter(
            {log: count for log, count in counts.items() if author_of(log) not in self._byzantine}
        )

    def check_converged(self, result: LedgerResult) -> None:
        """Check L2, after learning has paused for `quiet_s`."""
        if result.lost:
            self._checks.violated(
                None,
                ViolationKind.LOST_ENTRIES,
                f"{result.lost} of {result.entries} entries are missing on some node",
            )
        if max(result.ledgers, result.states) > 1:
            self._checks.violated(
                None,
                ViolationKind.LEDGERS_DIFFER,
                f"ends with {result.ledgers} ledgers and {result.states} sums",
            )


def _listed_counts(model: LedgerModel) -> dict[LogId, int]:
    return {
        log: count for log, count in model.learner.model.counts.items() if log != FORGOTTEN_LOGS
    }


def _author(log: LogId) -> str:
    return peer_text(author_of(log))
