"""A task's metric is that of all test data, whatever the batch size, in bounded memory."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.tasks import metrics
from p2pnode.tasks.evaluation import evaluate_module, resolve_metric
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Metric, Task
from p2pnode.tasks.training.trial import try_evaluation
from p2pnode.tasks.training.validation import TaskValidation

CPU = torch.device("cpu")
LOGITS = torch.randn(250, 2, generator=torch.Generator().manual_seed(0)) + torch.tensor([2.0, 0.0])
LABELS = LOGITS.argmax(1) * (torch.arange(250) > 60)  # A rare class, absent from the first batches.
SAMPLES = Samples((LOGITS, LABELS), CPU)


def f1(outputs: Tensor, targets: Tensor) -> Tensor:
    found = outputs.argmax(1) == 1
    return 2 * (found & (targets == 1)).sum() / (found.sum() + targets.sum()).clamp(min=1)


def auc(outputs: Tensor, targets: Tensor) -> float:
    if not targets.any():
        raise ValueError("only one class is present")  # As scikit-learn may.
    scores = outputs.softmax(1)[:, 1]
    return float((scores[targets == 1, None] > scores[targets == 0]).float().mean())


def share_correct(outputs: Tensor, targets: Tensor) -> Tensor:
    return (outputs.argmax(1) == targets).float().mean()


def task_with(metric: Any, batch_size: int = 16) -> Task:
    data = (LOGITS, LABELS)
    return Task(nn.Identity(), data, data, cross_entropy, batch_size=batch_size, metric=metric)


class Applying(nn.Module):
    def __init__(self, function: Callable[[Any], object]) -> None:
        super().__init__()
        self.forward = function


def measure(
    metric: Any, model: Callable[[Any], object] = lambda inputs: inputs, samples: Samples = SAMPLES
) -> tuple[float | None, list[str]]:
    """Return the metric's value and any reported problems."""
    complaints: list[str] = []
    task = replace(task_with(metric), loss=lambda outputs, targets: torch.zeros(()))
    _, value = evaluate_module(task, Applying(model), samples, complain=complaints.append)
    return value, complaints


@pytest.mark.parametrize("function", [f1, auc, share_correct])
@pytest.mark.parametrize("batch_size", [1, 16, 1000])
def test_metric_does_not_depend_on_the_batch_size(function: Any, batch_size: int) -> None:
    task = task_with(Metric(function, percent=True), batch_size)
    expected = pytest.approx(float(function(LOGITS, LABELS)))
    assert evaluate_module(task, task.model, SAMPLES)[1] == expected
    rng = np.random.default_rng(0)
    validation = TaskValidation(task, SAMPLES, rng, holding=nullcontext, beat=lambda: None)
    assert [score.accuracy for score in validation.score([{}]) or ()] == [expected]


def test_trial_accepts_a_metric_that_is_undefined_for_the_first_batch() -> None:
    assert try_evaluation("mine", task_with(auc), SAMPLES) == pytest.approx(auc(LOGITS, LABELS))


def test_concatenates_nested_outputs() -> None:
    reused = torch.empty(16, 2)

    def model(inputs: Tensor) -> object:
        logits = reused[: len(inputs)].copy_(inputs)
        return {"logits": logits, "loss": inputs.mean(), "rest": (inputs, None)}

    assert measure(lambda outputs, targets: f1(outputs["logits"], targets), model) == measure(f1)


@pytest.mark.parametrize(
    "model",
    [
        lambda inputs: inputs.repeat(1, 100),
        lambda inputs: inputs @ inputs.T,
        lambda inputs: torch.zeros(3, 5),
        lambda inputs: (inputs, object()),
    ],
    ids=["large", "ragged", "not batch first", "not a tensor"],
)
def test_outputs_that_cannot_be_concatenated_need_a_mean(
    model: Callable[[Any], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(metrics, "KEPT_BYTES_MAX", 100_000)
    metric = Metric(lambda outputs, targets: 1.0)
    value, [complaint] = measure(metric, model)
    assert value is None
    assert "is_mean=True" in complaint
    assert measure(replace(metric, is_mean=True), model) == (1.0, [])


def test_default_accuracy_counts_each_labeled_token_once() -> None:
    labels = torch.zeros(32, 5, dtype=torch.int64)
    labels[16:, 0] = 1
    labels[16:, 1:] = -100
    logits = torch.tensor([1.0, 0.0]).expand(32, 5, 2)
    assert measure(None, samples=Samples((logits, labels), CPU)) == (pytest.approx(5 / 6), [])


def test_reports_a_metric_that_is_undefined_for_all_data() -> None:
    for metric in (auc, lambda outputs, targets: math.nan):
        value, complaints = measure(metric, samples=Samples((LOGITS, 0 * LABELS), CPU))
        assert value is None
        assert len(complaints) == 1


@pytest.mark.third_party
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_accepts_torchmetrics_objects_and_keeps_their_state_apart() -> None:
    torchmetrics = pytest.importorskip("torchmetrics")
    macro_f1 = torchmetrics.F1Score("multiclass", num_classes=2, average="macro")
    task = task_with(macro_f1)
    scores = [evaluate_module(task, model, SAMPLES) for model in (task.model, Applying(torch.neg))]
    assert macro_f1.update_count == 0
    expected = [float(macro_f1(logits, LABELS)) for logits in (LOGITS, -LOGITS)]
    assert [value for _, value in scores] == pytest.approx(expected)
    assert measure(macro_f1, lambda inputs: {"logits": inputs}) == (pytest.approx(expected[0]), [])
    assert resolve_metric(task).name == "multiclass f1 score"
    assert resolve_metric(task_with(torchmetrics.MeanSquaredError())).lower_is_better

    area = torchmetrics.AUROC("multiclass", num_classes=2)
    task = task_with(torchmetrics.MetricCollection({"auc": area, "f1": macro_f1}))
    named: dict[str, float] = {}
    _, value = evaluate_module(task, task.model, SAMPLES, report=named.update)
    assert named == pytest.approx({"auc": auc(LOGITS, LABELS), "f1": expected[0]})
    assert value == named[resolve_metric(task).name]
