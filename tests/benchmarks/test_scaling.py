"""Runs the scaling benchmark on the smallest workload, and checks how it computes speed-ups."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from benchmarks.learning.scaling.__main__ import main
from benchmarks.learning.scaling.report import speed_up, tables
from benchmarks.learning.scaling.results import Method, Result, Run, Score, read_results

UNTRAINED_LOSS = math.log(10)


def measure(path: Path, command: str, *options: str) -> None:
    main(["--results", str(path), command, "mlp", "--seed", "1", "--length", "0.2", *options])


@pytest.mark.parametrize("command", ["parallel", "diloco", "simulated"])
def test_method_learns_and_counts_bytes(command: str, tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    measure(path, command, "--members", "2")

    results = read_results(path)
    [(run, result)] = results.items()
    assert (run.method, run.members, run.steps) == (command, 2, 120)
    assert result.score.loss < UNTRAINED_LOSS / 2
    assert result.received_mb > 0
    assert f"{result.score.loss:.3f}" in tables(results)


@pytest.mark.long
def test_real_members_learn_and_report_their_models(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    measure(path, "processes", "--members", "2")

    [result] = read_results(path).values()
    assert result.details["worst_loss"] < UNTRAINED_LOSS / 2


def test_finished_run_is_repeated_only_if_forced(tmp_path: Path) -> None:
    path = tmp_path / "results.jsonl"
    measure(path, "alone")
    first = read_results(path)
    measure(path, "alone")
    assert len(path.read_text("utf-8").splitlines()) == 1

    measure(path, "alone", "--force")
    assert len(path.read_text("utf-8").splitlines()) == 2
    assert [result.score for result in read_results(path).values()] == [
        result.score for result in first.values()
    ]


@pytest.mark.parametrize(
    ("loss", "expected"), [(3.5, 0.0), (3.0, 1.0), (2.5, 2.0), (1.5, math.inf)]
)
def test_speed_up_interpolates_logarithmically_within_one_seed(
    loss: float, expected: float
) -> None:
    swarm = Run(workload="gpt", method=Method.SIMULATED, members=4, steps=100, seed=1)
    losses = {
        swarm: loss,
        Run(workload="gpt", method=Method.ALONE, steps=100, seed=1): 3.0,
        Run(workload="gpt", method=Method.ALONE, steps=400, seed=1): 2.0,
        Run(workload="gpt", method=Method.ALONE, steps=800, seed=2): 1.0,
        Run(workload="cnn", method=Method.ALONE, steps=800, seed=1): 1.0,
    }
    results = {run: Result(score=Score(value, 0.0)) for run, value in losses.items()}
    assert speed_up(swarm, results) == pytest.approx(expected)
