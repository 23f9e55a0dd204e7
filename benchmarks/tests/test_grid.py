"""The grid draws all kinds of runs, treats its arms alike, and counts their misses."""

import math
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.testing import assert_close

from benchmarks.grid import arms, rates, report, runs
from benchmarks.scores.runs import IID, WITH_SGD
from benchmarks.workloads import baselines, models


def test_draws_every_kind_within_the_limits() -> None:
    drawn = [runs.draw(seed) for seed in range(600)]
    assert drawn[7] == runs.draw(7)
    assert {run.members for run in drawn} == set(range(2, 17))
    assert {run.steps for run in drawn} == set(runs.STEPS)
    kinds = {(run.family, run.uses_daemons, run.is_planned, run.alpha is None) for run in drawn}
    assert len(kinds) == 8 * len(runs.FAMILIES)
    for run in drawn:
        assert run.members * run.steps <= runs.FAMILIES[run.family].member_steps_max


@pytest.mark.parametrize(
    ("factor", "high_score", "chosen"),
    [(1 / 3, 0.0, (0.011, 1 / 3)), (3.0, 75.0, (0.1, 3.0)), (3.0, math.nan, (0.033, 1.0))],
)
def test_uses_a_high_rate_only_if_one_machine_converges(
    factor: float, high_score: float, chosen: tuple[float, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    scores = {0.011: 70.0, 0.019: 77.0, 0.033: 80.0, 0.058: 78.0, 0.1: high_score, 0.17: 10.0}
    monkeypatch.setattr(runs.Run, "sites", lambda *_: None)
    monkeypatch.setattr(
        baselines, "score", lambda _, recipe, *__: scores[recipe.optimizer.keywords["lr"]]
    )
    assert rates.choose(replace(runs.draw(1), optimizer="sgd", rate_factor=factor)) == chosen


def test_fedavg_with_equal_starts_is_the_usual_one() -> None:
    model = partial(models.mlp, side=8, has_norm=True)
    recipe = replace(WITH_SGD, model=model, epochs=1, epoch_steps=12, repeats=True)
    sites = IID(1)
    usual = baselines.fedavg_with_momentum(recipe, sites, 1, rounds=3, momentum=0.0)
    staggered = partial(baselines.staggered_fedavg, recipe, sites, 1, ends=[4, 8, 12])
    assert_close(staggered(starts=[0, 0, 0]).state_dict(), usual.state_dict())
    assert not torch.equal(staggered(starts=[0, 0, 6])[1].weight, usual[1].weight)


def test_a_run_is_judged_by_the_mean_of_its_seeds() -> None:
    seed = {"worst_file": 80.0, "average": 80.0, "fedavg": 90.0, "best_alone": 70.0}
    assert not report.is_miss([seed, seed | {"average": 83.0}])
    assert report.is_miss([seed, seed | {"average": 85.0}])
    assert report.is_miss([seed | {"worst_file": math.nan}])


@pytest.mark.realtime
@pytest.mark.usefixtures("empty_cache")
@pytest.mark.parametrize("uses_daemons", [False, True])
@pytest.mark.parametrize("stagger", [0.0, 0.3])
def test_all_arms_learn(
    uses_daemons: bool, stagger: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    family = runs.Family(recipe=WITH_SGD, sites=lambda seed, **_: IID(seed))
    monkeypatch.setitem(runs.FAMILIES, "digits", family)
    monkeypatch.setattr(rates, "choose", lambda _: (0.03, 1.0))
    changes = {"family": "digits", "members": 3, "steps": 60, "optimizer": "sgd"}
    run = replace(runs.draw(1), uses_daemons=uses_daemons, stagger=stagger, **changes)
    figures = arms.measure(run, seed=1)
    assert min(figures[arm] for arm in ("worst_file", *report.ARMS)) > 75
    assert not figures["warnings"]
