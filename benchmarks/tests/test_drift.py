"""The baselines of the drift benchmark are what their names say."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from benchmarks.drift import methods, report
from benchmarks.drift.methods import Run, measure
from benchmarks.drift.workloads import WORKLOADS, Workload, training_data
from benchmarks.harm import tasks


def full_batch_sites(seed: int) -> list[tasks.Site]:
    sites = []
    for site, size in zip(tasks.friends(seed), (6, 12, 24, 48), strict=True):
        inputs, targets = training_data(site)
        task = replace(
            site.task,
            train_data=(inputs[:size], targets[:size]),
            batch_size=size,
            optimizer=partial(torch.optim.SGD, lr=0.5),
        )
        sites.append(replace(site, task=task))
    return sites


@pytest.mark.long
def test_fedavg_after_every_step_equals_pooled_training(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WORKLOADS, "short", Workload(full_batch_sites, steps=5))
    monkeypatch.setattr(methods, "FEDAVG_ROUND_STEPS", 1)
    fedavg = measure(Run(workload="short", method="fedavg", seed=1, server=(1.0, 0.0)))
    pooled = measure(Run(workload="short", method="pooled", seed=1))
    assert fedavg["training_loss"] == pytest.approx(pooled["training_loss"], rel=1e-4)


@pytest.mark.long
def test_ablation_removes_the_correction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(WORKLOADS, "short", Workload(tasks.friends, steps=250))
    uncorrected = measure(Run(workload="short", method="uncorrected", seed=1))
    corrected = measure(Run(workload="short", method="p2pnode", seed=1))
    assert corrected["accuracy"] > uncorrected["accuracy"] + 0.1


def test_report_leaves_out_tuning_runs_and_superseded_runs() -> None:
    runs = [
        {"workload": "disjoint", "method": "fedavg", "seed": seed, "accuracy": accuracy}
        for seed, accuracy in [(report.TUNING_SEED, 0.9), (1, 0.1), (2, 0.7), (1, 0.5)]
    ]
    assert "| 60.0 ± 10.0 |" in report.tables(runs)
