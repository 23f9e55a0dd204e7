"""A swarm in `scalars` mode with a minimal driver: entries are random bytes, and a sum is a dict.

It simulates the training process, the disk and a lossy network. It also checks what a driver may
rely on: one job at a time, no two entries for one step, and a sum that holds each entry once.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cache
from hashlib import sha256
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.joined_logs import join_counts
from p2pnode.protocols.ledger.messages import SignedBatches
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.spsa.codes import code_named
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import (
    EntryRange,
    EquivocationProof,
    PrefixHash,
    SavedLedger,
    SignedBatch,
)
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Digest, Tree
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
PROBE_S = 0.02  # duration of one probe
_JOBS = (
    fx.Apply,
    fx.TrainLocally,
    fx.Fingerprint,
    fx.AppendLedger,
    fx.Compact,
    fx.TrimLedger,
    fx.Adopt,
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
    **scalars: Any,
) -> Core:
    """Create a core in `scalars` mode. `scalars` overrides fields of `ScalarsSettings`."""
    saved = SavedState(ledger=restored or SavedLedger())
    return make_core(
        number,
        limits=limits,
        neighbors=neighbors,
        now=now,
        memory=saved,
        models=models,
        scalars=ScalarsSettings(CODE, **scalars),
        sequence=start,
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


@dataclass
class Disk:
    """What survives a crash."""

    batches: list[SignedBatch] = field(default_factory=list)
    proofs: list[EquivocationProof] = field(default_factory=list)
    vector: tuple[PrefixHash, ...] = ()
    checkpoint: tuple[Digest, int] | None = None
    base: dict[Key, int] = field(default_factory=dict)  # the checkpoint's sum

    def restored(self) -> SavedLedger:
        return SavedLedger(self.vector, tuple(self.batches), tuple(self.proofs), self.checkpoint)


def counts_of(entries: dict[Key, int]) -> dict[LogId, int]:
    """Count the entries of each log."""
    return dict(Counter(log for log, _ in entries))


def codes_by_log(entries: dict[Key, int]) -> list[tuple[LogId, bytes]]:
    """Return a compact value that is equal for equal sets of entries."""
    return [
        (log, bytes([entries[log, step] for step in range(count)]))
        for log, count in sorted(counts_of(entries).items())
    ]


@dataclass
class Trainer:
    """A fake trainer that runs one job at a time. Its sum maps author and step to an entry."""

    sum: dict[Key, int] = field(default_factory=dict)
    counts: dict[LogId, int] = field(default_factory=dict)
    busy: bool = False
    jobs: int = 0

    def add(self, span: EntryRange) -> None:
        count = self.counts.get(span.log, 0)
        assert span.first <= count, "a gap in the sum"
        for step in range(count, span.first + len(span.codes)):
            self.sum[span.log, step] = span.codes[step - span.first]
        self.counts[span.log] = max(count, span.first + len(span.codes))

    def retract(self, span: EntryRange) -> None:
        count = self.counts.get(span.log, 0)
        assert span.first + len(span.codes) >= min(count, span.first + 1), (
            "later entries would be left behind"
        )
        for step in range(span.first, count):
            assert self.sum.pop((span.log, step)) == span.codes[step - span.first], (
                "what is rolled back was never added"
            )
        self.counts[span.log] = min(count, span.first)

    @property
    def state(self) -> bytes:
        return sha256(repr(codes_by_log(self.sum)).encode()).digest()[:16]


class LedgerSwarm(Swarm):
    """Cores in `scalars` mode. `loss` is the fraction of frames that are dropped."""

    def __init__(
        self,
        cores: dict[int, Core],
        *,
        loss: float = 0.0,
        seed: int = 1,
        disks: dict[int, Disk] | None = None,
        train: bool = False,
    ) -> None:
        self.loss = loss
        self.draw = random.Random(seed)
        self.disks = disks or {i: Disk() for i in cores}
        self.trainers = {
            i: Trainer(dict(self.disks[i].base), counts_of(self.disks[i].base)) for i in cores
        }
        # Bytes by sender and receiver, with 40 for each frame.
        self.sent: dict[tuple[int, int], int] = {}
        self.said: dict[Key, int] = {}  # every entry ever published, by author and step
        self.attackers: set[int] = set()
        self._passed_on: set[bytes] = set()  # signatures of batches already checked
        # The state of a ledger after a given number of changes.
        self._stood: dict[tuple[LogId, int], tuple[object, ...]] = {}
        self.apart: dict[int, int] = {}  # which side of a partition a node is on
        self.stopped: set[int] = set()
        self.starts: dict[int, int] = {}
        super().__init__(cores, train=train)

    # --- what tests do ----------------------------------------------------------------------------

    def join(self) -> None:
        """Every node knows node 0."""
        for number in self.cores:
            if number:
                self.at(self.now + 0.01 * number, number, ev.Join((address(0),)))

    def pause(self, paused: bool = True) -> None:
        for number in self.cores:
            self.at(self.now, number, ev.Pause(paused))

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

    def check(self, numbers: Iterable[int]) -> None:
        """Assert that each node's sum matches its ledger, and that all sums are equal."""
        sums = [self.trainers[i].sum for i in numbers if i not in self.stopped]
        assert all(entries == sums[0] for entries in sums)
        for number in numbers:
            if number not in self.stopped:
                ledger = ledger_mode(self.cores[number]).ledger
                counts = {
                    log: count for log, count in self.trainers[number].counts.items() if count
                }
                assert ledger.counts() == join_counts(counts, ledger.logs)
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
        self.stopped.discard(number)
        self.frozen.discard(number)
        self.trainers[number] = Trainer(dict(disk.base), counts_of(disk.base))
        self.starts[number] = options.setdefault("start", self.starts.get(number, 0) + 1)
        self.cores[number] = ledger_core(number, restored=disk.restored(), now=self.now, **options)
        self.at(self.now, number, ev.Tick())
        self.at(
            self.now + 0.01,
            number,
            ev.Join(tuple(address(other) for other in self.cores if other != number)),
        )

    def part(self, *halves: Iterable[int]) -> None:
        """Partition the swarm: links between the groups break, and no frames cross."""
        self.apart = {number: side for side, half in enumerate(halves) for number in half}
        for number in self.apart:
            for other in self.apart:
                if self.apart[number] != self.apart[other]:
                    self.cut(number, other)

    def heal(self) -> None:
        self.apart = {}

    # --- what the driver does ---------------------------------------------------------------------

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
        if self.apart.get(number) == self.apart.get(other) and self.draw.random() >= self.loss:
            super()._deliver(number, peer, data)

    def _listen(self, number: int, data: bytes) -> None:
        """Assert that no honest node publishes two different entries for one step of a log."""
        message = decode(data, LAPTOP)
        assert isinstance(message, SignedBatches)
        for batch in message.batches:
            if batch.signature in self._passed_on:
                continue
            self._passed_on.add(batch.signature)
            codes = code_named(CODE).unpack(batch.payload, batch.count)
            for step, code in enumerate(codes, batch.first):
                if self._number.get(author_of(batch.log)) not in self.attackers:
                    assert self.said.setdefault((batch.log, step), code) == code, (
                        "two bytes for one step"
                    )

    def _job(self, number: int, after: float, event: ev.Event) -> None:
        assert not self.trainers[number].busy, "one job at a time"
        self.trainers[number].busy = True
        self.trainers[number].jobs += 1
        ledger = ledger_mode(self.cores[number]).ledger
        stands = ledger.digest, ledger.entries, ledger.proofs_digest
        assert self._stood.setdefault((ledger.own_log, ledger.changes), stands) == stands, (
            "a change that wasn't counted"
        )
        self.at(self.now + after, number, event)

    def heard(self, number: int, event: ev.Event, link: int) -> None:
        if isinstance(
            event, ev.Applied | ev.TrainedLocally | ev.Fingerprinted | ev.Compacted | ev.Adopted
        ):
            self.trainers[number].busy = False

    def _carry_out(self, number: int, effect: fx.Effect) -> None:
        self.counts[type(effect).__name__] += isinstance(effect, _JOBS)
        trainer = self.trainers[number]
        disk = self.disks[number]
        match effect:
            case fx.Train():
                assert self.train, "models are off"
                super()._carry_out(number, effect)
            case fx.Apply(add, retract):
                for span in sorted(retract, key=lambda entries: -entries.first):
                    trainer.retract(span)
                for span in add:
                    trainer.add(span)
                self._job(number, LATENCY_S, ev.Applied())
            case fx.TrainLocally(first, count, log=log):
                assert trainer.counts.get(log, 0) == first, "a probe at another step than the next"
                codes = some_codes(count, (number, first, self.draw.random()))
                trainer.add(EntryRange(log, first, codes))
                self._job(number, count * PROBE_S, ev.TrainedLocally(first, codes, 1.0))
            case fx.Fingerprint():
                self._job(number, LATENCY_S, ev.Fingerprinted(trainer.state))
            case fx.AppendLedger(batches, proofs):
                disk.batches += batches
                disk.proofs += proofs
            case fx.Compact(vector, tail):
                self._compact(number, vector, tail)
            case fx.TrimLedger(vector):
                at = {prefix.log: prefix.count for prefix in vector}
                pasts = {author_of(log): log for log in at if is_past(log)}
                disk.batches = [
                    batch
                    for batch in disk.batches
                    if batch.first + batch.count > at.get(batch.log, 0)
                    and batch.log > pasts.get(author_of(batch.log), b"")
                ]
            case fx.Adopt(digest):
                self._adopt(number, digest)
            case _:
                super()._carry_out(number, effect)

    def _compact(
        self, number: int, vector: tuple[PrefixHash, ...], tail: tuple[EntryRange, ...]
    ) -> None:
        trainer = self.trainers[number]
        disk = self.disks[number]
        below = dict(trainer.sum)
        for span in tail:
            for step in range(span.first, span.first + len(span.codes)):
                assert below.pop((span.log, step)) == span.codes[step - span.first]
        prefixes = {prefix.log: prefix.count for prefix in vector}
        assert join_counts(counts_of(below), prefixes) == prefixes, (
            "a checkpoint holds all below its cut, and nothing else"
        )
        # It takes two chunks.
        data = repr((vector, codes_by_log(below))).encode().ljust(CHUNK_BYTES + 1)
        tree = Tree.of(data)
        self.blobs[number][tree.digest] = data
        self._trees[tree.digest] = tree
        disk.vector = vector
        disk.base = below
        disk.checkpoint = (tree.digest, len(data))
        self._job(number, 0.1, ev.Compacted(tree.digest, len(data)))

    def _adopt(self, number: int, digest: Digest) -> None:
        trainer = self.trainers[number]
        disk = self.disks[number]
        data = self.blobs[number][digest]
        vector, held = eval(data.decode(), {"PrefixHash": PrefixHash})
        below = {(author, step): code for author, codes in held for step, code in enumerate(codes)}
        trainer.sum = dict(below)
        trainer.counts = counts_of(below)
        disk.vector = vector
        disk.base = below
        disk.checkpoint = (digest, len(data))
        self._job(number, 0.1, ev.Adopted(vector))


def small(limits: Limits = LAPTOP, **changes: Any) -> Limits:
    """Return limits that trigger checkpoints early."""
    return replace(
        limits,
        **{
            "compaction_entries_min": 2048,
            "compaction_s_min": 5.0,
            "stable_vector_s": 1.0,
            **changes,
        },
    )
