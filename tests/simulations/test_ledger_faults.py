"""The simulator's ledger modes: scenario keys, pretraining, Byzantine nodes and disks."""

import math
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from torch import Tensor

from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.effects import AppendLedger, TrimLedger
from p2pnode.protocols.api.jobs import Apply, RollBack, SaveSum, TakeSteps
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.spsa.codes import CODES
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import EntryCode, EntryRange, PrefixHash, SignedBatch
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.simulations.environment.disk import SimulatedDisk, pack_ledger_checkpoint
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.faults.schedule import FaultKind, schedule
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.swarm.tampering import equivocation, garbage
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.training.networks import convolutional, shift_named
from tests.fuzzer.chaos import build_with_chaos, schedule_with_chaos
from tests.fuzzer.checked import CheckedSimulation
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


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A private cache for this test."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path / "p2pnode" / "pretrained"


def small(**changes: Any) -> Scenario:
    return build({**SMALL, **changes})


def make_learners(**changes: Any) -> Learners:
    return Learners(build(SMALL | changes), World(1), 4)


# --- scenarios ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "code", "subject"),
    [
        ({"mode": "scalar"}, ErrorCode.UNKNOWN_NAME, "mode"),
        ({"same_init": False}, ErrorCode.CONFLICTING_SETTINGS, "same_init"),
        ({"shift": "mirrored"}, ErrorCode.UNKNOWN_NAME, "shift"),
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
        ({"code": "sign", "horizon": 5}, "horizon"),
    ],
)
def test_rejects_invalid_config(changes: dict[str, Any], named: str) -> None:
    with raises(ErrorCode.INVALID_VALUE) as caught:
        make_learners(**changes)
    assert named in str(caught.value)
    assert "\n" not in caught.value.headline


def test_scenario_overrides_the_tasks_config() -> None:
    learners = make_learners(code="float32", scalar_lr=0.5, epsilon=0.25, scale=2.0, horizon=10)
    assert learners.scalars == ScalarsConfig(0.5, 0.25, 2.0, "float32", 10)
    other = make_learners(code="float32", scalar_lr=0.4, epsilon=0.25, scale=2.0, horizon=10)
    assert learners.digest != other.digest, "nodes of two configs refuse each other"
    assert learners.schema.digest == other.schema.digest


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


def test_absent_nodes_return_together() -> None:
    faults = schedule(small(nodes=10, absent=0.3, absent_s=5.0, absent_for_s=40.0), Random(1))
    assert [(fault.at, fault.returns_at) for fault in faults] == [(5.0, 45.0)] * 3


def test_replacements_start_after_the_old_nodes_have_stopped() -> None:
    scenario = build_with_chaos(SMALL | {"replace_s": 25.0, "crash_share": 0.0})
    faults = schedule_with_chaos(scenario, Random(1))
    generation = [FaultKind.LEAVE] * 3 + [FaultKind.JOIN] * 3
    assert [(fault.at, fault.kind) for fault in faults] == [
        (at, kind) for at in (25.0, 50.0) for kind in generation
    ]


# --- starts and shifts ----------------------------------------------------------------------------


def test_islands_of_a_ledger_have_the_same_initial_weights() -> None:
    def are_equal(mode: str) -> bool:
        learners = make_learners(mode=mode, islands=2)
        return torch.equal(learners.state(0)["1.weight"], learners.state(3)["1.weight"])

    assert are_equal("sparse")
    assert not are_equal("models")


def test_pretrained_weights_are_cached_and_shared(cache: Path) -> None:
    def starts(**changes: Any) -> list[dict[str, Tensor]]:
        learners = make_learners(
            **{"hidden": [8], "pretrain_steps": 30, "same_init": False, **changes}
        )
        return [learners.state(row) for row in range(4)]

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
        learners = make_learners(
            **{"hidden": [], "convolutional": True, "pretrain_steps": 200, **changes}
        )
        return learners.evaluate(0, learners.state(0)).metric

    assert accuracy() > 0.9
    assert accuracy(shift="inverted") < 0.3
    assert accuracy(shift="rotated") < 0.5


