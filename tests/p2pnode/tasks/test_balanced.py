"""`BalancedCrossEntropy` shifts logits in training, and is plain cross-entropy in evaluation."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from p2pnode import BalancedCrossEntropy, Shard, Task
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.digits import digits
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.runner.session import LOSS_REPLACED, TaskSession
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.validation import validate
from tests.support.core import log_of
from tests.support.errors import raises

OUTPUTS = torch.tensor([[2.0, 0.0, -1.0], [0.5, 0.5, 0.5]])
TARGETS = torch.tensor([0, 2])


def test_training_adds_the_log_of_each_share() -> None:
    # The last label is ignored, as in cross-entropy.
    loss = BalancedCrossEntropy([0, 0, 0, 1, 1, -100])
    shares = torch.tensor([4 / 8, 3 / 8, 1 / 8])  # one more of each
    torch.testing.assert_close(
        loss(OUTPUTS, TARGETS), cross_entropy(OUTPUTS + shares.log(), TARGETS)
    )


def test_evaluation_uses_plain_cross_entropy() -> None:
    with torch.no_grad():
        assert BalancedCrossEntropy([0, 0, 1])(OUTPUTS, TARGETS) == cross_entropy(OUTPUTS, TARGETS)
    inputs = torch.randn(30, 4)
    labels = torch.arange(30) % 3 // 2
    model = torch.nn.Linear(4, 3)
    task = Task(
        model,
        (inputs, labels),
        (inputs, labels),
        BalancedCrossEntropy(labels),
        lambda p: torch.optim.SGD(p, 0.1),
    )
    tested, _ = evaluate_module(
        validate("mine", task, first_order=True),
        model,
        Samples((inputs, labels), torch.device("cpu")),
    )
    assert tested == pytest.approx(float(cross_entropy(model(inputs), labels).detach()), rel=1e-5)


@pytest.mark.parametrize("shape", [(5, 3), (5, 3, 4), (5, 3, 4, 2), (3,)])
def test_accepts_every_output_shape_of_cross_entropy(shape: tuple[int, ...]) -> None:
    outputs = torch.randn(shape)
    targets = torch.zeros(shape[:1] + shape[2:] if len(shape) > 1 else (), dtype=torch.long)
    loss = BalancedCrossEntropy(np.array([[0, 1], [1, 1]]))
    added = torch.tensor([2 / 7, 4 / 7, 1 / 7]).log().reshape(-1, *[1] * (len(shape) - 2))
    torch.testing.assert_close(loss(outputs, targets), cross_entropy(outputs + added, targets))


def test_rejects_invalid_labels() -> None:
    with raises(ErrorCode.INVALID_VALUE, "labels"):
        BalancedCrossEntropy(torch.randn(3))
    labels = torch.tensor([0, 1, 5])
    data = torch.randn(3, 4), labels.clamp(max=2)
    task = Task(
        torch.nn.Linear(4, 3),
        data,
        data,
        BalancedCrossEntropy(labels),
        lambda p: torch.optim.SGD(p, 0.1),
    )
    with raises(ErrorCode.TASK_DATA_MISMATCH, "train_data") as caught:
        validate("mine", task, first_order=True)
    assert "up to 5" in str(caught.value)


def test_built_in_tasks_use_the_labels_of_their_shard() -> None:
    first, second = (digits(Shard(index, 4, 3, 0.3)).loss for index in (0, 1))
    assert first(torch.zeros(1, 10), torch.tensor([3])) != second(
        torch.zeros(1, 10), torch.tensor([3])
    )


def users_task(shard: Shard) -> Task:
    return digits(shard)


@pytest.mark.parametrize("mode", ["auto", "sparse", "models"])
@pytest.mark.parametrize("task", ["digits", f"{__name__}:users_task"])
def test_sparse_mode_trains_with_plain_cross_entropy(task: str, mode: str, tmp_path: Path) -> None:
    settings = TrainerSettings(task, mode=mode, swarm=bytes(16), author=bytes(32))
    (tmp_path / "blobs").mkdir()
    session = TaskSession(settings, tmp_path / "blobs")
    is_sparse = mode != "models"
    assert (session.data.task.loss is cross_entropy) == is_sparse
    assert (LOSS_REPLACED in session.warnings) == (is_sparse and task != "digits")


def test_simulated_sparse_mode_trains_with_plain_cross_entropy() -> None:
    task = digits(Shard())
    samples = Samples.of(task, "train_data", torch.device("cpu"))
    member = SparseLedgerModel(task, log_of(0), samples, np.random.default_rng(0), 0)
    assert member.local.task.loss is cross_entropy
