"""A trace follows the behavior of its part of the product, and not the text or the CPU."""

import shutil
from fnmatch import filter as matching
from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import ROOT, BenchmarkError, catalog
from benchmarks.store import git
from benchmarks.traces.rows import DEPENDENCIES, dependencies
from benchmarks.traces.runs import RUNS, SOURCES
from benchmarks.traces.state import TRACES, Check, compute

PUBLISHED = [each.name for each in catalog.MEASUREMENTS if each.seeds]


def test_every_row_has_known_traces_and_every_trace_has_rows() -> None:
    assert {name for row in PUBLISHED for name in dependencies(row)} == set(TRACES)
    assert all(matching(PUBLISHED, pattern) for pattern in DEPENDENCIES)
    with pytest.raises(BenchmarkError):
        dependencies("unknown/row")


@pytest.mark.slow
def test_all_traced_files_exist() -> None:
    assert all(trace() for trace in SOURCES.values())


def test_a_check_is_empty_at_first_and_refuses_a_damaged_file(tmp_path: Path) -> None:
    path = tmp_path / "traces.json"
    assert Check.read(path) == Check()
    check = Check(commit="first", traces={"modest": "old"})
    check.write(path)
    assert Check.read(path) == check
    path.write_text("[]")
    with pytest.raises(BenchmarkError):
        Check.read(path)


@pytest.mark.long
def test_a_change_of_one_mode_changes_only_its_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    names = ["daemons", "modest", "simulated-baselines"]
    before = compute(names, workers=1)
    monkeypatch.setattr("p2pnode.protocols.sparse.outer_step.DRIFT_DECAY", 0.5)
    after = compute(names, workers=1)
    assert [name for name in names if after[name] != before[name]] == ["daemons"]


@pytest.mark.long
def test_another_cpu_or_a_comment_keeps_a_trace_but_other_behavior_does_not(tmp_path: Path) -> None:
    copy = tmp_path / "checkout"
    ignored = shutil.ignore_patterns("_bundled", "__pycache__", "results")
    for name in ("benchmarks", "cli", "p2pnode", "protocols", "simulations", "tests", ".ci"):
        shutil.copytree(ROOT / name, copy / name, symlinks=True, ignore=ignored)
    mode = copy / "protocols" / "modest" / "mode.py"
    mode.write_text(f"# A comment.\n{mode.read_text('utf-8')}", "utf-8")
    git(copy, "init", "--quiet")
    git(copy, "add", ".")
    settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    git(copy, *settings, "commit", "--quiet", "-m", "first")
    stored = dict.fromkeys(["modest", "churn"], "of another CPU")
    first = Check(commit=git(copy, "rev-parse", "HEAD"), traces=stored)

    traces = compute(["modest"], workers=1) | {"churn": "of other behavior"}
    second = first.renewed("second", traces, workers=1, checkout=copy)
    assert second.traces == {"modest": "of another CPU", "churn": "of other behavior"}


def test_a_differing_trace_counts_as_changed_if_the_earlier_commit_is_lost(tmp_path: Path) -> None:
    git(tmp_path, "init", "--quiet")
    first = Check(commit="0" * 8, traces=dict.fromkeys(RUNS, "old"))
    traces = {"modest": "new", "churn": "old"}
    assert first.renewed("second", traces, checkout=tmp_path).traces == traces
