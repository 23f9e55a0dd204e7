"""The simulator's ledger modes: scenario keys, pretraining, Byzantine nodes, disks and checks."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.effects import (
    Adopt,
    AppendLedger,
    Apply,
    Compact,
    Effect,
    Fingerprint,
    Send,
    TrainLocally,
    TrimLedger,
)
from p2pnode.protocols.api.events import (
    Adopted,
    Applied,
    Compacted,
    Event,
    Fingerprinted,
    TrainedLocally,
)
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.messages import BatchesKind, SignedBatches
from p2pnode.protocols.spsa.codes import CODES
from p2pnode.protocols.spsa.recipe import Recipe
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.simulations.environment.disk import (
    SimulatedDisk,
    pack_ledger_checkpoint,
    unpack_ledger_checkpoint,
)
from p2pnode.simulations.environment.rules import DROP, PASS, Packet, PacketKind, partition
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.faults.schedule import FaultKind, schedule
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.checks import Checks
from p2pnode.simulations.swarm.ledger_checks import LedgerChecks
from p2pnode.simulations.swarm.tampering import equivocation, garbage
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.training.networks import convolutional, shift_named
from p2pnode.simulations.violations import ViolationKind
from tests.support.errors import raises

SCOPE = swarm_digest("test") + bytes(16)
SMALL = {
    "nodes": 4,
    "seconds": 60.0,
    "hidden": [4],
    "same_init": True,
    "mode": "scalars",
    "scalar_lr": 1e-3,
    "epsilon": 1e-3,
    "scale": 4.0,
}
RECIPE = Recipe(lr=1e-3, epsilon=1e-3, scale=4.0)


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A private cache for this test."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "p2pnode" / "pretrained"


def small(**changes: Any) -> Scenario:
    return build({**SMALL, **changes})


# --- scenarios ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "code", "subject"),
    [
        ({"mode": "scalar"}, ErrorCode.UNKNOWN_NAME, "mode"),
        ({"same_init": False}, ErrorCode.CONFLICTING_SETTINGS, "same_init"),
        ({"shift": "mirrored"}, ErrorCode.UNKNOWN_NAME, "shift"),
        ({"convolutional": True}, ErrorCode.CONFLICTING_SETTINGS, "convolutional"),
        ({"garblers": 2, "equivocators": 2}, ErrorCode.CONFLICTING_SETTINGS, "nodes"),
    ],
)
def test_rejects_invalid_ledger_keys(
    changes: dict[str, Any], code: ErrorCode, subject: str | None
) -> None:
    with raises(code, subject):
        small(**changes)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"code": "logg"}, "'logg'"),
        ({"scalar_lr": 1e-12}, "scalar_lr"),
        ({"schedule": "cosine"}, "needs a horizon"),
    ],
)
def test_rejects_invalid_recipe(changes: dict[str, Any], named: str) -> None:
    with raises(ErrorCode.INVALID_VALUE) as caught:
        Learners(small(**changes), World(1), 4)
    assert named in str(caught.value)
    assert "\n" not in str(caught.value)


def test_scenario_overrides_the_tasks_recipe() -> None:
    learners = Learners(
        small(code="sign", scalar_lr=0.5, epsilon=0.25, scale=2.0, schedule="linear", horizon=10),
        World(1),
        4,
    )
    assert learners.recipe == Recipe(0.5, 0.25, 2.0, "sign", "linear", 10)
    other = Learners(
        small(code="sign", scalar_lr=0.4, epsilon=0.25, scale=2.0, schedule="linear", horizon=10),
        World(1),
        4,
    )
    assert learners.digest != other.digest, "nodes of two recipes refuse each other"
    assert learners.schema.digest == other.schema.digest


def test_partitioned_halves_exchange_nothing() -> None:
    rule = partition({1, 2})
    for kind in PacketKind:
        verdicts = {(a, b): rule(Packet(kind, a, b, 0.0)) for a in range(4) for b in range(4)}
        assert {pair for pair, verdict in verdicts.items() if verdict == DROP} == {
            (a, b) for a in (0, 3) for b in (1, 2)
        } | {(b, a) for a in (0, 3) for b in (1, 2)}
        assert set(verdicts.values()) == {DROP, PASS}


def test_crashed_nodes_return_before_faults_end() -> None:
    churn = {
        "nodes": 100,
        "seconds": 600.0,
        "leave_per_minute": 0.1,
        "crash_share": 0.5,
        "heal_s": 100.0,
    }
    forever, faults = (schedule(small(**churn, return_s=back), Random(1)) for back in (0.0, 200.0))
    assert all(fault.returns_at == math.inf for fault in forever)
    gone = [fault for fault in faults if fault.kind is FaultKind.VANISH]
    assert len(gone) > 20
    assert all(
        fault.at + 100 <= fault.returns_at <= 500 or fault.returns_at == 500 for fault in gone
    )
    assert sum(fault.returns_at < 500 for fault in gone) > 10
    assert all(fault.returns_at == math.inf for fault in faults if fault.kind is FaultKind.LEAVE)


# --- starts and shifts ----------------------------------------------------------------------------


def test_pretrained_weights_are_cached_and_shared(cache: Path) -> None:
    def starts(**changes: Any) -> list[dict[str, Tensor]]:
        learners = Learners(
            small(**{"hidden": [8], "pretrain_steps": 30, "same_init": False, **changes}),
            World(1),
            4,
        )
        return [learners.fleet.row(row) for row in range(4)]

    first = starts()
    files = list(cache.iterdir())
    assert [path.suffix for path in files] == [".safetensors"]
    before = files[0].stat().st_mtime_ns
    again = starts(shift="inverted")
    assert [path.stat().st_mtime_ns for path in cache.iterdir()] == [before], (
        "the shift is nothing that one pretrains on"
    )
    for name, value in first[0].items():
        assert all(torch.equal(value, row[name]) for row in (*first, *again))
    files[0].write_bytes(b"torn")
    assert torch.equal(starts()[0]["1.weight"], first[0]["1.weight"])
    assert not torch.equal(starts(pretrain_steps=31)[0]["1.weight"], first[0]["1.weight"])
    assert len(list(cache.iterdir())) == 2


def test_shift_lowers_pretrained_accuracy() -> None:
    def accuracy(**changes: Any) -> float:
        learners = Learners(
            small(**{"hidden": [], "convolutional": True, "pretrain_steps": 200, **changes}),
            World(1),
            4,
        )
        return learners.accuracies([learners.fleet.row(0)])[0]

    assert accuracy() > 0.9
    assert accuracy(shift="inverted") < 0.3
    assert accuracy(shift="rotated") < 0.5


def test_shifts_keep_shape_and_range() -> None:
    images = torch.arange(18.0).reshape(2, 9)
    turned = shift_named("rotated", images)(images)
    negative = shift_named("inverted", images)(images)
    assert turned[0].tolist() == [2, 5, 8, 1, 4, 7, 0, 3, 6]
    assert negative[0].tolist() == [17 - x for x in range(9)]
    with raises(ErrorCode.TASK_UNFIT_FOR_SCENARIO):
        convolutional(10, 2)


# --- byzantine ------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", sorted(CODES))
def test_equivocator_signs_two_versions_of_each_step(code: str) -> None:
    attacker = Identity(b"l" * 32)
    recipe = Recipe(1e-3, 1e-3, 4.0, code)
    codes = b"".join(recipe.encode(gradient) for gradient in (1.0, -2.0, 0.5))
    run = sign_batch(attacker, SCOPE, 0, 3, recipe.rule.pack(codes))
    tamper = equivocation(attacker, SCOPE, recipe)
    ledger = Ledger(Identity(b"o" * 32).peer, SCOPE, recipe.rule, LAPTOP)
    heard = [
        batch
        for key in (b"a" * 32, b"b" * 32)
        for frame in tamper(PeerId(key), run, BatchesKind.PUSH)
        for batch in _batches(frame)
    ]
    assert len(heard) == 2
    changes = [ledger.add(batch, 0.0) for batch in heard]
    assert changes[0].add
    assert changes[1].proof is not None
    assert ledger.forked_logs == (run.log,)


@pytest.mark.parametrize("code", sorted(CODES))
def test_garbage_is_refused(code: str) -> None:
    attacker = Identity(b"l" * 32)
    recipe = Recipe(1e-3, 1e-3, 4.0, code)
    tamper = garbage(attacker, SCOPE, recipe, Random(3))
    run = sign_batch(attacker, SCOPE, 0, 20, recipe.rule.pack(recipe.encode(1.0) * 20))
    refused = taken = 0
    for _ in range(200):
        ledger = Ledger(Identity(b"o" * 32).peer, SCOPE, recipe.rule, LAPTOP)
        for frame in tamper(PeerId(b"a" * 32), run, BatchesKind.PUSH):
            try:
                taken += sum(bool(ledger.add(batch, 0.0).add) for batch in _batches(frame))
            except RemoteError:
                refused += 1
    assert refused > 100
    assert taken == 0 or code != "float32", "where most bytes mean something, some rubbish does"


def _batches(frame: bytes) -> tuple[SignedBatch, ...]:
    message = decode(frame, LAPTOP)
    assert isinstance(message, SignedBatches)
    return message.batches


# --- a node's training process and disk -----------------------------------------------------------


class Machine:
    """A host that records its events, with a real model and a disk."""

    def __init__(self, disk: SimulatedDisk, life: int = 1) -> None:
        self.world = World(1)
        self.blobs: dict[Digest, bytes] = {}
        self.violations: list[ViolationKind] = []
        self.me = Identity(b"m" * 32).peer
        self.log = log_id(self.me, 0)
        learners = Learners(small(), World(1), 4)
        self.disk = disk
        model = learners.ledger_model(0, self.me, life)
        self.ledger_jobs = SimulatedLedgerJobs(self, model, disk, lambda steps: steps * 0.1)

    def keep(self, data: bytes) -> Digest:
        digest = Tree.of(data).digest
        self.blobs[digest] = data
        return digest

    def held(self, digest: Digest) -> bytes | None:
        return self.blobs.get(digest)

    def violated(self, kind: ViolationKind, detail: str) -> None:
        self.violations.append(kind)

    def does(self, effect: Effect) -> Event:
        if isinstance(effect, AppendLedger | TrimLedger):
            self.writes(effect)
            self.world.run(self.world.now + 10.0)
            return Applied()
        assert isinstance(effect, TrainLocally | Apply | Fingerprint | Compact | Adopt)
        return self.ledger_jobs.done(effect)

    def writes(self, effect: AppendLedger | TrimLedger) -> None:
        self.disk.write(self.world, 0.005, partial(self.ledger_jobs.written, effect))


def test_training_takes_time_and_applies_its_entries() -> None:
    machine = Machine(SimulatedDisk())
    asked = TrainLocally(0, 20, log=machine.log)
    assert machine.ledger_jobs.seconds(asked) == 2.0
    trained = machine.does(asked)
    assert isinstance(trained, TrainedLocally)
    assert (trained.first, len(trained.codes)) == (0, 20)
    assert 1.5 < trained.loss < 4.0
    assert machine.ledger_jobs.model.sum.counts == {machine.log: 20}
    other = Machine(SimulatedDisk())
    other.does(Apply((EntryRange(machine.log, 0, trained.codes),)))
    assert (
        other.does(Fingerprint())
        == machine.does(Fingerprint())
        == Fingerprinted(machine.ledger_jobs.model.sum.digest)
    )


def test_checkpoint_excludes_the_tail_and_adoption_restores_the_sum() -> None:
    author = log_id(PeerId(b"a" * 32), 0)
    prefixes = (PrefixHash(author, 256, b"c" * 32),)
    codes = bytes(range(1, 128)) * 3
    machine = Machine(SimulatedDisk())
    other = Machine(SimulatedDisk())
    empty = Machine(SimulatedDisk())
    machine.does(Apply((EntryRange(author, 0, codes),)))
    other.does(Apply((EntryRange(author, 0, codes[:256]),)))
    compacted = machine.does(Compact(prefixes, (EntryRange(author, 256, codes[256:]),)))
    assert compacted == other.does(Compact(prefixes, ()))
    assert isinstance(compacted, Compacted)
    assert (machine.violations, machine.ledger_jobs.model.sum.counts) == ([], {author: 381})
    data = machine.blobs[compacted.digest]
    assert unpack_ledger_checkpoint(data)[0] == prefixes
    assert pack_ledger_checkpoint(*unpack_ledger_checkpoint(data)) == data
    empty.keep(data)
    assert empty.does(Adopt(compacted.digest)) == Adopted(prefixes)
    empty.does(Apply((EntryRange(author, 256, codes[256:]),)))
    assert empty.ledger_jobs.model.sum.digest == machine.ledger_jobs.model.sum.digest
    assert empty.does(Adopt(Digest(bytes(32)))) == Adopted((), "it isn't here")
    assert empty.does(Adopt(empty.keep(data[:-4]))).reason.startswith("a sum of")  # type: ignore[union-attr]
    assert empty.ledger_jobs.model.sum.digest == machine.ledger_jobs.model.sum.digest
    machine.does(Compact(prefixes, ()))
    assert machine.violations == [ViolationKind.INVALID_COMPACTION]
    machine.does(Apply((EntryRange(author, 500, b"\x01"),)))
    assert machine.violations[1] is ViolationKind.INVALID_APPLY


def test_crash_keeps_only_durable_entries() -> None:
    disk = SimulatedDisk()
    key = Identity(b"a" * 32)
    codes = bytes(range(1, 128)) * 3
    machine = Machine(disk)
    low, high = (
        sign_batch(key, SCOPE, first, 256, (codes * 2)[first : first + 256]) for first in (0, 256)
    )
    machine.does(AppendLedger((low,)))
    machine.writes(AppendLedger((high,)))
    disk.forget_pending()  # as a node does when it stops
    machine.world.run(machine.world.now + 10.0)
    assert disk.saved_ledger().batches == (low,)
    machine = Machine(disk, life=2)
    machine.does(Apply((EntryRange(low.log, 0, codes[:256]),)))
    machine.does(Compact((PrefixHash(low.log, 256, b"c" * 32),), ()))
    machine.does(AppendLedger((high,)))
    machine.does(TrimLedger((PrefixHash(low.log, 256, b"c" * 32),)))
    restored = disk.saved_ledger()
    assert restored.batches == (high,)
    assert restored.vector == (PrefixHash(low.log, 256, b"c" * 32),)
    again = Machine(disk, life=3)
    assert again.ledger_jobs.model.sum.digest == machine.ledger_jobs.model.sum.digest
    assert restored.ledger_checkpoint is not None
    assert again.held(restored.ledger_checkpoint[0]) == disk.ledger_checkpoint


# --- checks ---------------------------------------------------------------------------------------


class CheckedLedgers:
    """The ledger checks, and drivers for nodes 0 and 1. Node 2 is Byzantine."""

    def __init__(self) -> None:
        self.checks = Checks(World(1), LAPTOP, SCOPE, 100, overlay=True)
        self.keys = [Identity(bytes([97 + who]) * 32) for who in range(3)]
        self.record = LedgerChecks(self.checks, LAPTOP, RECIPE.rule, frozenset([self.keys[2].peer]))

    def run(self, author: int, first: int, codes: bytes) -> SignedBatch:
        return sign_batch(self.keys[author], SCOPE, first, len(codes), codes)

    def logs(self, who: int, run: SignedBatch) -> list[ViolationKind]:
        before = len(self.checks.violations)
        self.record.after(who, self.keys[who].peer, [AppendLedger((run,))])
        return [violation.kind for violation in self.checks.violations[before:]]

    def publishes(self, who: int, run: SignedBatch) -> list[ViolationKind]:
        before = len(self.checks.violations)
        frame = encode(SignedBatches((run,), BatchesKind.PUSH))
        self.record.after(who, self.keys[who].peer, [Send(PeerId(b"x" * 32), frame)])
        return [violation.kind for violation in self.checks.violations[before:]]


def test_checks_detect_equivocation_and_gaps() -> None:
    ledgers = CheckedLedgers()
    assert ledgers.logs(0, ledgers.run(0, 0, b"\x01\x02")) == []
    assert ledgers.publishes(0, ledgers.run(0, 0, b"\x01\x02")) == []
    assert ledgers.publishes(0, ledgers.run(0, 0, b"\x01\x03")) == [ViolationKind.EQUIVOCATION]
    assert "step 1" in ledgers.checks.violations[-1].detail
    assert ledgers.logs(1, ledgers.run(0, 9, b"\x01")) == [ViolationKind.LOG_GAP]
    assert "step 9" in ledgers.checks.violations[-1].detail
    assert ledgers.publishes(1, ledgers.run(0, 0, b"\x07")) == [], (
        "what one forwards of others is theirs"
    )
    assert all(violation.kind.invariant == "S3" for violation in ledgers.checks.violations)
    clean = CheckedLedgers()
    assert (
        clean.logs(0, clean.run(2, 0, b"\x01")) == clean.logs(1, clean.run(2, 0, b"\x02")) == []
    ), "an attacker may"


def test_checks_detect_lost_entries_and_wrong_sums() -> None:
    ledgers = CheckedLedgers()
    learners = Learners(small(), World(1), 4)
    models = {who: learners.ledger_model(who, ledgers.keys[who].peer, 1) for who in range(2)}
    me = log_id(ledgers.keys[0].peer, 0)
    ledgers.logs(0, ledgers.run(0, 0, b"\x01\x02\x03"))
    models[0].change([EntryRange(me, 0, b"\x01\x02\x03")], [])
    models[1].change([EntryRange(me, 0, b"\x01")], [])
    assert ledgers.record.lost(models) == (3, 2)
    ledgers.record.check_converged(ledgers.record.end(models, [], None))
    lost, differ = ledgers.checks.violations
    assert (lost.kind, differ.kind) == (ViolationKind.LOST_ENTRIES, ViolationKind.LEDGERS_DIFFER)
    assert "2 of 3" in lost.detail
    assert "2 sums" in differ.detail
    models[1].change([EntryRange(me, 0, b"\x01\x02\x03\x04")], [])
    ledgers.record.check_sum(1, models[1])
    assert ledgers.checks.violations[2].kind is ViolationKind.UNKNOWN_ENTRIES
    models[0].change([EntryRange(me, 0, b"\x01\x02\x03")], [EntryRange(me, 0, b"\x01\x02\x03")])
    models[0].change([EntryRange(me, 0, b"\x01\x02\x04")], [EntryRange(me, 0, b"\x01\x02\x03")])
    ledgers.record.check_sum(0, models[0])
    assert ledgers.checks.violations[3].kind is ViolationKind.WRONG_SUM
