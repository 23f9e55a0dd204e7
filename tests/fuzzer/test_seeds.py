"""Seeds that draw their own faults, past regressions, and the fuzzer's command."""

import multiprocessing
import os
import tomllib
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import pytest

from p2pnode.protocols.core.core import Core
from p2pnode.simulations.scenarios.groups import Faults
from tests.fuzzer import seeds as seeds_module
from tests.fuzzer.__main__ import main
from tests.fuzzer.chaos import ChaosKeys
from tests.fuzzer.seeds import (
    REGRESSIONS,
    drawn_changes,
    drawn_scenario,
    fixed_scenario,
    run_seed,
    run_seeds,
)

# Seeds in `sparse` mode: 100 for a submission, 500 for a release. Each other mode gets a fifth.
SPARSE_SEEDS = max(4, int(os.environ.get("P2PNODE_SWARM_SEEDS", "4")))
OTHER_SEEDS = max(2, SPARSE_SEEDS // 5)
SEEDS = {"sparse": SPARSE_SEEDS, "scalars": OTHER_SEEDS, "models": OTHER_SEEDS}
PART = 100  # seeds per test, so that an interrupted run keeps the counts of earlier parts
FAILED = tomllib.loads(REGRESSIONS.read_text("utf-8"))["failed"]
NO_FAULTS = vars(Faults()) | vars(ChaosKeys())


@pytest.mark.quality
@pytest.mark.timeout(120 + 20 * min(PART, SPARSE_SEEDS))
@pytest.mark.parametrize(
    ("mode", "first"),
    [(mode, first) for mode, count in SEEDS.items() for first in range(1, count + 1, PART)],
)
def test_no_seed_violates_an_invariant(mode: str, first: int) -> None:
    seeds = range(first, min(first + PART, SEEDS[mode] + 1))
    runs = list(run_seeds(seeds, [f"mode={mode}"], workers=1 if SPARSE_SEEDS == 4 else None))
    failed = {summary.seed: summary.failures for summary in runs if summary.failures}
    assert not failed
    assert {summary.mode for summary in runs} == {mode}
    if len(runs) == PART:
        assert sum(sum(summary.injected_faults.values()) for summary in runs) > len(runs)
        with_adoption = sum(run.ledger.adoptions > 0 for run in runs if run.ledger)
        assert mode == "models" or with_adoption > PART // 4


@pytest.mark.long
@pytest.mark.parametrize("failed", FAILED, ids=lambda failed: str(failed["seed"]))
def test_past_regressions_pass(failed: dict[str, Any]) -> None:
    assert run_seed(fixed_scenario(failed["seed"], failed["changes"])).failures == []


@pytest.mark.long
def test_trace_is_independent_of_hash_seed_and_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    scenarios = [drawn_scenario(2, [f"mode={mode}"]) for mode in SEEDS]
    monkeypatch.setenv("PYTHONHASHSEED", "4242")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        runs = list(pool.map(run_seed, scenarios))
    assert runs == [run_seed(scenario) for scenario in scenarios]
    assert not any(run.failures for run in runs)
    assert len({run.trace_hash for run in runs}) == len(runs)


@pytest.mark.quality
def test_command_reports_all_seeds_and_how_to_repeat_failures(
    capsys: pytest.CaptureFixture[str],
) -> None:
    quick = "--set seconds=3 --set heal_s=1 --set quiet_s=0 --set target_accuracy=1.0"
    assert main(f"--first 8 --seeds 2 --workers 1 {quick}".split()) == 1
    output = capsys.readouterr().out
    assert f"python -m tests.fuzzer --first=9 --seeds=1 {quick}" in output
    assert "2 of 2 seeds failed" in output


@pytest.mark.quality
def test_hung_run_counts_as_one_failed_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds_module, "SEED_S_MAX", 1.0)
    runs = run_seeds([4, 5], ["seconds=100000", "heal_s=1"], workers=1)
    assert [(run.seed, "TimeoutError" in run.failures[0]) for run in runs] == [(4, True), (5, True)]


def test_exception_in_a_core_fails_the_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    def planted(*_: object) -> None:
        raise KeyError("planted")

    monkeypatch.setattr(Core, "handle", planted)
    [failure] = run_seed(drawn_scenario(1)).failures
    assert "planted" in failure


# --- random faults --------------------------------------------------------------------------------


@pytest.mark.slow
def test_seeds_draw_distinct_scenarios_and_cover_every_fault() -> None:
    scenarios = [drawn_scenario(seed) for seed in range(1, 400)]
    apart: set[str] = set()
    for scenario in scenarios:
        apart |= {key for key in NO_FAULTS if getattr(scenario, key) != NO_FAULTS[key]}
    never = {
        "contacts",
        "faults",
        "disaster_s",
        "loss_fraction",
        "disjoint_classes",
        "poisoners",
    }
    never |= {
        "attack",
        "attackers",
        "outlier_kind",
        "outliers",
    }
    never |= {"names", "ban_entries", "invited"}
    fixed = {"crash_share", "heal_s"}
    assert set(NO_FAULTS) - apart <= never | fixed
    assert len({scenario.loss for scenario in scenarios}) > 100
    assert {scenario.mode for scenario in scenarios} == SEEDS.keys()
    assert {scenario.is_planned for scenario in scenarios} == {True, False}


def test_printed_changes_repeat_a_seed() -> None:
    seed = next(seed for seed in range(1, 100) if "ledger_logs_max" in drawn_scenario(seed).limits)
    printed = tomllib.loads(f"changes = {drawn_changes(seed, ['seconds=50'])}")
    assert fixed_scenario(seed, printed["changes"]) == drawn_scenario(seed, ["seconds=50"])


def test_control_run_has_no_faults() -> None:
    wild = drawn_scenario(6)
    control = wild.without_faults
    assert (control.nodes, control.seconds, control.local_steps) == (wild.nodes, wild.seconds, 1)
    assert {key: getattr(control, key) for key in NO_FAULTS} == NO_FAULTS
