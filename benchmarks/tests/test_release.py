"""A release resumes, keeps timings apart, and has the results of only one product."""

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import BenchmarkError, catalog, release
from benchmarks.common.jobs import Job, Measurement, expected_minutes, run_jobs
from benchmarks.common.records import Record
from benchmarks.store import Store, git

pytestmark = pytest.mark.realtime


def commit(checkout: Path, name: str, text: str) -> None:
    (checkout / name).parent.mkdir(exist_ok=True)
    (checkout / name).write_text(text)
    git(checkout, "add", name)
    settings = ("user.name=a", "user.email=a@example.org", "commit.gpgsign=false")
    git(checkout, *(part for each in settings for part in ("-c", each)), "commit", "-m", name)


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    git(tmp_path, "init", "--quiet")
    commit(tmp_path, "protocols/rule.py", "GAIN = 1")
    return tmp_path


def stored(checkout: Path) -> Store:
    return Store(checkout / "release.jsonl")


def measure(checkout: Path, run: Callable[[int], Record], name: str = "row") -> list[Job]:
    store = stored(checkout)
    jobs = release.missing(release.plan([Measurement(name=name, run=run, minutes=1)]), store)
    return release.measure(jobs, store, checkout=checkout, workers=1)


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: os.kill(os.getpid(), signal.SIGKILL)])
def test_repeats_only_the_run_that_has_failed(checkout: Path, fail: Callable[[], Record]) -> None:
    [failed] = measure(checkout, lambda seed: fail() if seed == 2 else {"try": 1})
    assert failed.seed == 2
    assert measure(checkout, lambda seed: {"try": 2}) == []
    assert stored(checkout).runs("row") == {1: {"try": 1}, 2: {"try": 2}, 3: {"try": 1}}


def test_stores_each_run_before_the_next_begins(checkout: Path) -> None:
    measure(checkout, lambda seed: {"earlier": len(stored(checkout).results)})
    assert [run["earlier"] for run in stored(checkout).runs("row").values()] == [0, 1, 2]


def test_continues_after_a_change_of_documents_but_not_of_the_product(checkout: Path) -> None:
    measure(checkout, lambda seed: {}, "first")
    commit(checkout, "README.md", "new")
    measure(checkout, lambda seed: {}, "second")
    commit(checkout, "protocols/rule.py", "GAIN = 2")
    with pytest.raises(BenchmarkError, match="product differs"):
        measure(checkout, lambda seed: {}, "third")
    assert {result.name for result in stored(checkout).results} == {"first", "second"}


@pytest.mark.parametrize("name", ["protocols/rule.py", "protocols/new.py", "benchmarks/a/b.py"])
def test_refuses_uncommitted_code(checkout: Path, name: str) -> None:
    (checkout / name).parent.mkdir(parents=True, exist_ok=True)
    (checkout / name).write_text("GAIN = 2")
    with pytest.raises(BenchmarkError, match="committed"):
        measure(checkout, lambda seed: {})


def test_drops_a_run_during_which_the_product_has_changed(checkout: Path) -> None:
    with pytest.raises(BenchmarkError, match="has changed"):
        measure(checkout, lambda seed: commit(checkout, "protocols/rule.py", "GAIN = 2") or {})
    assert stored(checkout).results == []


def test_refuses_a_file_that_mixes_products(checkout: Path) -> None:
    measure(checkout, lambda seed: {})
    path = checkout / "release.jsonl"
    path.write_text(path.read_text().replace(stored(checkout).results[0].product, "other", 1))
    with pytest.raises(BenchmarkError, match="product differs"):
        stored(checkout)


def test_a_dead_job_is_noticed_and_leaves_no_process() -> None:
    def run(seed: int) -> None:
        if os.fork() == 0:
            signal.pause()
        os.kill(os.getpid(), signal.SIGKILL)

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
    results = sorted(run_jobs(release.plan(both)), key=lambda each: each.figures["began"])
    assert [each.job.measurement.is_timed for each in results] == [False] * 3 + [True] * 3
    for index in range(3, 6):
        began = results[index].figures["began"]
        assert all(earlier.figures["ended"] <= began for earlier in results[:index])


def test_a_release_is_planned_to_fit_in_five_hours() -> None:
    assert expected_minutes(release.plan(catalog.MEASUREMENTS)) <= catalog.RELEASE_MINUTES_MAX
