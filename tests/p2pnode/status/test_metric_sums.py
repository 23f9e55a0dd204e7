"""Metrics from the members' sums equal scikit-learn's on the pooled predictions."""

import math
from typing import Any

import numpy as np
import pytest
import torch

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.status.metric_sums import (
    CLASS_SAMPLES_MIN,
    MetricSums,
    Predictions,
    add_sums,
    class_samples,
    compute_metrics,
    loss_sums,
    pool_metrics,
)

SITE_ENDS = [100, 190, 260]


@pytest.fixture
def reference() -> Any:
    return pytest.importorskip("sklearn.metrics")


def pool(outputs: Any, targets: Any) -> dict[str, float]:
    sites = zip(np.split(outputs, SITE_ENDS), np.split(targets, SITE_ENDS), strict=True)
    return pool_metrics([Predictions.of(*site).sums() for site in sites])


@pytest.mark.long
@pytest.mark.parametrize("scale", [0.3, 1.0, 10.0])
def test_binary_metrics_match_scikit_learn(reference: Any, scale: float) -> None:
    rng = np.random.default_rng(0)
    targets = rng.integers(2, size=400)
    logits = scale * (rng.normal(size=400) + 1.5 * targets - 0.75)
    metrics = pool(logits, targets)
    assert metrics["accuracy"] == pytest.approx(reference.accuracy_score(targets, logits > 0))
    assert metrics["f1"] == pytest.approx(reference.f1_score(targets, logits > 0))
    assert metrics["auc"] == pytest.approx(reference.roc_auc_score(targets, logits), abs=0.01)


@pytest.mark.long
def test_macro_f1_matches_scikit_learn(reference: Any) -> None:
    rng = np.random.default_rng(0)
    targets = rng.integers(4, size=400)
    logits = rng.normal(size=(400, 4)) + np.eye(4)[targets]
    expected = reference.f1_score(targets, logits.argmax(1), average="macro")
    assert pool(logits, targets)["f1"] == pytest.approx(expected)


@pytest.mark.long
def test_regression_metrics_match_scikit_learn(reference: Any) -> None:
    outputs, targets = np.random.default_rng(0).normal(size=(2, 400))
    assert pool(outputs[:, None], targets) == {
        "rmse": pytest.approx(reference.root_mean_squared_error(targets, outputs)),
        "mae": pytest.approx(reference.mean_absolute_error(targets, outputs)),
    }


def test_auc_of_one_small_site_is_exact() -> None:
    logits = np.array([-3.0, -2, -1, 0, 4, 0, 1, 2, 3, 5])
    outputs = np.stack([np.zeros(10), logits], axis=1)
    sums = Predictions.of(outputs, np.repeat([0, 1], 5)).sums()
    assert compute_metrics(sums)["auc"] == 20.5 / 25


def test_sites_with_one_class_each_have_a_pooled_auc() -> None:
    healthy = Predictions.of(-torch.ones(8), torch.zeros(8, dtype=torch.bool)).sums()
    sick = Predictions.of(torch.ones(8, dtype=torch.bfloat16), torch.ones(8).long()).sums()
    assert "auc" not in compute_metrics(sick)
    assert compute_metrics(add_sums([healthy, sick]))["auc"] == 1


def test_loss_is_weighted_by_the_samples_that_have_one() -> None:
    records = [loss_sums(1.0, 30), loss_sums(3.0, 10), loss_sums(math.nan, 50)]
    assert compute_metrics(add_sums(records)) == {"loss": 1.5}


def test_no_bin_describes_few_samples() -> None:
    rng = np.random.default_rng(0)
    sums = Predictions.of(5 * rng.normal(size=43), rng.integers(2, size=43)).sums()
    counts = sums["negative_scores"] + sums["positive_scores"]
    assert sum(counts) == 43
    assert min(count for count in counts if count) >= CLASS_SAMPLES_MIN


def test_rare_classes_count_only_for_the_accuracy() -> None:
    targets = np.array([0] * 9 + [1])
    assert set(Predictions.of(np.zeros(10), targets).sums()) == {"correct"}
    sums = Predictions.of(np.zeros((10, 3)), targets).sums()
    assert class_samples(sums) == 9
    assert compute_metrics(sums) == {"accuracy": 0.9}


@pytest.mark.parametrize(
    ("classes", "labels"),
    [(2, [40, 3]), (3, [40, 40, 2]), (4, [40, 40, 2, 0]), (4, [1, 1, 1, 1])],
    ids=["binary", "one rare class", "two rare classes", "only rare classes"],
)
def test_no_f1_or_auc_is_pooled_from_a_part_of_the_samples(classes: int, labels: list[int]) -> None:
    def site(counts: list[int]) -> MetricSums:
        targets = np.repeat(np.arange(classes), counts)
        return Predictions.of(np.eye(classes)[targets], targets).sums()

    whole = site([20] * classes)
    assert pool_metrics([whole, whole])["f1"] == 1
    assert pool_metrics([whole, site(labels)]) == {"accuracy": 1}
    assert pool_metrics([whole, loss_sums(1.0, 10)]).keys().isdisjoint({"f1", "auc"})


def test_no_auc_is_pooled_without_the_scores_of_one_site() -> None:
    targets = np.repeat([0, 1], 5)
    sites = [Predictions.of(scale * (targets - 0.5), targets).sums() for scale in (1, math.inf)]
    assert pool_metrics(sites) == {"accuracy": 1, "f1": 1}


def test_impossible_sums_give_no_metric() -> None:
    sums = {"loss": [1.0], "correct": [9.0, 2.0], "squared_error": [-1.0, 1.0], "hits": [1e308]}
    assert compute_metrics(sums) == {}


@pytest.mark.parametrize(
    ("outputs", "targets"),
    [
        (np.zeros((4, 3)), np.zeros(4)),
        (np.zeros((4, 3)), np.zeros(5, dtype=int)),
        (np.zeros(4), np.arange(4)),
        ({"logits": 1}, np.arange(4)),
    ],
)
def test_rejects_outputs_that_do_not_fit_the_targets(outputs: Any, targets: Any) -> None:
    with pytest.raises(ConfigError) as error:
        Predictions.of(outputs, targets)
    assert error.value.code is ErrorCode.INVALID_VALUE
