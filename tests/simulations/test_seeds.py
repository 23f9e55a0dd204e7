"""Seeds that draw their own faults, past regressions, and `simulate --seeds`."""

from __future__ import annotations

import json
import os
import tomllib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.simulations import seeds as seeds_module
from p2pnode.simulations.scenarios.groups import Faults
from p2pnode.simulations.scenarios.loading import REGRESSIONS, load
from p2pnode.simulations.scenarios.random_faults import draw_faults
from p2pnode.simulations.seeds import run_all, run_seeds, seed_document
from p2pnode.simulations.simulation import run_with_control
from tests.support.commands import command
from tests.support.errors import raises

# Seeds in `sparse` mode: 100 for a submission, 500 for a release. Each other mode gets a fifth.
SPARSE_SEEDS = max(4, int(os.environ.get("P2PNODE_SWARM_SEEDS", "4")))
OTHER_SEEDS = max(2, SPARSE_SEEDS // 5)
SEEDS = {"sparse": SPARSE_SEEDS, "scalars": OTHER_SEEDS, "models": OTHER_SEEDS}
PART = 100  # seeds per test, so that an interrupted run keeps the counts of earlier parts
FAILED = tomllib.loads(REGRESSIONS.read_text("utf-8"))["failed"]


@cache
def runs_from(mode: str, first: int) -> list[dict[str, Any]]:
    """Run one part's seeds: a few in a single process, or as many as time allows."""
    seeds = range(first, min(first + PART, SEEDS[mode] + 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "4242")
        return run_seeds("swarm", [f"mode={mode}"], seeds, workers=1 if SPARSE_SEEDS == 4 else 0)


def ledger_events(runs: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Return in how many runs each mechanism of the ledger was used."""
    ledgers = [summary["ledger"] for summary in runs if summary.get("ledger")]
    return {
        f"with_{event}": sum(ledger[f"{event}s"] > 0 for ledger in ledgers)
        for event in ("compaction", "conflict", "adoption", "probation")
        if ledgers
    }


def run_here(scenario: str, changes: Sequence[str], seed: int) -> dict[str, Any]:
    """Return the result that a worker would send."""
    return seed_document(run_with_control(load(scenario, changes, seed)))


@pytest.mark.long
@pytest.mark.timeout(120 + 20 * min(PART, SPARSE_SEEDS))
@pytest.mark.parametrize(
    ("mode", "first"),
    [(mode, first) for mode, count in SEEDS.items() for first in range(1, count + 1, PART)],
)
def test_no_seed_violates_an_invariant(mode: str, first: int) -> None:
    runs = runs_from(mode, first)
    failed = {summary["seed"]: summary["violations"] for summary in runs if summary["violations"]}
    events = ledger_events(runs)
    assert not failed
    assert {summary["mode"] for summary in runs} == {mode}
    if len(runs) == PART:
        assert sum(sum(summary["injected_faults"].values()) for summary in runs) > len(runs)
        assert mode == "models" or events["with_adoption"] > PART // 4


@pytest.mark.long
@pytest.mark.parametrize("changes", sorted({tuple(summary["changes"]) for summary in FAILED}))
def test_past_regressions_pass(changes: tuple[str, ...]) -> None:
    for scenario in sorted({summary["scenario"] for summary in FAILED}):
        again = [
            summary["seed"]
            for summary in FAILED
            if tuple(summary["changes"]) == changes and summary["scenario"] == scenario
        ]
        assert {seed: run_here(scenario, changes, seed)["violations"] for seed in again} == {
            seed: [] for seed in again
        }


@pytest.mark.long
@pytest.mark.parametrize("mode", SEEDS)
def test_trace_is_independent_of_hash_seed_and_worker(mode: str) -> None:
    """This process has a different hash seed than the worker."""
    first, second, *_ = runs_from(mode, 1)
    again = run_here("swarm", [f"mode={mode}"], second["seed"])
    assert {**second, "wall_seconds": 0} == json.loads(json.dumps({**again, "wall_seconds": 0}))
    assert first["trace_hash"] != second["trace_hash"]


@pytest.mark.long
def test_command_reports_all_seeds_and_how_to_repeat_failures(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0})  # one worker, which imports torch
    quick = (
        "--set",
        "seconds=3",
        "--set",
        "heal_s=1",
        "--set",
        "quiet_s=0",
        "--set",
        "target_accuracy=1.0",
    )
    done = command("simulate", "swarm", "--seeds", "2", "--seed", "8", *quick, "--json")
    assert done.returncode == 1
    document = json.loads(done.stdout)
    assert (document["first"], document["seeds"], document["failed"]) == (8, 2, 2)
    assert document["violations"] == sum(len(summary["violations"]) for summary in document["runs"])
    assert [summary["seed"] for summary in document["runs"]] == [8, 9]
    assert all(0 < summary["end"]["accuracy_mean"] < 1 for summary in document["runs"])
    again = (
        "p2pnode simulate swarm --seed 9 --set seconds=3 --set heal_s=1 --set quiet_s=0 --set "
        "target_accuracy=1.0"
    )
    assert document["runs"][1]["repeat"] == again
    assert again in done.stderr


@pytest.mark.realtime
def test_hung_run_counts_as_one_failed_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeds_module, "SEED_S_MAX", 0.1)
    told: list[int] = []
    runs = run_seeds(
        "swarm", ["seconds=100000", "heal_s=1"], [4, 5], workers=1, progress=told.append
    )
    assert {summary["seed"]: summary["violations"] for summary in runs} == {
        key: ["end: the run crashed or timed out"] for key in (4, 5)
    }
    assert told[-1] == 2


# --- random faults --------------------------------------------------------------------------------


def test_seeds_draw_distinct_scenarios_and_cover_every_fault() -> None:
    scenarios = [load("swarm", seed=seed) for seed in range(1, 400)]
    usual = Faults()
    apart: set[str] = set()
    for scenario in scenarios:
        apart |= {
            key
            for key in Faults.__dataclass_fields__
            if getattr(scenario, key) != getattr(usual, key)
        }
    never = {
        "contacts",
        "faults",
        "disaster_s",
        "loss_fraction",
        "disjoint_classes",
        "poisoners",
        "names_invited",
    }
    never |= {
        "attack",
        "attackers",
        "outlier_kind",
        "outliers",
        "compare_members",
    }
    never |= {"names", "ban_entries", "invited"}
    fixed = {"crash_share", "heal_s"}
    assert set(Faults.__dataclass_fields__) - apart <= never | fixed
    assert len({scenario.loss for scenario in scenarios}) > 100


def test_most_seeds_draw_sparse() -> None:
    modes = Counter(draw_faults(seed, 60.0, 30.0)["mode"] for seed in range(2000))
    shares = {mode: count / modes.total() for mode, count in modes.items()}
    assert shares == pytest.approx({"sparse": 0.6, "scalars": 0.2, "models": 0.2}, abs=0.03)


@pytest.mark.parametrize("mode", ["sparse", "scalars", "models"])
def test_seeds_draw_only_faults_that_a_given_mode_has(mode: str) -> None:
    scenarios = [load("swarm", [f"mode={mode}"], seed) for seed in range(1, 60)]
    assert any(scenario.garblers for scenario in scenarios) == (mode != "models")


def test_failed_seed_lists_the_changes_that_repeat_it() -> None:
    quick = ["seconds=6", "heal_s=2", "quiet_s=0", "target_accuracy=1.0"]
    seed = next(
        seed for seed in range(1, 100) if "ledger_logs_max" in load("swarm", seed=seed).limits
    )
    drawn = run_here("swarm", quick, seed)["drawn"]
    assert load("swarm", [*quick, *drawn], seed) == replace(load("swarm", quick, seed), draw="")


def test_overrides_win_over_drawn_values() -> None:
    seed = next(seed for seed in range(1, 100) if load("swarm", seed=seed).loss > 0.1)
    assert load("swarm", ["loss=0", "nodes=3", "limits.shuffle_s=7"], seed).loss == 0
    assert load("swarm", ["loss=0", "nodes=3"], seed).nodes == 3
    assert load("swarm", ["limits.shuffle_s=7"], seed).core_limits().shuffle_s == 7
    drawn_limits = load("swarm", ["mode=sparse"], seed).limits
    assert "ledger_bytes_max" in drawn_limits
    assert load("swarm", ["mode=sparse", "limits.shuffle_s=7"], seed).limits == {
        **drawn_limits,
        "shuffle_s": 7,
    }
    assert load("swarm", [f"seed={seed}"]) == load("swarm", seed=seed)
    undrawn = load("swarm", ['draw=""'], seed)
    assert (undrawn.loss, undrawn.mode) == (0, "sparse")
    assert (
        draw_faults(seed, 60.0, 30.0)
        == draw_faults(seed, 60.0, 30.0)
        != draw_faults(seed + 1, 60.0, 30.0)
    )


def test_islands_of_model_gossip_get_longer_to_heal_by_default() -> None:
    usual = load("swarm", ['draw=""'])
    seed = next(seed for seed in range(1, 100) if load("swarm", seed=seed).islands > 1)
    longer = load("swarm", ["mode=models"], seed)
    assert (longer.heal_s, longer.seconds) == (2 * usual.heal_s, usual.seconds + usual.heal_s)
    told = load("swarm", ["mode=models", "seconds=50"], seed)
    assert (told.heal_s, told.seconds) == (usual.heal_s, 50)


def test_control_run_has_no_faults() -> None:
    wild = load("swarm", seed=6)
    control: Any = wild.control
    assert (control.nodes, control.seconds, control.heal_s, control.local_steps) == (
        wild.nodes,
        wild.seconds,
        wild.heal_s,
        1,
    )
    off = {
        key: getattr(control, key)
        for key in Faults.__dataclass_fields__
        if key not in ("heal_s", "grace_s")
    }
    assert off == {key: getattr(Faults(), key) for key in off}
    assert control.draw == ""


def test_drawn_faults_require_a_healed_phase() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "heal_s"):
        load("swarm", ["heal_s=0"])


@pytest.mark.long
def test_task_may_print_in_a_worker(tmp_path: Path) -> None:
    """The output does not corrupt the worker's replies."""
    task = (
        "from p2pnode.tasks.digits import digits\n"
        "print('loading')\n"
        "def make_task(shard): return digits(shard)\n"
    )
    (tmp_path / "task.py").write_text(task)
    [found] = run_all(
        [load("quickstart", [f"task={tmp_path}/task.py:make_task", "nodes=2", "seconds=1"], 1)],
        workers=1,
    )
    assert found is not None, "the run died"
