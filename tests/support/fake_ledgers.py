"""Nodes for `Swarm` in a ledger mode: entries are random, and a sum is a dict.

They simulate the training process and the disk. They also check what a driver may rely on: one job
at a time, no two entries for one step, and a sum that holds each entry once.
"""

import itertools
import math
import random
from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cache
from hashlib import sha256
from typing import Any, get_args
from zlib import crc32

import numpy as np

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import LedgerJob, Terms, UseLayer, Verdict
from p2pnode.protocols.api.saved_state import EMPTY_SAVED_STATE, SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import ScalarsSettings, SparseSettings
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import LedgerMessage, SignedBatches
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
from p2pnode.protocols.wire.identity import LogId, author_of
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree
from tests.support.core import SCOPE, identity
from tests.support.fake_nodes import FakeNode
from tests.support.swarm import Swarm

CODE = "log"
PROBE_S = 0.02  # Duration of one step in `scalars` mode.
APPLY_S = 0.01
SPARSE_ROUND_S = 0.05
CHECKPOINT_S = 0.1  # Duration of a job that reads or writes a checkpoint.
SPARSE_LEVEL = 100
FIRST_ROWS = 0x11  # Two columns, each of which raises its first row.
Key = tuple[LogId, int]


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
        self.result: ev.Event | None = None  # Of the running job.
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


Snapshot = tuple[Core, Trainer, Disk]


