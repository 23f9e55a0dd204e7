"""A score that moves in either direction fails the check."""

import math
import sys
from pathlib import Path

import pytest

from benchmarks import BenchmarkError
from benchmarks.scores import references
from benchmarks.scores.__main__ import main, measure
from benchmarks.scores.runs import RUNS

REFERENCE = {"accuracy": 80.0, "loss": 0.5, "sent_mb": 1.0, "seconds": 20.0, "models": 1}


@pytest.mark.parametrize("factor", [0.9, 1.1, math.nan])
@pytest.mark.parametrize("figure", REFERENCE)
def test_each_figure_may_neither_rise_nor_fall(figure: str, factor: float) -> None:
    figures = REFERENCE | {figure: factor * REFERENCE[figure]}
    assert references.changed(figures, REFERENCE) == [figure]


def test_rounding_passes_but_a_missing_reference_does_not() -> None:
    assert references.changed(REFERENCE | {"accuracy": 80.3, "loss": 0.501}, REFERENCE) == []
    assert references.changed(REFERENCE, {}) == list(REFERENCE)


@pytest.mark.long
def test_command_fails_until_the_reference_is_updated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*options: str) -> None:
        monkeypatch.setattr(sys, "argv", ["scores", "models", *options])
        main()

    known = references.read()
    known["models"]["accuracy"] -= 10
    monkeypatch.setattr(references, "FILE", tmp_path / "references.json")
    references.write(known)
    with pytest.raises(BenchmarkError):
        run()
    run("--update")
    run()
    assert references.read()["restart"] == known["restart"]


@pytest.mark.quality
@pytest.mark.parametrize("name", RUNS)
def test_run_matches_its_reference(name: str) -> None:
    """`.ci/run` calls the command instead. These are for the bugs of `python -m tools.planted`."""
    assert references.changed(measure([name])[name], references.read()[name]) == []
