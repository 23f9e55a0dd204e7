"""Runs the simulator's benchmark at a tiny size, without the optional rivals."""

import json
import subprocess
import sys

import pytest

from benchmarks import ROOT
from benchmarks.common.records import Record, cpu_seconds
from benchmarks.simulator.process import total_cpu_seconds
from benchmarks.simulator.workload import LOCAL_STEPS

pytestmark = pytest.mark.long
NODES = 5


def benchmark(*arguments: str) -> list[Record]:
    options = [f"--nodes={NODES}", "--seeds=1"]
    command = [sys.executable, "-m", "benchmarks", "simulator", *arguments, *options]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return [json.loads(line) for line in lines if line.startswith("{")]


@pytest.mark.quality
def test_prints_a_run_of_quickstart() -> None:
    runs = benchmark("scale", "--seconds", "16")
    assert len(runs) == 1
    for run in runs:
        assert run["failed_checks"] == 0
        assert run["accuracy"] > 0.5
        assert run["cpu_s"] > 0
        assert 50 < run["peak_rss_mib"] < 4000


@pytest.mark.quality
def test_our_modes_take_about_as_many_steps_as_the_rivals() -> None:
    runs = benchmark("rivals", "--rounds", "10", "--systems", "sparse", "models")
    assert [run["system"] for run in runs] == ["sparse", "models"]
    for run in runs:
        assert run["steps"] == pytest.approx(10 * NODES * LOCAL_STEPS, rel=0.15)
        assert 0 < run["startup_steps"] < run["steps"]


def test_cpu_time_includes_running_children() -> None:
    code = "import time\nwhile time.process_time() < 0.3: pass\nprint(flush=True)\ninput()"
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None
        child.stdout.readline()
        assert total_cpu_seconds() - cpu_seconds() > 0.2
        child.communicate(b"\n")