class LedgerNode(FakeNode):
    """A core in `scalars` mode, or in `sparse` mode with the code `sparse`.

    `options` are fields of that mode's settings, or else arguments of `make_core`.

    Attributes:
        sent_entries: Every entry of this node that any node has sent, by log and step.
        is_attacker: It may sign two entries for one step.
    """

    checkpoint_bytes = CHUNK_BYTES + 1

    def __init__(self, *, disk: Disk | None = None, **options: Any) -> None:
        super().__init__(**options)
        self.disk = disk or Disk()
        self.is_disk_full = False
        self.is_attacker = False
        self.sent_entries: dict[Key, int] = {}
        self._starts = itertools.count()
        self._checkpoints: dict[Digest, Checkpoint] = {}
        self._checked: set[tuple[bytes, int]] = set()  # Signatures and positions of batches.
        # The state of its ledger after a given number of changes.
        self._states: dict[tuple[LogId, int], tuple[object, ...]] = {}

    def make_core(
        self,
        *,
        sparse: SparseCode | None = None,
        other_modes: Iterable[object] = (),
        memory: SavedState = EMPTY_SAVED_STATE,
        **options: Any,
    ) -> Core:
        self.code: EntryCode = sparse or code_named(CODE)
        self.trainer = Trainer(self.disk.checkpoint, self.code.entry_bytes)
        if self.disk.checkpoint.data:
            self._store_blob(self.disk.checkpoint)
        mode = SparseSettings(sparse.name) if sparse else ScalarsSettings(CODE)
        settings = {name: options.pop(name) for name in list(options) if hasattr(mode, name)}
        options.setdefault("modes", (replace(mode, **settings), *other_modes))
        options.setdefault("sequence", next(self._starts))
        return super().make_core(memory=replace(memory, ledger=self.disk.restored()), **options)

    def save(self) -> None:
        """Save the sum, as a driver does from time to time."""
        self.post(ev.SaveRequested())

    def snapshot(self) -> Snapshot:
        """Copy the running node, with the result of its job, like a virtual machine."""
        key = identity(self.number)
        return deepcopy((self.core, self.trainer, self.disk), memo={id(key): key})

    def revert(self, snapshot: Snapshot) -> None:
        """Resume from a snapshot. The links must have been cut."""
        self.halt()
        self.is_running = True
        self.core, self.trainer, self.disk = snapshot
        self._states.clear()
        for peer in self.core._links:
            self.post(ev.PeerDown(peer, "reset"))
        if self.trainer.result:
            self.post(self.trainer.result)

    def check_sum(self, other: LedgerNode) -> None:
        ledger = self.ledger
        assert self.trainer.sum == other.trainer.sum
        assert ledger.counts() == {log: self.trainer.counts.get(log) for log in ledger.logs}
        assert len(self.trainer.sum) == ledger.entries

    def send(self, receiver: int, data: bytes) -> None:
        if data[1] == SignedBatches.TYPE and not self.is_attacker:
            for batch in decode(data, LAPTOP).batches:
                if (author := self.swarm.numbers.get(author_of(batch.log))) is not None:
                    self.swarm[author]._check_own(batch)
        super().send(receiver, data)

    def _check_own(self, batch: SignedBatch) -> None:
        if self.is_attacker or (batch.signature, batch.first) in self._checked:
            return
        self._checked.add((batch.signature, batch.first))
        span = EntryRange(batch.log, batch.first, self.code.unpack(batch.payload, batch.count))
        for step, value in values_of(span, self.code.entry_bytes):
            first_value = self.sent_entries.setdefault((batch.log, step), value)
            assert value == first_value, "two entries for one step"

    def handle(self, event: ev.Event) -> None:
        if event is self.trainer.result:
            self.trainer.result = None
        super().handle(event)

    def carry_out(self, effect: fx.Effect) -> None:
        super().carry_out(effect)
        match effect:
            case fx.TermsChanged():
                self.trainer.terms = effect.terms
            case fx.AppendLedger(batches):
                self.disk.batches += batches
            case fx.TrimLedger(vector, retained):
                assert vector == self.trainer.written.vector
                self.disk.trim(self.trainer.written, retained)
            case _ if isinstance(effect, LedgerJob):
                self.start_job(effect)

    def start_job(self, job: LedgerJob) -> None:
        trainer = self.trainer
        assert trainer.result is None, "one job at a time"
        ledger = self.ledger
        state = ledger.digest, ledger.entries
        first_state = self._states.setdefault((ledger.own_log, ledger.changes), state)
        assert state == first_state, "a change that wasn't counted"
        if type(job) is trainer.crashes_in:
            trainer.crashes_in = None
            job = fx.RollBack()
        duration_s, trainer.result = self._run_job(job)
        self.post(trainer.result, duration_s)

    def _run_job(self, job: LedgerJob) -> tuple[float, ev.Event]:
        """Return the duration and the result of a job."""
        trainer = self.trainer
        match job:
            case fx.Apply(add, forget):
                for log in forget:
                    trainer.counts.pop(log, None)
                for span in add:
                    trainer.add(span)
                return APPLY_S, ev.Applied(trainer.current_verdict)
            case fx.TakeSteps():
                return self.train(job)
            case fx.Fingerprint():
                return APPLY_S, ev.Fingerprinted(trainer.state)
            case UseLayer():
                return APPLY_S, ev.LayerUsed()
            case fx.SaveSum(vector):
                return CHECKPOINT_S, self._save_sum(vector)
            case fx.Inspect(digest):
                return CHECKPOINT_S, ev.Inspected(self._read(digest).vector, trainer.verdict)
            case fx.Adopt(digest, keep, probation_rounds):
                assert 0 <= keep <= 1
                trainer.load(self._read(digest))
                trainer.is_on_probation |= probation_rounds > 0
                return CHECKPOINT_S, ev.Adopted(verdict=trainer.current_verdict)
            case fx.RollBack():
                trainer.load(self.disk.checkpoint)
                trainer.is_on_probation = False
                return CHECKPOINT_S, ev.RolledBack()

    def train(self, job: fx.TakeSteps) -> tuple[float, ev.Event]:
        trainer = self.trainer
        assert not trainer.is_loop, "a loop steps by itself"
        is_sparse = isinstance(self.code, SparseCode)
        duration_s = SPARSE_ROUND_S / trainer.fragments if is_sparse else job.count * PROBE_S
        if job.count and job.compute_s == math.inf and not job.is_finishing:
            trainer.has_progress = True
            part = ev.StepsTaken(job.first, b"", 1.0, is_partial=True)
            return trainer.slowness * duration_s, part
        duration_s = 0.0 if trainer.has_progress else trainer.slowness * duration_s
        trainer.has_progress = False
        return duration_s, self.make_entries(job)

    def make_entries(self, terms: Terms) -> ev.StepsTaken:
        trainer = self.trainer
        is_partial = False
        if isinstance(self.code, SparseCode) and terms.count:
            count = fragment_entries(self.code, terms.first, trainer.fragments)
            is_partial = (terms.first + count) % self.code.slices > 0
            header = UpdateHeader(interval_s=terms.interval_s)
            codes = count * sparse_entry(
                self.code, SPARSE_LEVEL + self.swarm.draw.randrange(8), header
            )
        else:
            codes = some_codes(terms.count, (self.number, terms.first, self.swarm.draw.random()))
        trainer.add(EntryRange(terms.log, terms.first, codes))
        if is_partial:
            return ev.StepsTaken(terms.first, codes, 1.0, is_partial=True)
        verdict = trainer.current_verdict
        if trainer.is_on_probation and trainer.probation is not None:
            verdict = trainer.probation
            trainer.is_on_probation = verdict is Verdict.BAD
        return ev.StepsTaken(terms.first, codes, 1.0, verdict=verdict)

    def _save_sum(self, vector: tuple[PrefixHash, ...]) -> ev.SumSaved:
        trainer = self.trainer
        counts = counts_of(vector)
        assert not trainer.is_on_probation, "an unproven sum would replace the state to return to"
        assert sum(prefix.count for prefix in vector) == len(trainer.sum)
        assert counts.items() <= trainer.counts.items(), "the vector describes the sum exactly"
        if self.is_disk_full:
            return ev.SumSaved(Digest(b""), 0, reason="no room")
        data = sha256(repr(vector).encode()).digest().ljust(self.checkpoint_bytes)
        trainer.counts = counts
        trainer.written = Checkpoint(vector, dict(trainer.sum), data)
        return ev.SumSaved(self._store_blob(trainer.written), len(data))

    def _store_blob(self, checkpoint: Checkpoint) -> Digest:
        digest = self.keep(checkpoint.data)
        for node in self.swarm.members:  # The bytes don't hold the sum.
            node._checkpoints[digest] = checkpoint
        return digest

    def _read(self, digest: Digest) -> Checkpoint:
        assert digest in self.blobs, "the blob is not on this node"
        return self._checkpoints[digest]


