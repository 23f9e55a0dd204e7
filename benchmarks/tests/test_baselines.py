"""The baselines are what their names say, and their cache notices every change."""

import importlib
import math
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.optim import SGD
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks import standard
from benchmarks.workloads import baselines, cache, recipe
from benchmarks.workloads.recipe import Recipe
from benchmarks.workloads.sites import Sites

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("empty_cache")]

ROWS = torch.randn(90, 4, generator=torch.Generator().manual_seed(1))
PARTS = [(part[:, :3], part[:, 3:]) for part in ROWS.split([48, 24, 12, 6])]
SITES = Sites(training=PARTS, test=PARTS[0])
FULL_BATCHES = Recipe(
    model=partial(nn.Linear, 3, 1),
    optimizer=partial(SGD, lr=0.2),
    schedule=recipe.linear,
    epochs=5,
    epoch_steps=1,
    criterion=mse_loss,
    metric=recipe.r_squared,
)


def count_steps(function: Callable[[], object]) -> int:
    steps = []
    with register_optimizer_step_post_hook(lambda *_: steps.append(1)):
        function()
    return len(steps)


def test_fedavg_with_full_batches_equals_pooled_training() -> None:
    fedavg = baselines.fedavg(FULL_BATCHES, SITES, seed=1)
    pooled = baselines.pooled(FULL_BATCHES, SITES, seed=1)
    torch.testing.assert_close(fedavg.state_dict(), pooled.state_dict())


def test_server_momentum_with_full_batches_equals_pooled_training_with_momentum() -> None:
    steady = replace(FULL_BATCHES, schedule=recipe.constant)
    fedavg = baselines.fedavg_with_momentum(steady, SITES, seed=1, rounds=5, momentum=0.5)
    optimizer = partial(SGD, lr=0.2, momentum=0.5)
    pooled = baselines.pooled(replace(steady, optimizer=optimizer), SITES, seed=1)
    torch.testing.assert_close(fedavg.state_dict(), pooled.state_dict())


def test_pooled_training_takes_all_steps_or_those_of_the_longest_plan() -> None:
    batches = replace(FULL_BATCHES, epoch_steps=0, batch_size=3)
    assert count_steps(partial(baselines.pooled, batches, SITES, 1)) == 5 * 30
    assert count_steps(partial(baselines.pooled_same_steps, batches, SITES, 1)) == 5 * 16


def test_baselines_keep_their_best_epoch_only_with_validation_data() -> None:
    worsening = replace(FULL_BATCHES, metric=lambda *pair: float(mse_loss(*pair)))
    first = baselines.pooled(replace(worsening, epochs=1), SITES, seed=1)
    best = baselines.pooled(worsening, replace(SITES, validation=PARTS), seed=1)
    last = baselines.pooled(worsening, SITES, seed=1)
    torch.testing.assert_close(best.state_dict(), first.state_dict())
    assert worsening.score(last, SITES.test) != worsening.score(first, SITES.test)


@pytest.mark.parametrize(
    "change",
    [
        {"seed": 2},
        {"fedavg_rounds": 2},
        {"recipe": replace(FULL_BATCHES, optimizer=partial(SGD, lr=0.1))},
        {"recipe": replace(FULL_BATCHES, schedule=recipe.cosine)},
        {"sites": replace(SITES, test=(PARTS[0][0], -PARTS[0][1]))},
    ],
)
def test_baselines_are_trained_again_only_if_an_input_changes(change: dict[str, Any]) -> None:
    measure = partial(baselines.measure, recipe=FULL_BATCHES, sites=SITES, seed=1)
    scores = measure()
    assert count_steps(measure) == 0
    assert measure() == scores
    assert measure(**change) != scores


def test_cache_notices_a_changed_constant_beside_a_function(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "edited", raising=False)
    path = tmp_path / "edited.py"
    path.write_text("VALUE = 1.0\ndef score(): return VALUE\n")
    module = importlib.import_module("edited")
    monkeypatch.setattr(cache, "STARTED_AT", math.inf)
    assert cache.cached(module.score) == 1

    # A program that began before the edit still runs the old code, and a later one the new.
    path.write_text("VALUE = 22.0\ndef score(): return VALUE\n")
    monkeypatch.setattr(cache, "STARTED_AT", 0.0)
    assert cache.cached(module.score) == 1
    monkeypatch.setattr(cache, "STARTED_AT", math.inf)
    assert cache.cached(importlib.reload(module).score) == 22


def test_cache_ignores_a_comment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "commented", raising=False)
    monkeypatch.setattr(cache, "STARTED_AT", math.inf)
    path = tmp_path / "commented.py"
    path.write_text("import random\ndef score(): return random.random()\n")
    module = importlib.import_module("commented")
    first = cache.cached(module.score)
    path.write_text(f"# A baseline.\n{path.read_text()}")
    assert cache.cached(importlib.reload(module).score) == first


@pytest.mark.long
def test_a_simulated_baseline_runs_once_and_p2pnode_every_time() -> None:
    measure = partial(standard.measure, "quickstart", {"nodes": 2, "hidden": [16], "lr": 0.1}, 1)
    figures, entries = cache.with_entries(measure)
    [(key, baseline)] = entries.items()
    cache.restore({key: baseline | {"%": -1}})
    assert measure() == figures | {"FedAvg, %": -1}


def test_cache_tells_lambdas_and_closures_apart() -> None:
    def returning(value: float) -> Callable[[], float]:
        return lambda: value

    calls = [lambda: 1.0, lambda: 2.0, returning(3.0), returning(4.0)]
    assert list(map(cache.cached, calls)) == [1, 2, 3, 4]
