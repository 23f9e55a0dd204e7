"""What every test finds again, and in which order files come.

Long files come first: with one worker a file (`--dist loadfile`), a long one that begins last
leaves the other workers idle.
"""

from __future__ import annotations

import gc
import importlib.util
import os
import signal
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

# Before anything is frozen: when imported it looks for referrers, and finds none that are.
import hypothesis
import pytest

from p2pnode.network import fault_log
from tests.support import socket_leaks

HERE = Path(__file__).resolve().parent

# How long an example takes says how busy the machine is.
hypothesis.settings.register_profile(
    "any machine",
    max_examples=25,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("any machine")

# Containers often set this. Each of the hundreds of processes that are started here would then
# compile all of p2pnode again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Nothing is large here. Threads of torch that wait for each other keep the CPU busy: merging took
# twice the time of it.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# what takes longest, the longest first, as `--durations=0` told; one that is missing here only
# comes late
LONG = (
    "p2pnode/loop/test_scripts",
    "soak/test_soak",
    "benchmarks/performance/test_bench",
    "project/test_extensions",
    "p2pnode/node/test_daemon",
    "p2pnode/network/libp2p/test_relay",
    "p2pnode/network/libp2p/test_dht",
    "p2pnode/network/test_contract",
    "cli/test_demo",
    "p2pnode/node/test_node",
    "simulations/test_simulation",
    "cli/test_commands",
    "simulations/test_ledger_runs",
    "p2pnode/network/test_rates",
    "p2pnode/network/test_queues",
    "p2pnode/monitoring/doctor/test_peers",
    "simulations/test_seeds",
    "p2pnode/training/test_client",
    "p2pnode/network/libp2p/test_transport",
    "p2pnode/network/access/test_joining",
    "project/test_secrecy",
    "p2pnode/node/test_ledger_node",
    "p2pnode/network/access/test_nodes",
    "p2pnode/network/test_admission",
    "p2pnode/network/libp2p/test_floods",
    "p2pnode/network/libp2p/test_far_links",
    "p2pnode/network/libp2p/test_yamux_fast",
    "p2pnode/monitoring/doctor/test_machine",
    "protocols/spsa/test_sums",
    "simulations/test_faults",
    "protocols/ledger/test_mode",
    "p2pnode/node/test_data_cap",
    *(
        "protocols/modest/test_rounds",
        "protocols/modest/test_faults",
        "p2pnode/network/libp2p/test_host",
        "p2pnode/test_untrusted_bytes",
    ),
    "protocols/core/test_hostile_frames",
    "p2pnode/loop/test_swarm",
    "protocols/ledger/test_compaction",
    "project/test_house_rules",
    "p2pnode/node/test_ledger_daemons",
    "p2pnode/training/test_trainers",
    "p2pnode/training/test_zeroth_order",
    "protocols/merging/test_real_models",
    "p2pnode/training/test_zeroth_order_client",
    "p2pnode/monitoring/doctor/test_daemons",
    "protocols/membership/test_partitions",
)


def pytest_configure(config: pytest.Config) -> None:
    """Files are handed out in our order, not by how many tests they have.

    And Ctrl-C and a closed terminal are heard by what the tests start: a shell's `&` and `nohup`
    have them ignored, and whoever starts something hands that on.
    """
    config.pluginmanager.register(socket_leaks)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    if config.args_source is config.ArgsSource.TESTPATHS and not config.option.markexpr:
        config.option.markexpr = "not long"  # who names a file or a test means all of it
    if hasattr(config.option, "loadscopereorder"):  # xdist is there
        config.option.loadscopereorder = False
    if hasattr(config, "workerinput"):
        if config.args_source is config.ArgsSource.TESTPATHS:
            config.args = begin_elsewhere(config.workerinput)
    elif getattr(config.option, "numprocesses", None):
        compile_libraries()


def compile_libraries() -> None:
    """Compile what nearly all test files import, once, where `pip install --no-compile` has left
    that to us.

    pip takes a minute for all there is. Of that 10 s are needed, but workers that begin at once
    would each spend them.
    """
    specs = (importlib.util.find_spec(name) for name in ("torch", "libp2p"))
    missing = [
        spec.name for spec in specs if spec and spec.cached and not Path(spec.cached).exists()
    ]
    for importing in [
        subprocess.Popen([sys.executable, "-c", f"import {name}"]) for name in missing
    ]:
        importing.wait()


def begin_elsewhere(worker: dict[str, Any]) -> list[str]:
    """All test files, from a different one on for each worker.

    Each worker imports them all, and whoever is first compiles a file for all. In a fresh clone
    that takes 10 s of a core, which workers that go side by side would all spend.
    """
    files = sorted(map(str, HERE.rglob("test_*.py")))
    first = len(files) * int(worker["workerid"].removeprefix("gw")) // worker["workercount"]
    return files[first:] + files[:first]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Within a file nothing moves."""
    places = {HERE / f"{name}.py": place for place, name in enumerate(LONG)}
    items.sort(key=lambda item: (places.get(item.path, len(places)), str(item.path)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """What is imported is never garbage: looking for some takes a second, and later stops a test
    for a quarter of one.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_collection_finish() -> None:
    """Keep `torch.testing` from importing DTensor and sympy, which takes a second per worker."""
    if torch := sys.modules.get("torch"):
        torch.testing._comparison._HAS_DTENSOR = False


def pytest_runtest_setup() -> None:
    """Lines about faults that other tests used up are there again.

    No fixture: for 3,000 tests that takes 3 s.
    """
    fault_log._faults = fault_log.FaultLog()
