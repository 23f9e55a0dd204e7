"""The scores, baselines, times and targets of `epochs` are what their names say."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from benchmarks.epochs import baselines, member, plain_script, report, swarm
from benchmarks.epochs.__main__ import measure
from benchmarks.epochs.member import Clock, Member
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import WORKLOADS, Workload
from benchmarks.store import Record


def random_sites(seed: int) -> Sites:
    generator = torch.Generator().manual_seed(seed)
    rows = torch.randn(90, 4, generator=generator)
    parts = [(part[:, :3], part[:, 3:]) for part in rows.split([48, 24, 12, 6])]
    return Sites(training=parts, test=parts[0])


FULL_BATCHES = Workload(
    sites=random_sites,
    model=partial(nn.Linear, 3, 1),
    optimizer=partial(torch.optim.SGD, lr=0.2),
    schedule=lambda progress: 1 - progress,
    epochs=5,
    batch_size=None,
    criterion=mse_loss,
)


def run(workload: str = "cnn", seed: int = 1, **changes: float) -> Record:
    figures = {"worst_member": 80, "fedavg": 75, "best_alone": 60, "training_ratio": 1.05}
    return {
        "workload": workload,
        "seed": seed,
        "models": 1,
        "final_model": 70,
        **figures,
        **changes,
    }


@pytest.mark.long
def test_fedavg_with_full_batches_equals_pooled_training() -> None:
    sites = random_sites(seed=1)
    fedavg = baselines.fedavg(FULL_BATCHES, sites, seed=1)
    pooled = baselines.pooled(FULL_BATCHES, sites, seed=1)
    torch.testing.assert_close(fedavg.state_dict(), pooled.state_dict())


@pytest.mark.long
def test_server_momentum_with_full_batches_equals_pooled_training_with_momentum() -> None:
    sites = random_sites(seed=1)
    workload = replace(FULL_BATCHES, schedule=lambda progress: 1.0, fedavg_rounds=5)
    fedavg = baselines.fedavg_with_momentum(workload, sites, seed=1, momentum=0.5)
    optimizer = partial(torch.optim.SGD, lr=0.2, momentum=0.5)
    pooled = baselines.pooled(replace(workload, optimizer=optimizer), sites, seed=1)
    torch.testing.assert_close(fedavg.state_dict(), pooled.state_dict())


@pytest.mark.long
def test_scores_the_saved_files_and_not_the_models_in_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def train(model: nn.Module, member: Member) -> None:
        print("export P2PNODE_JOIN=unused")
        member.clock.own_s = 1.0
        state = {"weight": torch.zeros(1, 3), "bias": torch.tensor([len(member.training[0])])}
        torch.save(state, member.directory / plain_script.BEST_FILE)
        model.load_state_dict(state | {"bias": torch.tensor([100])})

    sites = random_sites(seed=1)
    workload = replace(
        FULL_BATCHES,
        sites=lambda seed: replace(sites, validation=sites.training),
        metric=lambda outputs, targets: float(outputs.mean()),
    )
    monkeypatch.setitem(WORKLOADS, "biases", workload)
    monkeypatch.setattr(plain_script, "train", train)
    monkeypatch.setattr(baselines, "measure", lambda *_: {})
    result = measure("biases", seed=1, is_verbose=False)
    assert (result["worst_member"], result["final_model"]) == (6, 100)
    assert (result["models"], result["unequal_tensors"]) == (4, ["bias"])


@pytest.mark.long
def test_baselines_keep_their_best_epoch_only_with_validation_data() -> None:
    sites = random_sites(seed=1)
    validated = replace(sites, validation=sites.training)
    worsening = replace(FULL_BATCHES, metric=lambda *pair: float(mse_loss(*pair)))
    first = baselines.pooled(replace(worsening, epochs=1), sites, seed=1)
    best = baselines.pooled(worsening, validated, seed=1)
    last = baselines.pooled(worsening, sites, seed=1)
    torch.testing.assert_close(best.state_dict(), first.state_dict())
    assert worsening.score(last, sites.test) != worsening.score(first, sites.test)


def test_clock_counts_loading_and_validation_but_not_the_end_of_an_epoch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slept: list[float] = [100.0]
    sleep: Callable[[float], None] = slept.append
    monkeypatch.setattr(member, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep))

    class Epoch:
        def __len__(self) -> int:
            return 2

        def __iter__(self) -> Iterator[str]:
            yield "first"
            sleep(1.0)  # Loading.
            yield "second"
            sleep(50.0)  # Waiting for the other members.

    epoch: Any = Epoch()
    clock = Clock(step_s=0.0)
    for _ in range(2):
        for _ in clock.timed_epoch(epoch):
            clock.end_step()
        sleep(5.0)  # Validation.
    assert (clock.steps, clock.own_s) == (4, 1 + 5 + 1)


def test_tables_mark_older_runs_and_do_not_average_them_with_newer_runs() -> None:
    newer = run(pooled=0, pooled_wide=0) | {"warnings": []}
    older = {key: value for key, value in newer.items() if key != "final_model"}
    runs = [older | {"seed": 2, "worst_member": 10}, older | {"workload": "resnet"}, newer]
    rows = [line.split(" | ") for line in report.score_table(runs).splitlines()[2:]]
    assert [(row[1], row[4], row[5]) for row in rows] == [
        ("files", "80.0", "70.0"),
        ("memory", "80.0", "–"),
    ]


def test_clock_pads_steps_and_leaves_out_timed_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = [100.0]
    sleep: Callable[[float], None] = slept.append
    monkeypatch.setattr(member, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep))
    clock = Clock(step_s=2.0)
    clock.timed(sleep)(5.0)
    for work_s, wait_s in [(1.0, 10.0), (3.0, 4.0)]:
        sleep(work_s)
        clock.end_step()
        clock.timed(sleep)(wait_s)
    assert swarm.time_figures([clock]) == {
        "own_s": 5.0,
        "join_s": 5.0,
        "close_s": 4.0,
        "training_ratio": 15 / 5,
        "total_ratio": 19 / 5,
    }


@pytest.mark.parametrize(
    ("runs", "missed"),
    [
        ([run(), run(seed=2, worst_member=74)], []),
        ([run(), run(seed=2, worst_member=69)], ["worst_member"]),
        ([run(worst_member=float("nan"))], ["worst_member", "final_model"]),
        ([run(final_model=80), run(seed=2, final_model=81.5)], []),
        ([run(final_model=80), run(seed=2, final_model=82.5)], ["final_model"]),
        ([run(), run(seed=2, models=2)], ["models"]),
        ([run(models=2), run()], []),
        ([run(training_ratio=1.2)], ["training_ratio"]),
        ([run("few-steps", worst_member=61, final_model=61)], []),
        ([run("few-steps", best_alone=81)], ["worst_member"]),
        ([run("early-stop", worst_member=10, models=4)], []),
    ],
)
def test_reports_the_targets_that_are_missed(runs: list[Record], missed: list[str]) -> None:
    assert [figure for _, figure in report.missed_targets(runs)] == missed
