"""A training session in sparse mode: publishing, evaluation and resuming."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import ReadWeights, RestoreSum, TrainerSettings
from p2pnode.protocols.api.jobs import Apply, SaveSum, SumSaved, TakeSteps
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.digits import digits
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from p2pnode.tasks.training.batch_feed import BatchError
from tests.support.errors import raises
from tests.support.learners import flat_parameters, move
from tests.support.sparse_entries import largest_entry
from tests.support.tasks import make_task

BATCH_NORM = f"{__name__}:batch_norm_task"


def wrapped_task(shard: Shard) -> Task:
    task = make_task(shard)
    return dataclasses.replace(task, model=nn.DataParallel(task.model))


def batch_norm_task(shard: Shard) -> Task:
    """Return the digits task with a BatchNorm model."""
    layers = (
        nn.Linear(64, 96),
        nn.BatchNorm1d(96),
        nn.ReLU(),
        nn.Linear(96, 96),
        nn.BatchNorm1d(96),
        nn.ReLU(),
        nn.Linear(96, 10),
    )
    return dataclasses.replace(
        digits(shard),
        model=nn.Sequential(*layers),
        optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9),
    )


def learner(
    directory: Path,
    name: str,
    task: str = "tests.support.tasks:make_task",
    resume: Path | None = None,
) -> TaskSession:
    (directory / name / "blobs").mkdir(parents=True, exist_ok=True)
    settings = TrainerSettings(
        task,
        shard_index="ab".index(name),
        shard_count=2,
        init_seed=7,
        mode="sparse",
        swarm=bytes(16),
        author=name.encode() * 32,
        resume=resume,
    )
    return TaskSession(settings, directory / name / "blobs")


def made(session: TaskSession, first: int, count: int) -> EntryRange:
    rounds = [session.train_locally(TakeSteps(first + index, 1)) for index in range(count)]
    return EntryRange(session.learner.model.log, first, b"".join(each.codes for each in rounds))


def take(nodes: Sequence[TaskSession], entries: Sequence[EntryRange]) -> None:
    for node in nodes:
        node.answer(Apply(tuple(entries)))


def test_a_wrapped_model_gives_the_same_update(tmp_path: Path) -> None:
    wrapped = learner(tmp_path / "wrapped", "a", f"{__name__}:wrapped_task")
    assert made(wrapped, 0, 1).codes == made(learner(tmp_path / "plain", "a"), 0, 1).codes


def test_interrupted_round_continues_and_gives_the_same_update(tmp_path: Path) -> None:
    expected = learner(tmp_path / "whole", "a").train_locally(TakeSteps(0, 1))
    session = learner(tmp_path / "interrupted", "a")
    session.local.interrupt.set()
    parts = [session.train_locally(TakeSteps(0, 1)) for _ in range(expected.steps)]
    assert [part.steps for part in parts if part.is_partial] == [*range(1, expected.steps)]
    assert (parts[-1].codes, parts[-1].loss) == (expected.codes, expected.loss)


def test_interrupt_during_a_failed_batch_does_not_end_the_round(tmp_path: Path) -> None:
    session = learner(tmp_path, "a")
    session.local.interrupt.set()
    with patch.object(session.local, "step", side_effect=[BatchError("damaged"), 1.0]):
        result = session.train_locally(TakeSteps(0, 1))
    assert (result.is_partial, result.steps) == (True, 1)


@pytest.mark.quality
def test_shared_model_with_batch_norm_matches_training_alone(tmp_path: Path) -> None:
    """With 30 steps per entry from the start, it stayed two points behind."""
    a = learner(tmp_path, "a", BATCH_NORM)
    b = learner(tmp_path, "b", BATCH_NORM)
    (tmp_path / "alone").mkdir()
    alone = TaskSession(TrainerSettings(BATCH_NORM, shard_count=2, init_seed=7), tmp_path / "alone")
    entry = 0
    ratios = []
    for steps in range(30, 301, 30):  # A single loss varies by a third.
        while a.local.steps < steps:
            take((a, b), (made(a, entry, 1), made(b, entry, 1)))
            entry += a.learner.model.code.slices
        alone.train(steps - alone.local.steps)
        ratios.append(a.evaluate().test_loss / alone.evaluate().test_loss)
    assert max(ratios[:2]) < 1
    assert np.mean(ratios[2:]) < 0.9


def save_sum(session: TaskSession, entries: EntryRange, count: int) -> Digest:
    saved: SumSaved = session.answer(SaveSum((PrefixHash(entries.log, count, bytes(32)),)))
    return saved.digest


@pytest.mark.parametrize("is_replayed", [False, True], ids=["saved", "replayed"])
def test_restart_keeps_unpublished_progress_for_the_same_sum(
    tmp_path: Path, is_replayed: bool
) -> None:
    a = learner(tmp_path, "a")
    entries = made(a, 0, 4)
    a.checkpoint(tmp_path / "checkpoint", {})
    again = learner(tmp_path, "a", resume=tmp_path / "checkpoint")
    if is_replayed:
        again.answer(RestoreSum(None, ((entries.log, 4),)))
        take((again,), (entries,))
    else:
        again.answer(RestoreSum(save_sum(a, entries, 4), ()))
    assert torch.equal(flat_parameters(again.learner), flat_parameters(a.learner))
    assert again.local.steps == a.local.steps == 4 * ROUND_STEPS
    assert made(again, 4, 1).codes


def test_restart_with_another_sum_discards_unpublished_progress(tmp_path: Path) -> None:
    """The node would otherwise publish the negation of its peers' work."""
    a = learner(tmp_path, "a")
    entries = made(a, 0, 4)
    a.checkpoint(tmp_path / "checkpoint", {})
    peer_entries = made(learner(tmp_path, "b"), 0, 2)
    again = learner(tmp_path, "a", resume=tmp_path / "checkpoint")
    again.answer(RestoreSum(None, ((entries.log, 4), (peer_entries.log, 2))))
    take((again,), (entries, peer_entries))
    model = again.learner.model
    torch.testing.assert_close(flat_parameters(again.learner), model.shared_parameters())


