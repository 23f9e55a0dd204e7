"""A task's buffer mirrors the ring file, and validation follows it."""

import math
from pathlib import Path

import pytest
import torch
from torch.utils.data import ConcatDataset

from p2pnode import ErrorCode, SampleBuffer, Shard, Task
from p2pnode.ipc.messages import BufferReady, TrainerSettings
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.node.persistence.sample_writer import SampleWriter
from p2pnode.protocols.api.jobs import TrainModel
from p2pnode.storage.directory import SAMPLES_FILE
from p2pnode.tasks.runner.session import TaskSession
from tests.support.errors import raises
from tests.support.learners import flat_parameters, synchronize
from tests.support.sensors import readings, sensor_task


def open_ring(path: Path, capacity: int = 40) -> tuple[SampleBuffer, SampleWriter]:
    buffer = SampleBuffer([0.0], 0, capacity=capacity)
    mirror = buffer.mirror
    mirror.attach(path)
    ready = BufferReady(
        ring=mirror.ring,
        added=mirror.added,
        stored=len(mirror),
        target_max=None,
        ignore_index=-100,
    )
    return buffer, SampleWriter(path, ready)


def targets(buffer: SampleBuffer) -> list[int]:
    slots = [slot for part in buffer.mirror.slots for slot in part]
    return sorted(int(buffer.mirror.sample(slot)[1]) for slot in slots)


def test_keeps_the_newest_samples_and_skips_torn_ones(tmp_path: Path) -> None:
    path = tmp_path / SAMPLES_FILE
    buffer, writer = open_ring(path)
    for number in range(50):
        writer.add([number], number)
        buffer.mirror.read(writer.added)
    assert targets(buffer) == list(range(10, 50))
    ring = buffer.mirror.ring
    assert path.stat().st_size == ring.offset_of(39) + ring.record_size

    content = bytearray(path.read_bytes())
    content[ring.offset_of(42) + 9] ^= 1
    path.write_bytes(content[:-3])  # The last slot holds sample 39.
    buffer, writer = open_ring(path)
    assert targets(buffer) == [number for number in range(10, 50) if number not in (39, 42)]
    writer.add([50], 50)
    assert targets(open_ring(path, capacity=32)[0]) == [*range(17, 39), 40, 41, *range(43, 51)]


@pytest.mark.parametrize("period", [2, 5, 10, 25])
def test_no_period_hides_a_class_from_training_or_testing(tmp_path: Path, period: int) -> None:
    buffer, writer = open_ring(tmp_path / SAMPLES_FILE, capacity=1000)
    for number in range(1000):
        writer.add([number], number % period)
    buffer.mirror.read(500)
    held_out = set(buffer.mirror.slots[True])
    buffer.mirror.read(1000)
    assert held_out <= set(buffer.mirror.slots[True])
    for slots in buffer.mirror.slots:
        assert {int(buffer.mirror.sample(slot)[1]) for slot in slots} == set(range(period))


def test_a_huge_capacity_costs_nothing_until_it_is_used(tmp_path: Path) -> None:
    path = tmp_path / SAMPLES_FILE
    _, writer = open_ring(path, capacity=10**12)
    for number in range(32):
        writer.add([number], number)
    assert targets(open_ring(path, capacity=10**12)[0]) == list(range(32))
    assert targets(open_ring(path, capacity=10)[0]) == list(range(22, 32))


@pytest.mark.parametrize(("capacity", "needed"), [(1000, 32), (20, 20)])
def test_trains_from_32_samples_or_a_full_buffer(
    tmp_path: Path, capacity: int, needed: int
) -> None:
    buffer, writer = open_ring(tmp_path / SAMPLES_FILE, capacity)
    for number in range(needed):
        assert not targets(buffer)
        writer.add([number], number)
        buffer.mirror.read(writer.added)
    assert targets(buffer) == list(range(needed))


def test_refuses_to_discard_samples_of_another_format(tmp_path: Path) -> None:
    open_ring(tmp_path / SAMPLES_FILE)[1].add([1.0], 1)
    with raises(ErrorCode.TASK_DATA_MISMATCH):
        SampleBuffer([0.0, 0.0], 0).mirror.attach(tmp_path / SAMPLES_FILE)


def concatenated_task(shard: Shard) -> Task:
    task = sensor_task(shard)
    task.train_data = ConcatDataset([task.train_data])  # type: ignore[list-item]
    return task


def test_refuses_a_wrapper_of_fixed_length(tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_TASK, subject="train_data"):
        TaskSession(TrainerSettings(f"{__name__}:concatenated_task"), tmp_path / "blobs")


def start(
    directory: Path, mode: str, task: str = "tests.support.sensors:sensor_task"
) -> tuple[TaskSession, SampleWriter]:
    settings = TrainerSettings(task, mode=mode, swarm=bytes(16), author=bytes(32))
    (directory / "blobs").mkdir()
    session = TaskSession(settings, directory / "blobs")
    buffer = session.ready().buffer
    assert buffer is not None
    return session, SampleWriter(directory / SAMPLES_FILE, buffer)


def segmentation_task(shard: Shard) -> Task:
    samples = SampleBuffer(torch.zeros(1, 3), [0, 0, 0])
    loss = torch.nn.CrossEntropyLoss(ignore_index=255)
    return Task(torch.nn.Conv1d(1, 2, 1), samples.train, samples.test, loss, torch.optim.Adam)


def test_accepts_the_label_that_the_loss_ignores(tmp_path: Path) -> None:
    _, writer = start(tmp_path, "models", f"{__name__}:segmentation_task")
    writer.add(torch.ones(1, 3), [0, 255, 1])
    for labels in ([0, -100, 1], [0, 2, 1], [255, 255, 255]):
        with raises(ErrorCode.INVALID_SAMPLE, subject="target"):
            writer.add(torch.ones(1, 3), labels)


def refill(session: TaskSession, writer: SampleWriter, *, is_flipped: bool) -> None:
    for sample in zip(*readings(200, seed=0, is_flipped=is_flipped), strict=True):
        writer.add(*sample)
    session.read_samples(writer.added)


def test_merges_are_validated_on_the_current_samples(tmp_path: Path) -> None:
    session, writer = start(tmp_path, "models")
    signals = session.host.signals
    assert not signals.can_validate()
    refill(session, writer, is_flipped=False)
    session.answer(TrainModel(100, 0))
    assert signals.validation_loss() < 0.2
    refill(session, writer, is_flipped=True)
    assert signals.validation_loss() > 2
    assert signals.untrained_loss() == pytest.approx(math.log(2), abs=0.2)


def test_peers_are_evaluated_on_the_current_samples(tmp_path: Path) -> None:
    session, writer = start(tmp_path, "sparse")
    assert isinstance(session.learner, SparseLearner)
    scorer = session.learner.scorer
    assert scorer.score(scorer.initial_weights()) is None
    refill(session, writer, is_flipped=False)
    synchronize(session.learner)
    session.local.learn(100, 0)
    trained = flat_parameters(session.learner)
    weights = session.learner.model.split(trained.clone())
    before, untrained_before = scorer.score(weights)
    refill(session, writer, is_flipped=True)
    after, initial, untrained_after = scorer.score(weights, scorer.initial_weights())
    assert before.loss < untrained_before.loss < after.loss
    assert untrained_after.loss == initial.loss
    assert torch.equal(flat_parameters(session.learner), trained)