def test_shifts_keep_shape_and_range() -> None:
    images = torch.arange(18.0).reshape(2, 9)
    turned = shift_named("rotated", images)(images)
    negative = shift_named("inverted", images)(images)
    assert turned[0].tolist() == [2, 5, 8, 1, 4, 7, 0, 3, 6]
    assert negative[0].tolist() == [17 - x for x in range(9)]
    with raises(ErrorCode.CONFLICTING_SETTINGS):
        convolutional(10, 2)


# --- byzantine ------------------------------------------------------------------------------------


def valid_batch(name: str, attacker: Identity) -> tuple[EntryCode, SignedBatch]:
    """Return the code with this name, and a batch of real entries."""
    scenario = small(mode="sparse") if name == "sparse" else small(code=name)
    learners = Learners(scenario, World(1), 4)
    assert learners.code is not None
    count = 1 if name == "sparse" else 20
    model = learners.ledger_model(0, attacker.peer, 1)
    codes = model.train(TakeSteps(0, count, log=log_id(attacker.peer, 0))).codes
    return learners.code, sign_batch(attacker, SCOPE, 0, count, learners.code.pack(codes))


@pytest.mark.parametrize("name", [*sorted(CODES), "sparse"])
def test_equivocator_signs_two_versions_of_each_step(name: str) -> None:
    attacker = Identity(b"l" * 32)
    code, original = valid_batch(name, attacker)
    tamper = equivocation(attacker, SCOPE, code)
    received = [
        batch
        for key in (b"a" * 32, b"b" * 32)
        for frame in tamper(PeerId(key), original, BatchesKind.PUSH)
        for batch in _batches(frame)
    ]
    assert len(received) == 2
    ledgers = [Ledger(Identity(b"o" * 32).peer, SCOPE, code, LAPTOP) for _ in received]
    assert all(ledger.add(batch, 0.0) for ledger, batch in zip(ledgers, received, strict=True))
    assert ledgers[0].digest != ledgers[1].digest


@pytest.mark.parametrize("name", [*sorted(CODES), "sparse"])
def test_garbage_is_refused(name: str) -> None:
    attacker = Identity(b"l" * 32)
    code, original = valid_batch(name, attacker)
    tamper = garbage(attacker, SCOPE, code, Random(3))
    refused = 0
    taken = 0
    for _ in range(200):
        ledger = Ledger(Identity(b"o" * 32).peer, SCOPE, code, LAPTOP)
        for frame in tamper(PeerId(b"a" * 32), original, BatchesKind.PUSH):
            try:
                taken += sum(len(ledger.add(batch, 0.0)) for batch in _batches(frame))
            except RemoteError:
                refused += 1
    assert refused > 100
    if name in ("float32", "sparse"):  # In the other codes, most bytes are valid entries.
        assert taken == 0


def _batches(frame: bytes) -> tuple[SignedBatch, ...]:
    message = decode(frame, LAPTOP)
    assert isinstance(message, SignedBatches)
    return message.batches


# --- a node's training process and disk -----------------------------------------------------------

AUTHOR = Identity(b"a" * 32)
ENTRIES = bytes(range(1, 61))
BATCHES = [
    sign_batch(AUTHOR, SCOPE, first, 20, ENTRIES[first : first + 20]) for first in (0, 20, 40)
]
LOG = BATCHES[0].log


def prefix(count: int) -> PrefixHash:
    return PrefixHash(LOG, count, b"c" * 32)


