"""The plugins that keep the default suite deterministic, in a pytest process of their own."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from tests.support.processes import environment

SAMPLE = """
import asyncio, os, random, secrets, socket, subprocess, threading, time
import numpy, pytest, trio

@pytest.fixture(scope="module")
def shared(): time.sleep(0.001)

def test_bad_fixture(shared): pass
def test_bad_cached_fixture(shared): pass
def test_bad_thread(): threading.Thread().start()
def test_bad_pool(): asyncio.run(asyncio.to_thread(int))
def test_bad_process(): subprocess.Popen(["true"]).wait()
def test_bad_socket(): socket.create_server(("127.0.0.1", 0)).close()
def test_bad_timer(): asyncio.run(asyncio.sleep(0.001))
def test_bad_trio(): trio.run(trio.sleep, 0.001)
def test_bad_stopwatch(): time.perf_counter()

@pytest.mark.realtime
def test_good_marked(shared): time.sleep(0.001)
def test_good_command(): subprocess.run(["sleep", "0.01"], timeout=100)
def test_good_coroutine(): asyncio.run(asyncio.sleep(0))
def test_good_import(): import sleeper
def test_good_random():
    print("drew", random.random(), os.urandom(8), secrets.token_hex(), numpy.random.rand())

__name__ = "tests.sample"
"""


def run_sample(directory: Path, *flags: str) -> str:
    (directory / "test_sample.py").write_text(SAMPLE)
    (directory / "sleeper.py").write_text("import asyncio; asyncio.run(asyncio.sleep(0.001))")
    plugins = ("-p", "tests.support.realtime_guard", "-p", "tests.support.isolation")
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-rA", *plugins, *flags],
        cwd=directory,
        env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS="", PY_COLORS="0"),
        capture_output=True,
        text=True,
    ).stdout


def test_unmarked_tests_fail_or_are_repeatable(tmp_path: Path) -> None:
    output = run_sample(tmp_path)
    assert re.findall(r"(?m)^FAILED \S+::(\w+)", output) == re.findall(r"test_bad_\w+", SAMPLE)
    assert re.findall(r"(?m)^PASSED \S+::(\w+)", output) == re.findall(r"test_good_\w+", SAMPLE)

    [numbers] = re.findall(r"(?m)^drew .*", output)
    assert numbers in run_sample(tmp_path, "-k", "good_random")
