"""`LoopServer` and `LoopModel`."""

import math
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from p2pnode import Outcome, OutcomeReason
from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import EvaluateModel, PrepareRun, WriteCheckpoint
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.privacy.loop_budget import StepCounter
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.losses import RecentLosses
from p2pnode.loop.host.model import LoopModel
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from tests.support.errors import raises
from tests.support.sparse_loop import Loop, dense_changes, trainer_of


@pytest.fixture
def loop(tmp_path: Path) -> Iterator[Loop]:
    """A loop with two weights, both 1."""
    with ExitStack() as stack:
        yield Loop(1, 3.0, tmp_path, stack, weights=2, initial=1.0).restore()


def test_checkpoint_skips_a_diverged_final_model(loop: Loop, tmp_path: Path) -> None:
    trainer = loop.trainer
    trainer.finish({"weight": torch.full((1, 2), torch.nan)}, Outcome(reason=OutcomeReason.ALONE))
    trainer.answer(WriteCheckpoint(tmp_path / "checkpoint", {}))
    assert CheckpointFile(tmp_path / "checkpoint").tensor("model.weight").tolist() == [[1.0, 1.0]]


@pytest.mark.parametrize(
    ("measured", "loss", "accuracy"),
    [
        # Lightning reports both.
        (
            {"train_loss": 0.1, "val_loss": 0.3, "train_accuracy": 0.9, "val_accuracy": 0.7},
            0.3,
            0.7,
        ),
        ({"train/loss": 0.1, "val/loss": 0.3, "val/accuracy": 0.7}, 0.3, 0.7),
        ({"eval_loss": 0.3, "eval_top5_accuracy": 0.9, "eval_accuracy": 0.7}, 0.3, 0.7),
        ({"top5_accuracy": 0.9, "accuracy": 0.7}, math.nan, 0.7),
        ({"train_loss": 0.1}, math.nan, math.nan),
        ({"accuracy": 93.1}, math.nan, 0.931),
        ({"accuracy": 931}, math.nan, math.nan),
    ],
)
def test_evaluation_reports_the_loops_validation_metrics(
    loop: Loop,
    measured: dict[str, float],
    loss: float,
    accuracy: float,
) -> None:
    trainer = loop.trainer
    trainer.metrics.update(measured)
    found = trainer.answer(EvaluateModel())
    assert (found.test_loss, found.test_metric) == (
        pytest.approx(loss, nan_ok=True),
        pytest.approx(accuracy, nan_ok=True),
    )


def test_mean_loss_skips_non_finite_losses() -> None:
    losses = RecentLosses()
    for loss in (1.0, float("inf"), torch.tensor(3.0), float("nan")):
        losses.add(loss)
    assert losses.mean() == 2.0
    losses.clear()
    losses.add(float("inf"))
    assert losses.mean() == float("inf"), "training has diverged"


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("is_private", "has_leader", "is_stored"),
    [(True, True, False), (True, False, True), (False, True, True)],
)
def test_a_private_follower_stores_no_weights_that_its_leader_could_download(
    tmp_path: Path, is_private: bool, has_leader: bool, is_stored: bool
) -> None:
    model = nn.Linear(2, 1, bias=False)
    loop_model = LoopModel(model, frozenset({"weight"}))
    counter = StepCounter(None, SimpleNamespace(history=[]), (1.0, 0.01)) if is_private else None
    trainer = trainer_of(loop_model, counter=counter)
    trainer.answer(PrepareRun(tmp_path, has_leader=has_leader))
    trainer.close()
    assert (tmp_path / INITIAL_WEIGHTS_FILE).exists() == is_stored


def test_merge_between_two_backward_passes_keeps_the_graph_intact() -> None:
    """As in a GAN, whose loop steps after each of its optimizers."""
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    loop_model = LoopModel(model, frozenset(name for name, _ in model.named_parameters()))
    loss = model(torch.ones(1, 2)).sum()
    ones = {name: torch.ones_like(value) for name, value in model.named_parameters()}
    loop_model.add_changes(dense_changes(ones))
    loss.backward()


def test_warns_once_and_loads_nothing_after_layers_are_replaced() -> None:
    model = nn.Sequential(nn.Linear(2, 3))
    loop_model = LoopModel(model, frozenset({"0.weight", "0.bias"}))
    state = loop_model.parameters.copy()
    model[0] = nn.Linear(2, 5)
    with pytest.warns(UserWarning, match="layers have changed"):
        assert not loop_model.parameters.load(state)
    assert loop_model.end() == {}


def test_distributed_job_requires_a_process_group(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert Ranks.detect(nn.Linear(1, 1)) is None
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    with raises(ErrorCode.MISPLACED_CALL):
        Ranks.detect(nn.Linear(1, 1))