class Machine:
    """A host with a real model and a disk."""

    def __init__(self, disk: SimulatedDisk) -> None:
        self.world = World(1)
        self.blobs: dict[Digest, bytes] = {}
        self.me = Identity(b"m" * 32).peer
        self.log = log_id(self.me, 0)
        self.disk = disk
        self.model = make_learners().ledger_model(0, self.me, 1)
        self.jobs = SimulatedLedgerJobs(self, self.model, disk, lambda steps: steps * 0.1)

    def keep(self, data: bytes) -> Digest:
        digest = Tree.of(data).digest
        self.blobs[digest] = data
        return digest

    def held(self, digest: Digest) -> bytes | None:
        return self.blobs.get(digest)

    def write(self, effect: AppendLedger | TrimLedger) -> None:
        self.disk.write(self.world, 0.005, partial(self.jobs.written, effect))

    def save_at(self, count: int) -> bytes:
        """Apply `count` entries, save the sum and begin to write it. Return its digest."""
        self.jobs.done(Apply((EntryRange(LOG, 0, ENTRIES[:count]),)))
        self.jobs.done(SaveSum((prefix(count),)))
        self.write(TrimLedger((prefix(count),)))
        return self.model.learner.model.digest


@pytest.mark.parametrize("job", [Apply((EntryRange(LOG, 20, ENTRIES),)), SaveSum((prefix(20),))])
def test_invalid_job_ends_the_run(job: Apply | SaveSum) -> None:
    machine = Machine(SimulatedDisk())
    with pytest.raises(ValueError):  # noqa: PT011
        machine.jobs.done(job)


def test_delayed_trim_commits_the_sum_that_was_saved_for_it() -> None:
    disk = SimulatedDisk()
    machine = Machine(disk)
    first_digest = machine.save_at(20)
    disk.full_until = 10.0
    machine.save_at(40)
    machine.world.run(5.0)
    disk.forget_pending()  # The node stops.
    assert disk.saved_ledger().vector == (prefix(20),)
    assert Machine(disk).model.learner.model.digest == first_digest


def test_rollback_returns_to_a_sum_that_is_not_on_disk_yet() -> None:
    machine = Machine(SimulatedDisk(full_until=10.0))
    saved_digest = machine.save_at(20)
    machine.jobs.done(Apply((EntryRange(LOG, 0, ENTRIES),)))
    machine.jobs.done(RollBack())
    assert machine.model.learner.model.digest == saved_digest


def test_write_does_not_overtake_an_earlier_write() -> None:
    disk = SimulatedDisk(full_until=10.0)
    machine = Machine(disk)
    machine.write(AppendLedger((BATCHES[0],)))
    disk.full_until = 0.0
    machine.write(AppendLedger((BATCHES[1],)))
    machine.world.run(1.0)
    assert disk.saved_ledger().batches == tuple(BATCHES[:2])


def test_trim_keeps_only_the_retained_batches() -> None:
    disk = SimulatedDisk()
    unlisted = sign_batch(AUTHOR, SCOPE, 0, 1, b"\x01", start=1)
    disk.append(AppendLedger((*BATCHES, unlisted)))
    vector = (prefix(40),)
    disk.trim(TrimLedger(vector, ((prefix(20), 40),)), pack_ledger_checkpoint(vector, b""))
    saved = disk.saved_ledger()
    assert (saved.vector, saved.bases, saved.batches) == (vector, (prefix(20),), (BATCHES[1],))


@pytest.mark.parametrize("is_graceful", [True, False])
def test_only_a_graceful_stop_saves_the_sum(is_graceful: bool) -> None:
    simulation = CheckedSimulation(small(mode="sparse", nodes=1, step_s=0.5, checkpoint_every_s=0))
    simulation.world.run(21.0)
    node = simulation.nodes[0]
    assert node.ledger_jobs is not None
    entries = sum(node.ledger_jobs.model.learner.model.counts.values())
    assert entries > 0
    simulation.swarm.stop_node(0, math.inf, silent=not is_graceful)
    simulation.world.run(25.0)
    saved = sum(prefix.count for prefix in node.disk.saved_ledger().vector)
    assert saved == (entries if is_graceful else 0)