def ledger_swarm(
    count: int, kind: type = LedgerNode, *, seed: int = 1, loss: float = 0.0, **options: Any
) -> Swarm:
    """Return a started swarm of equal nodes."""
    swarm = Swarm.started([kind(**options) for _ in range(count)], seed=seed)
    swarm.loss = loss
    return swarm


def paused_swarm(*disks: Disk, **options: Any) -> Swarm:
    """Return nodes that only exchange what is on their disks."""
    swarm = Swarm.started(LedgerNode(disk=disk, **options) for disk in disks)
    swarm.pause_all()
    return swarm


def mute(swarm: Swarm, number: int, *also: type) -> None:
    """Drop all messages of a node about its ledger, and those of some more types."""
    types = {message.TYPE for message in (*get_args(LedgerMessage), *also)}
    swarm.drops = lambda sender, data: sender == number and data[1] in types


def count_sent_entries(swarm: Swarm) -> int:
    return sum(len(node.sent_entries) for node in swarm.members)


def small(limits: Limits = LAPTOP, **changes: Any) -> Limits:
    """Return limits under which a ledger retains about 64 batches."""
    return replace(limits, **{"ledger_bytes_max": 100_000, **changes})


TINY = SparseCode(16)
# Options for `ledger_swarm`. Each node publishes 2 batches per second, and retains 40 to 80.
OFTEN_COMPACTING = {
    "sparse": {"sparse": TINY, "cycle_s": 0.5, "limits": small(ledger_bytes_max=60_000)},
    "scalars": {"batch_entries": 20, "cycle_s": 0.5, "limits": small(ledger_bytes_max=60_000)},
}
