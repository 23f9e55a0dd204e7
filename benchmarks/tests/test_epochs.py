"""The baselines, times and targets of `epochs` are what their names say."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from benchmarks.epochs import baselines, member, report, swarm
from benchmarks.epochs.member import Clock
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import Workload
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
    return {"workload": workload, "seed": seed, "models": 1, **figures, **changes}


@pytest.mark.long
def test_fedavg_with_full_batches_equals_pooled_training() -> None:
    sites = random_sites(seed=1)
    fedavg = baselines.fedavg(FULL_BATCHES, sites, seed=1)
    pooled = baselines.pooled(FULL_BATCHES, sites, seed=1)
    torch.testing.assert_close(fedavg.state_dict(), pooled.state_dict())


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
        ([run(worst_member=float("nan"))], ["worst_member"]),
        ([run(), run(seed=2, models=2)], ["models"]),
        ([run(models=2), run()], []),
        ([run(training_ratio=1.2)], ["training_ratio"]),
        ([run("few-steps", worst_member=61)], []),
        ([run("few-steps", best_alone=81)], ["worst_member"]),
        ([run("early-stop", worst_member=10, models=4)], []),
    ],
)
def test_reports_the_targets_that_are_missed(runs: list[Record], missed: list[str]) -> None:
    assert [figure for _, figure in report.missed_targets(runs)] == missed