def test_does_not_republish_progress_published_since_the_checkpoint(tmp_path: Path) -> None:
    a = learner(tmp_path, "a")
    first = made(a, 0, 2)
    a.checkpoint(tmp_path / "checkpoint", {})
    digest = save_sum(a, first, 2)
    more = made(a, 2, 3)
    again = learner(tmp_path, "a", resume=tmp_path / "checkpoint")
    again.answer(RestoreSum(digest, ((first.log, 5),)))
    take((again,), (more,))
    assert again.learner.model.digest == a.learner.model.digest  # type: ignore[union-attr]
    assert torch.allclose(
        flat_parameters(again.learner), again.learner.model.shared_parameters(), atol=1e-6
    )


def largest(session: TaskSession, author: bytes, count: int) -> EntryRange:
    """Return the first `count` entries of an author that always moves the same parameters.

    Each entry makes the largest change allowed.
    """
    code = session.learner.model.code
    entry = largest_entry(code)
    return EntryRange(log_id(PeerId(author * 32), 0), 0, count * entry)


@pytest.mark.slow
def test_extreme_entries_from_peers_do_not_stop_training(tmp_path: Path) -> None:
    """Regression test: a parameter of 614 stopped every node, with advice to lower its rate."""
    a = learner(tmp_path, "a")
    take((a,), (largest(a, b"x", 2000),))
    assert a.learner.model.shared_parameters().max() > 128, "more than an int32 holds"
    result = a.train_locally(TakeSteps(0, 1))
    assert result.codes
    assert not result.trouble


def test_the_shared_model_keeps_up_with_large_changes(tmp_path: Path) -> None:
    a = learner(tmp_path, "a")
    for step in range(15):
        move(a.learner, 20.0, where=0)
        assert not a.train_locally(TakeSteps(step, 1)).trouble
    assert float(a.learner.model.shared_parameters()[0]) == pytest.approx(300, rel=0.2)


def test_float64_model_is_refused(tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "model") as caught:
        learner(tmp_path, "a", "tests.p2pnode.tasks.training.test_sparse:double_task")
    caught.match("torch.float64")


def double_task(shard: Shard) -> Task:
    """Return a task with a float64 model."""
    task = make_task(shard)
    data = {
        name: (getattr(task, name)[0].double(), getattr(task, name)[1])
        for name in ("train_data", "test_data")
    }
    return dataclasses.replace(task, model=task.model.double(), **data)


@pytest.mark.parametrize("is_same_sum", [True, False])
def test_restart_keeps_local_layers(tmp_path: Path, is_same_sum: bool) -> None:
    task = "tests.support.tasks:local_head_task"
    a = learner(tmp_path, "a", task)
    entries = [made(a, 0, 1)]
    a.checkpoint(tmp_path / "checkpoint", {})
    if not is_same_sum:
        entries.append(made(learner(tmp_path, "b", task), 0, 1))
        take((a,), entries[1:])
    again = learner(tmp_path, "a", task, resume=tmp_path / "checkpoint")
    again.answer(RestoreSum(None, tuple((each.log, 1) for each in entries)))
    take((again,), entries)
    assert again.answer(ReadWeights()) == a.answer(ReadWeights())
    assert torch.equal(flat_parameters(again.learner), flat_parameters(a.learner)) == is_same_sum


def test_divergence_restores_local_layers(tmp_path: Path) -> None:
    a = learner(tmp_path, "a", "tests.support.tasks:local_head_task")
    before = a.answer(ReadWeights())
    job = TakeSteps(0, 1, authors=2, peers=(PeerId(b"b" * 32),))
    assert a.train_locally(job).is_partial
    for parameter in a.local.model.parameters():
        parameter.data.fill_(torch.nan)
    assert not a.train_locally(job).codes
    assert a.answer(ReadWeights()) == before
    assert made(a, 0, 1).codes


@pytest.mark.parametrize("peers", [(), (PeerId(b"b" * 32),)], ids=["round", "part"])
def test_checkpoint_holds_no_local_layer_that_diverged_in_the_last_step(
    tmp_path: Path, peers: tuple[PeerId, ...]
) -> None:
    """The ledger could not repair it, so the node would never learn again."""
    task = "tests.support.tasks:local_head_task"
    a = learner(tmp_path, "a", task)
    job = TakeSteps(0, 1, peers=peers)
    last_step = a.learner.steps_for(job) - 1

    def overflow(*_: object) -> None:
        if a.local.steps == last_step:
            a.local.model.get_parameter("2.bias").data.fill_(torch.inf)

    a.local.optimizer.register_step_post_hook(overflow)
    a.train_locally(job)
    a.checkpoint(tmp_path / "checkpoint", {})
    again = learner(tmp_path, "a", task, resume=tmp_path / "checkpoint")
    again.answer(RestoreSum(None, ()))
    assert made(again, 0, 1).codes
