"""A release measures only what is stale or missing, and keeps timings apart."""

import os
import shutil
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import BenchmarkError, catalog, release
from benchmarks.common import jobs
from benchmarks.common.jobs import Job, Measurement, expected_minutes, run_jobs
from benchmarks.common.records import Record
from benchmarks.store import Result, Store, clean_commit, git
from benchmarks.traces.state import TRACES, Check
from benchmarks.workloads import cache

pytestmark = [pytest.mark.realtime, pytest.mark.usefixtures("empty_cache")]

SPARSE = "scale/32"
MODELS = "attacks/models"
FIRST = Check(commit="first", traces=dict.fromkeys(TRACES, "old"))


def after_change_of(trace: str) -> Check:
    return Check(commit="second", traces={**FIRST.traces, trace: "new"})


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "release.jsonl"


def stored(file: Path, name: str = SPARSE) -> list[Result]:
    return [result for seed in (1, 2, 3) if (result := Store(file).get(name, seed))]


def measure(
    file: Path, run: Callable[[int], Record], name: str = SPARSE, check: Check = FIRST
) -> list[Job]:
    store = Store(file)
    planned = release.plan([Measurement(name=name, run=run, minutes=1)])
    return release.measure(release.outstanding(planned, store, check), store, check, workers=1)


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: os.kill(os.getpid(), signal.SIGKILL)])
def test_repeats_only_the_run_that_has_failed(file: Path, fail: Callable[[], Record]) -> None:
    [failed] = measure(file, lambda seed: fail() if seed == 2 else {"try": 1})
    assert failed.seed == 2
    assert measure(file, lambda seed: {"try": 2}) == []
    assert [each.figures["try"] for each in stored(file)] == [1, 2, 1]


def test_stores_each_run_before_the_next_begins(file: Path) -> None:
    measure(file, lambda seed: {"earlier": len(stored(file))})
    assert [each.figures["earlier"] for each in stored(file)] == [0, 1, 2]


def test_repeats_only_the_rows_that_depend_on_a_changed_trace(file: Path) -> None:
    for check in (FIRST, after_change_of("aggregation")):
        for name in (SPARSE, MODELS):
            measure(file, lambda seed: {}, name, check)
    assert [each.commit for each in stored(file, SPARSE)] == ["second"] * 3
    assert [each.commit for each in stored(file, MODELS)] == ["first"] * 3
    assert len(file.read_text().splitlines()) == 6


def test_a_result_without_traces_is_stale_and_stays_until_it_is_replaced(file: Path) -> None:
    Store(file).add(Result(name=SPARSE, seed=1, commit="untraced", seconds=1, figures={}))
    assert len(measure(file, lambda seed: {"loss": 1 / 0})) == 3
    assert [each.commit for each in stored(file)] == ["untraced"]
    measure(file, lambda seed: {})
    assert [each.commit for each in stored(file)] == ["first"] * 3


def test_another_checkout_takes_the_baselines_from_a_stale_result(
    file: Path, empty_cache: Path
) -> None:
    def run(seed: int) -> Record:
        return {"baseline": cache.cached(lambda: os.getpid(), depends_on=seed)}

    measure(file, run)
    before = [each.figures for each in stored(file)]
    shutil.rmtree(empty_cache)
    measure(file, run, check=after_change_of("aggregation"))
    assert [each.commit for each in stored(file)] == ["second"] * 3
    assert [each.figures for each in stored(file)] == before


@pytest.mark.parametrize("name", ["protocols/rule.py", "benchmarks/a/b.py"])
def test_refuses_uncommitted_code_but_not_documents(tmp_path: Path, name: str) -> None:
    git(tmp_path, "init", "--quiet")
    settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    git(tmp_path, *settings, "commit", "--allow-empty", "-m", "first")
    (tmp_path / "README.md").write_text("new")
    assert git(tmp_path, "rev-parse", "HEAD").startswith(clean_commit(tmp_path))
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text("GAIN = 2")
    with pytest.raises(BenchmarkError, match="committed"):
        clean_commit(tmp_path)


@pytest.mark.skipif(not hasattr(os, "sched_getaffinity"), reason="only Linux pins processes")
def test_a_timing_gets_a_fixed_number_of_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    def run(seed: int) -> Record:
        return {"cores": os.process_cpu_count()}

    monkeypatch.setattr(jobs, "TIMING_CORES", 1)
    [finished] = run_jobs([Job(Measurement(name="row", run=run, minutes=1, is_timed=True), seed=1)])
    assert finished.figures == {"cores": 1}


def test_many_cores_shorten_neither_the_longest_job_nor_the_timings() -> None:
    accuracy = Measurement(name="row", run=lambda seed: {}, minutes=10)
    planned = release.plan([accuracy, replace(accuracy, minutes=1, is_timed=True)])
    assert expected_minutes(planned, workers=2) == 15 + 3
    assert expected_minutes(planned, workers=16) == 10 + 3


def test_a_dead_job_is_noticed_and_leaves_no_process() -> None:
    def run(seed: int) -> Record:
        if os.fork() == 0:
            signal.pause()
        os.kill(os.getpid(), signal.SIGKILL)
        return {}

    reader, writer = os.pipe()
    [finished] = run_jobs([Job(Measurement(name="row", run=run, minutes=1), seed=1)])
    os.close(writer)
    assert finished.figures is None
    with open(reader, "rb") as pipe:
        assert pipe.read() == b""  # The orphan has inherited `writer`.


def test_a_timing_overlaps_no_other_run() -> None:
    def run(seed: int) -> Record:
        began = time.clock_gettime(time.CLOCK_MONOTONIC)
        time.sleep(0.1 * seed)
        return {"began": began, "ended": time.clock_gettime(time.CLOCK_MONOTONIC)}

    both = [Measurement(name="row", run=run, minutes=1, is_timed=each) for each in (True, False)]
    finished = run_jobs(release.plan(both), workers=2)
    runs = [(each.figures, each.job.measurement.is_timed) for each in finished if each.figures]
    runs.sort(key=lambda run: run[0]["began"])
    assert [is_timed for _, is_timed in runs] == [False] * 3 + [True] * 3
    for index in range(3, 6):
        began = runs[index][0]["began"]
        assert all(earlier["ended"] <= began for earlier, _ in runs[:index])


def test_a_release_is_planned_to_fit_in_eight_hours_on_two_cores() -> None:
    planned = release.plan(catalog.MEASUREMENTS)
    assert expected_minutes(planned, workers=2) <= catalog.RELEASE_MINUTES_MAX
