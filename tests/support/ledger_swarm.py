"""A swarm in a ledger mode with a minimal driver: entries are random, and a sum is a dict.

It simulates the training process, the disk and a lossy network. It also checks what a driver may
rely on: one job at a time, no two entries for one step, and a sum that holds each entry once.
"""

from __future__ import annotations

import heapq
import math
import random
from collections.abc import Callable, Iterable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cache
from hashlib import sha256
from typing import Any, get_args
from zlib import crc32

import numpy as np

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import LedgerJob, Terms, Verdict
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import ScalarsSettings, SparseSettings
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.records.running_statistics import RunningStatisticsSettings
from p2pnode.protocols.records.setup_mode import SetupSettings
from p2pnode.protocols.replication.messages import SignedBatches
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.sync_interval import fragment_entries
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import (
    FORGOTTEN_LOGS,
    EntryCode,
    EntryRange,
    PrefixHash,
    SavedLedger,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree
from p2pnode.protocols.wire.messages import SignedRecord
from tests.support.core import (
    LATENCY_S,
    SCOPE,
    Swarm,
    address,
    identity,
    ledger_mode,
    make_core,
)

CODE = "log"
FRAME_OVERHEAD_BYTES = 40
PROBE_S = 0.02  # Duration of one step in `scalars` mode.
SPARSE_ROUND_S = 0.05
CHECKPOINT_S = 0.1  # Duration of a job that reads or writes a checkpoint.
SPARSE_LEVEL = 100
FIRST_ROWS = 0x11  # Two columns, each of which raises its first row.
_RESULTS = (
    ev.Applied,
    ev.StepsTaken,
    ev.Fingerprinted,
    ev.SumSaved,
    ev.Inspected,
    ev.Adopted,
    ev.RolledBack,
)
Key = tuple[LogId, int]


def ledger_core(
    number: int,
    *,
    limits: Limits = LAPTOP,
    neighbors: Iterable[int] | None = None,
    now: float = 0.0,
    restored: SavedLedger | None = None,
    models: bool = False,
    start: int = 0,
    roster: Roster | None = None,
    sparse: SparseCode | None = None,
    progress: ProgressSettings | None = None,
    steps: int = 0,
    channels: int = 0,
    statistics: tuple[SignedRecord, ...] = (),
    setup: SetupSettings | None = None,
    setups: tuple[SignedRecord, ...] = (),
    saved_progress: bytes = b"",
    **settings: Any,
) -> Core:
    """Create a core in `scalars` mode, or in `sparse` mode with the code `sparse`.

    `settings` overrides fields of the mode's settings.
    """
    mode = SparseSettings(sparse.name, **settings) if sparse else ScalarsSettings(CODE, **settings)
    modes = [mode, progress, setup, RunningStatisticsSettings(channels) if channels else None]
    return make_core(
        number,
        limits=limits,
        neighbors=neighbors,
        now=now,
        memory=SavedState(
            ledger=restored or SavedLedger(),
            statistics=statistics,
            setups=setups,
            progress=saved_progress,
        ),
        models=models,
        scalars=mode,
        modes=None if progress is None else tuple(filter(None, modes)),
        sequence=start,
        steps=steps,
        roster=roster,
    )


def signed(author: int, first: int, codes: bytes, start: int = 0) -> SignedBatch:
    """A batch as node `author` would sign it."""
    return sign_batch(
        identity(author), SCOPE, first, len(codes), code_named(CODE).pack(codes), start
    )


@cache
def _entries() -> list[bytes]:
    """Return a pool of entries. Generating them on each call dominated some tests' run time."""
    code = code_named(CODE)
    draw = random.Random(0)
    return [code.encode(draw.uniform(-1, 1), 1.0) for _ in range(1000)]


def some_codes(count: int, seed: object) -> bytes:
    """Valid entries."""
    return b"".join(random.Random(str(seed)).choices(_entries(), k=count))


@cache
def sparse_entry(
    code: SparseCode, level: int = SPARSE_LEVEL, header: UpdateHeader | None = None
) -> bytes:
    """Return an entry that changes the first parameters of each block by the same level."""
    blocks = np.full((1, code.blocks, 1 + code.columns // 2), FIRST_ROWS, np.uint8)
    blocks[:, :, 0] = level
    return code.entries(header or UpdateHeader(), blocks)


@dataclass(frozen=True)
class Checkpoint:
    """The contents of a ledger checkpoint."""

    vector: tuple[PrefixHash, ...] = ()
    sum: dict[Key, int] = field(default_factory=dict)
    data: bytes = b""


@dataclass
class Disk:
    """What survives a crash."""

    batches: list[SignedBatch] = field(default_factory=list)
    bases: tuple[PrefixHash, ...] = ()
    checkpoint: Checkpoint = field(default_factory=Checkpoint)

    def restored(self) -> SavedLedger:
        data = self.checkpoint.data
        blob = (Tree.of(data).digest, len(data)) if data else None
        batches = tuple(self.batches)
        return SavedLedger(self.checkpoint.vector, batches, blob, self.bases)

    def copy(self) -> Disk:
        return replace(self, batches=list(self.batches))

    def trim(self, checkpoint: Checkpoint, retained: Iterable[tuple[PrefixHash, int]]) -> None:
        steps = {base.log: range(base.count, count) for base, count in retained}
        self.batches = [batch for batch in self.batches if batch.first in steps.get(batch.log, ())]
        self.bases = tuple(base for base, _ in retained)
        self.checkpoint = checkpoint


def counts_of(vector: Iterable[PrefixHash]) -> dict[LogId, int]:
    """Return the number of entries of each listed log."""
    return {prefix.log: prefix.count for prefix in vector if prefix.log != FORGOTTEN_LOGS}


def values_of(span: EntryRange, width: int) -> Iterable[tuple[int, int]]:
    """Return the step and a short value of each entry."""
    if width == 1:
        return enumerate(span.codes, span.first)
    offsets = range(0, len(span.codes), width)
    return enumerate((crc32(span.codes[at : at + width]) for at in offsets), span.first)


class Trainer:
    """A fake trainer that runs one job at a time. Its sum maps log and step to an entry.

    Attributes:
        verdict: Its verdict on every checkpoint that it inspects.
        probation: The verdict with which its next round ends a probation, if there is one.
        crashes_in: It answers its next job of this kind with `RolledBack`.
        slowness: Factor on the duration of its rounds.
        fragments: It publishes each update of `sparse` mode in this many fragments.
        terms: The latest that its node has stated, if it is a training loop.
    """

    def __init__(self, checkpoint: Checkpoint, width: int) -> None:
        self.width = width
        self.busy = False
        self.verdict = Verdict.GOOD
        self.probation: Verdict | None = None
        self.is_on_probation = False
        self.crashes_in: type | None = None
        self.slowness = 1.0
        self.fragments = 1
        self.has_progress = False  # It has taken the steps of a fragment, and awaits the links.
        self.terms = Terms(first=0, count=0)
        self.written = Checkpoint()  # The result of the last `SaveSum`.
        self.load(checkpoint)

    @property
    def is_loop(self) -> bool:
        return bool(self.terms.log)

    @property
    def has_current_terms(self) -> bool:
        terms = self.terms
        is_next = terms.first == self.counts.get(terms.log, 0)
        return self.is_loop and is_next and not terms.is_on_hold

    @property
    def current_verdict(self) -> Verdict:
        return Verdict.SUSPECT if self.is_on_probation else Verdict.GOOD

    def load(self, checkpoint: Checkpoint) -> None:
        self.sum = dict(checkpoint.sum)
        self.counts = counts_of(checkpoint.vector)

    def add(self, span: EntryRange) -> None:
        assert span.first == self.counts.get(span.log, 0), "a gap in the sum, or a repetition"
        for step, value in values_of(span, self.width):
            assert (span.log, step) not in self.sum, "an entry is applied twice"
            self.sum[span.log, step] = value
        self.counts[span.log] = span.first + len(span.codes) // self.width

    @property
    def state(self) -> bytes:
        """A hash of the sum. Tuples of integers have the same hash in every process."""
        logs = {log: int.from_bytes(log) for log in {log for log, _ in self.sum}}
        total = sum(hash((logs[log], step, value)) for (log, step), value in self.sum.items())
        return sha256(str(total).encode()).digest()[:16]


Snapshot = tuple[Core, Trainer, Disk, list[ev.Event]]


class LedgerSwarm(Swarm):
    """Cores in a ledger mode.

    Args:
        loss: The fraction of frames that are dropped.
        sparse: The code of the cores, if they are in `sparse` mode.
    """

    checkpoint_bytes = CHUNK_BYTES + 1
    latency_s = LATENCY_S
    bytes_per_s = math.inf  # Of each link, in each direction.

    def __init__(
        self,
        cores: dict[int, Core],
        *,
        loss: float = 0.0,
        seed: int = 1,
        disks: dict[int, Disk] | None = None,
        train: bool = False,
        sparse: SparseCode | None = None,
    ) -> None:
        self.loss = loss
        self.code: EntryCode = sparse or code_named(CODE)
        self.draw = random.Random(seed)
        self.disks = disks or {i: Disk() for i in cores}
        self.trainers = {i: Trainer(self.disks[i].checkpoint, self.code.entry_bytes) for i in cores}
        self.checkpoints: dict[Digest, Checkpoint] = {}
        self.full_disks: set[int] = set()
        self.options: dict[str, Any] = {}  # For `ledger_core`, when a node restarts.
        # Bytes by sender and receiver, with 40 for each frame.
        self.sent: dict[tuple[int, int], int] = {}
        self.said: dict[Key, int] = {}  # every entry ever published, by author and step
        # All jobs, disk writes and reports, with their time and node.
        self.history: list[tuple[float, int, Any]] = []
        self.attackers: set[int] = set()
        self._passed_on: set[tuple[bytes, int]] = set()  # Batches that have been checked.
        self._link_free_at: dict[tuple[int, int], float] = {}
        # The state of a ledger after a given number of changes.
        self._stood: dict[tuple[LogId, int], tuple[object, ...]] = {}
        self.apart: dict[int, int] = {}  # which side of a partition a node is on
        self.stopped: set[int] = set()
        self.starts: dict[int, int] = {}
        super().__init__(cores, train=train)

    @classmethod
    def of(cls, count: int, *, seed: int = 1, loss: float = 0.0, **options: Any) -> Any:
        """Return a swarm whose nodes join node 0. `options` are for `ledger_core`."""
        cores = {number: ledger_core(number, **options) for number in range(count)}
        swarm = cls(cores, seed=seed, loss=loss, sparse=options.get("sparse"))
        swarm.options = options
        swarm.join()
        return swarm

    # --- test actions -----------------------------------------------------------------------------

    def join(self) -> None:
        """Give every node the address of node 0."""
        for number in self.cores:
            if number:
                self.at(self.now + 0.01 * number, number, ev.Join((address(0),)))

    def pause(self, paused: bool = True) -> None:
        for number in self.cores:
            self.at(self.now, number, ev.Pause(paused))

    def save(self, *numbers: int) -> None:
        """Have these nodes save their sums, as a driver does from time to time."""
        for number in numbers:
            self.at(self.now, number, ev.SaveRequested())

    def run_until(
        self, condition: Callable[[], object], seconds: float, step_s: float = 0.5
    ) -> None:
        """Advance until a condition holds, or fail after `seconds`."""
        deadline = self.now + seconds
        while not condition():
            assert self.now < deadline, "\n".join(map(str, ("timed out", *self.statuses())))
            self.run(step_s)

    def effects(self, kind: Any, number: int | None = None, *, since: float = 0.0) -> list[Any]:
        """Return the jobs, disk writes or reports of one type, of one node or of all."""
        return [
            effect
            for time, node, effect in self.history
            if isinstance(effect, kind) and number in (None, node) and time >= since
        ]

    def reports(self, kind: fx.ReportKind, number: int | None = None) -> list[fx.Report]:
        return [report for report in self.effects(fx.Report, number) if report.kind is kind]

    def status(self, number: int) -> LedgerStatus:
        return ledger_mode(self.cores[number]).status()

    def statuses(self, numbers: Iterable[int] | None = None) -> list[LedgerStatus]:
        return [
            self.status(i)
            for i in (self.cores if numbers is None else numbers)
            if i not in self.stopped
        ]

    def settle(self, seconds: float, numbers: Iterable[int] | None = None) -> float:
        """Wait until all nodes are settled and have the same ledger.

        Return the time taken, or fail on a timeout.
        """
        chosen = tuple(self.cores if numbers is None else numbers)
        began = self.now
        while self.now < began + seconds:
            self.run(0.5)
            found = self.statuses(chosen)
            if (
                all(status.settled for status in found)
                and len({(status.ledger, status.state_digest) for status in found}) == 1
            ):
                self.check(chosen)
                return self.now - began
        found = self.statuses(chosen)
        raise AssertionError(f"not settled after {seconds} s: " + "\n".join(map(str, found)))

    def converge(self, seconds: float = 60.0) -> None:
        """Wait until there is one history although all nodes train. Then pause and settle them."""

        def is_one_history() -> bool:
            modes = [ledger_mode(self.cores[i]) for i in self.cores if i not in self.stopped]
            authors = [mode.status().participants for mode in modes]
            states = [state for mode in modes for state in mode.replicator.peer_states.values()]
            return min(authors) == len(modes) and all(state.is_compared for state in states)

        self.run_until(is_one_history, seconds)
        self.pause()
        self.settle(seconds)

    def check(self, numbers: Iterable[int]) -> None:
        """Assert that each node's sum matches its ledger, and that all sums are equal."""
        sums = [self.trainers[i].sum for i in numbers if i not in self.stopped]
        assert all(entries == sums[0] for entries in sums)
        for number in numbers:
            if number not in self.stopped:
                ledger = ledger_mode(self.cores[number]).ledger
                applied = self.trainers[number].counts
                counts = {log: applied.get(log) for log in ledger.logs}
                assert ledger.counts() == counts
                assert len(self.trainers[number].sum) == ledger.entries

    def crash(self, number: int) -> None:
        """Crash a node, which loses everything that is not on disk."""
        self.stopped.add(number)
        self.frozen.add(number)
        for other in self.cores:
            self.cut(number, other)
        self.run(3 * LATENCY_S)  # links that were closing already are gone too
        self._parts = {key: part for key, part in self._parts.items() if key[0] != number}

    def restart(self, number: int, **options: Any) -> None:
        """Restart a node from its disk. Events that were pending for it are dropped."""
        disk = self.disks[number]
        self._heap = [item for item in self._heap if item[2] != number]
        heapq.heapify(self._heap)
        self.stopped.discard(number)
        self.frozen.discard(number)
        self.trainers[number] = Trainer(disk.checkpoint, self.code.entry_bytes)
        if disk.checkpoint.data:
            self._store_blob(number, disk.checkpoint)
        options = self.options | options
        self.starts[number] = options.setdefault("start", self.starts.get(number, 0) + 1)
        self.cores[number] = ledger_core(number, restored=disk.restored(), now=self.now, **options)
        self.at(self.now, number, ev.Tick())
        self.at(
            self.now + 0.01,
            number,
            ev.Join(tuple(address(other) for other in self.cores if other != number)),
        )

    def snapshot(self, number: int) -> Snapshot:
        """Copy a running node, with the result of its job, like a virtual machine."""
        results = [
            item[3] for item in self._heap if item[2] == number and isinstance(item[3], _RESULTS)
        ]
        state = self.cores[number], self.trainers[number], self.disks[number], results
        key = identity(number)
        return deepcopy(state, memo={id(key): key})

    def revert(self, number: int, snapshot: Snapshot) -> None:
        """Resume a node from a snapshot. Its links must have been cut."""
        self._heap = [item for item in self._heap if item[2] != number]
        heapq.heapify(self._heap)
        self.cores[number], self.trainers[number], self.disks[number], results = snapshot
        self._stood = {}
        for peer in list(self.cores[number]._links):
            self.at(self.now, number, ev.PeerDown(peer, "reset"))
        for result in results:
            self.at(self.now, number, result)

    def part(self, *halves: Iterable[int]) -> None:
        """Partition the swarm: links between the groups break, and no frames cross."""
        self.apart = {number: side for side, half in enumerate(halves) for number in half}
        for number in self.apart:
            for other in self.apart:
                if self.apart[number] != self.apart[other]:
                    self.cut(number, other)

    def heal(self) -> None:
        self.apart = {}

    def meet(self, number: int, *others: int) -> None:
        """End any partition, and have a node dial others at once."""
        self.heal()
        for other in others:
            self.at(self.now, number, ev.Join((address(other),)))

    # --- driver -----------------------------------------------------------------------------------

    def _dial(self, number: int, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        other = int(addresses[0].split("/")[2])
        if self.apart.get(number) != self.apart.get(other):
            self.at(self.now + LATENCY_S, number, ev.DialFailed(peer, addresses, "apart"))
            return
        super()._dial(number, peer, addresses)

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        other = self._number[peer]
        self.sent[number, other] = (
            self.sent.get((number, other), 0) + len(data) + FRAME_OVERHEAD_BYTES
        )
        if data[1] == SignedBatches.TYPE and number not in self.attackers:
            self._listen(number, data)
        link = self._links.get(frozenset((number, other)))
        if self.apart.get(number) != self.apart.get(other) or self.draw.random() < self.loss:
            return
        if link is not None:
            starts_at = max(self.now, self._link_free_at.get((link, number), 0.0))
            sent_at = starts_at + len(data) / self.bytes_per_s
            self._link_free_at[link, number] = sent_at
            self.at(sent_at + self.latency_s, other, ev.Frame(identity(number).peer, data), link)

    def _listen(self, number: int, data: bytes) -> None:
        """Assert that no honest node publishes two different entries for one step of a log."""
        message = decode(data, LAPTOP)
        assert isinstance(message, SignedBatches)
        for batch in message.batches:
            is_honest = self._number.get(author_of(batch.log)) not in self.attackers
            if not is_honest or (batch.signature, batch.first) in self._passed_on:
                continue
            self._passed_on.add((batch.signature, batch.first))
            span = EntryRange(batch.log, batch.first, self.code.unpack(batch.payload, batch.count))
            for step, value in values_of(span, self.code.entry_bytes):
                assert self.said.setdefault((batch.log, step), value) == value, (
                    "two entries for one step"
                )

    def heard(self, number: int, event: ev.Event, link: int) -> None:
        trainer = self.trainers[number]
        is_unrequested = trainer.is_loop and isinstance(event, ev.StepsTaken)
        if isinstance(event, _RESULTS) and not is_unrequested:
            trainer.busy = False

    def _carry_out(self, number: int, effect: fx.Effect) -> None:
        if isinstance(effect, fx.TermsChanged):
            self.trainers[number].terms = effect.terms
            return
        if not isinstance(effect, (*get_args(LedgerJob), fx.AppendLedger, fx.TrimLedger)):
            assert self.train or not isinstance(effect, fx.TrainModel), "models are off"
            if isinstance(effect, fx.Report):
                self.history.append((self.now, number, effect))
            super()._carry_out(number, effect)
            return

        self.counts[type(effect).__name__] += 1
        self.history.append((self.now, number, effect))
        disk = self.disks[number]
        match effect:
            case fx.AppendLedger(batches):
                disk.batches += batches
            case fx.TrimLedger(vector, retained):
                assert vector == self.trainers[number].written.vector
                disk.trim(self.trainers[number].written, retained)
            case _:
                self._start_job(number, effect)

    def _start_job(self, number: int, job: Any) -> None:
        trainer = self.trainers[number]
        assert not trainer.busy, "one job at a time"
        trainer.busy = True
        ledger = ledger_mode(self.cores[number]).ledger
        stands = ledger.digest, ledger.entries
        assert self._stood.setdefault((ledger.own_log, ledger.changes), stands) == stands, (
            "a change that wasn't counted"
        )
        if type(job) is trainer.crashes_in:
            trainer.crashes_in = None
            job = fx.RollBack()
        duration_s, result = self._run_job(number, job)
        self.at(self.now + duration_s, number, result)

    def _run_job(self, number: int, job: LedgerJob) -> tuple[float, ev.Event]:
        """Return the duration and the result of a job."""
        trainer = self.trainers[number]
        match job:
            case fx.Apply(add, forget):
                for log in forget:
                    trainer.counts.pop(log, None)
                for span in add:
                    trainer.add(span)
                return LATENCY_S, ev.Applied(trainer.current_verdict)
            case fx.TakeSteps():
                return self._train(number, job)
            case fx.Fingerprint():
                return LATENCY_S, ev.Fingerprinted(trainer.state)
            case fx.SaveSum(vector):
                return CHECKPOINT_S, self._save_sum(number, vector)
            case fx.Inspect(digest):
                return CHECKPOINT_S, ev.Inspected(
                    self._read(number, digest).vector, trainer.verdict
                )
            case fx.Adopt(digest, keep, probation_rounds):
                assert 0 <= keep <= 1
                trainer.load(self._read(number, digest))
                trainer.is_on_probation |= probation_rounds > 0
                return CHECKPOINT_S, ev.Adopted(verdict=trainer.current_verdict)
            case fx.RollBack():
                trainer.load(self.disks[number].checkpoint)
                trainer.is_on_probation = False
                return CHECKPOINT_S, ev.RolledBack()

    def _train(self, number: int, job: fx.TakeSteps) -> tuple[float, ev.Event]:
        trainer = self.trainers[number]
        assert not trainer.is_loop, "a loop steps by itself"
        is_sparse = isinstance(self.code, SparseCode)
        duration_s = SPARSE_ROUND_S / trainer.fragments if is_sparse else job.count * PROBE_S
        if job.count and job.compute_s == math.inf and not job.is_finishing:
            trainer.has_progress = True
            part = ev.StepsTaken(job.first, b"", 1.0, is_partial=True)
            return trainer.slowness * duration_s, part
        duration_s = 0.0 if trainer.has_progress else trainer.slowness * duration_s
        trainer.has_progress = False
        return duration_s, self._make_entries(number, job)

    def _make_entries(self, number: int, terms: Terms) -> ev.StepsTaken:
        trainer = self.trainers[number]
        is_partial = False
        if isinstance(self.code, SparseCode) and terms.count:
            count = fragment_entries(self.code, terms.first, trainer.fragments)
            is_partial = (terms.first + count) % self.code.slices > 0
            header = UpdateHeader(interval_s=terms.interval_s)
            codes = count * sparse_entry(self.code, SPARSE_LEVEL + self.draw.randrange(8), header)
        else:
            codes = some_codes(terms.count, (number, terms.first, self.draw.random()))
        trainer.add(EntryRange(terms.log, terms.first, codes))
        if is_partial:
            return ev.StepsTaken(terms.first, codes, 1.0, is_partial=True)
        verdict = trainer.current_verdict
        if trainer.is_on_probation and trainer.probation is not None:
            verdict = trainer.probation
            trainer.is_on_probation = verdict is Verdict.BAD
        return ev.StepsTaken(terms.first, codes, 1.0, verdict=verdict)

    def _save_sum(self, number: int, vector: tuple[PrefixHash, ...]) -> ev.SumSaved:
        trainer = self.trainers[number]
        counts = counts_of(vector)
        assert not trainer.is_on_probation, "an unproven sum would replace the state to return to"
        assert sum(prefix.count for prefix in vector) == len(trainer.sum)
        assert counts.items() <= trainer.counts.items(), "the vector describes the sum exactly"
        if number in self.full_disks:
            return ev.SumSaved(Digest(b""), 0, reason="no room")
        data = sha256(repr(vector).encode()).digest().ljust(self.checkpoint_bytes)
        trainer.counts = counts
        trainer.written = Checkpoint(vector, dict(trainer.sum), data)
        return ev.SumSaved(self._store_blob(number, trainer.written), len(data))

    def _store_blob(self, number: int, checkpoint: Checkpoint) -> Digest:
        tree = Tree.of(checkpoint.data)
        self.blobs[number][tree.digest] = checkpoint.data
        self._trees[tree.digest] = tree
        self.checkpoints[tree.digest] = checkpoint
        return tree.digest

    def _read(self, number: int, digest: Digest) -> Checkpoint:
        checkpoint = self.checkpoints[digest]
        assert self.blobs[number].get(digest) == checkpoint.data, "the blob is not on this node"
        return checkpoint


def small(limits: Limits = LAPTOP, **changes: Any) -> Limits:
    """Return limits under which a ledger retains about 64 batches."""
    return replace(limits, **{"ledger_bytes_max": 100_000, **changes})


TINY = SparseCode(16)
# Options for `LedgerSwarm.of`. Each node publishes 2 batches per second, and retains 40 to 80.
OFTEN_COMPACTING = {
    "sparse": {"sparse": TINY, "cycle_s": 0.5, "limits": small(ledger_bytes_max=60_000)},
    "scalars": {"batch_entries": 20, "cycle_s": 0.5, "limits": small(ledger_bytes_max=60_000)},
}
