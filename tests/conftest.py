"""Configures the test session: its environment, the default selection and the order of files."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

# Imported before `gc.freeze()`, because it looks for referrers and can't see frozen objects.
import hypothesis
import pytest

from p2pnode.network import fault_log
from p2pnode.network.proxy import PROXY_VARIABLES
from tests.support import socket_leaks

HERE = Path(__file__).resolve().parent

# Deadlines would only measure how busy the machine is.
hypothesis.settings.register_profile(
    "any machine",
    max_examples=25,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("any machine")

# Containers often set this. Each of the hundreds of subprocesses would then recompile p2pnode.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Nodes under test must not use this machine's proxy. Only package downloads keep it.
for variable in PROXY_VARIABLES:
    if proxy_url := os.environ.pop(variable, ""):
        os.environ.setdefault("PIP_PROXY", proxy_url)
        os.environ.setdefault("npm_config_https_proxy", proxy_url)

# The models are tiny, and torch's threads spin while they wait for each other.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# This only ends a test that hangs. Some long tests exceeded 300 s on a third of a core.
LONG_TIMEOUT_S = 900

# These files run first, the slowest one first. Each file stays on one worker (`--dist loadfile`),
# so a slow file that starts last leaves the other workers idle.
SLOW_FILES = (
    "p2pnode/loop/test_scripts",
    "soak/test_soak",
    "benchmarks/test_performance",
    "project/test_extensions",
    "p2pnode/training/test_outliers",
    "protocols/ledger/test_pacer",
    "p2pnode/training/test_dp_sgd",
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
    "p2pnode/training/test_supervisor",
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
    "protocols/modest/test_rounds",
    "protocols/modest/test_faults",
    "p2pnode/network/libp2p/test_host",
    "p2pnode/test_untrusted_bytes",
    "protocols/core/test_hostile_frames",
    "p2pnode/loop/test_swarm",
    "protocols/ledger/test_compaction",
    "protocols/ledger/test_adoption",
    "protocols/ledger/test_anti_entropy",
    "project/test_house_rules",
    "p2pnode/node/test_ledger_daemons",
    "p2pnode/training/test_trainers",
    "p2pnode/training/test_zeroth_order",
    "protocols/merging/test_real_models",
    "p2pnode/training/test_supervisor_ledger",
    "p2pnode/monitoring/doctor/test_daemons",
    "protocols/membership/test_partitions",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fail-on-skip",
        action="store_true",
        help="fail tests that would be skipped, for example because a package is missing",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    if is_skipped and item.config.getoption("--fail-on-skip"):
        _path, _line, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason} (--fail-on-skip)"
    return report


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(socket_leaks)
    _restore_signal_handlers()

    runs_everything = config.args_source is config.ArgsSource.TESTPATHS
    if runs_everything and not config.option.markexpr:
        config.option.markexpr = "not long"  # Naming a file selects its long tests too.
    if hasattr(config.option, "loadscopereorder"):  # xdist would order files by their size.
        config.option.loadscopereorder = False
    if runs_everything and hasattr(config, "workerinput"):
        config.args = _rotated_test_files(config.workerinput)


def _restore_signal_handlers() -> None:
    """Undo `&` and `nohup`, whose ignored signals every subprocess of a test would inherit."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def _rotated_test_files(worker: dict[str, Any]) -> list[str]:
    """Return all test files, starting at a different one for each xdist worker.

    Every worker imports every file. In a fresh clone, workers that use the same order would each
    spend 10 s compiling the same files.
    """
    files = sorted(map(str, HERE.rglob("test_*.py")))
    index = int(worker["workerid"].removeprefix("gw"))
    first = len(files) * index // worker["workercount"]
    return files[first:] + files[:first]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give long tests more time, and move `SLOW_FILES` to the front, each in its own order."""
    for item in items:
        if item.get_closest_marker("long") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))
    ranks = {HERE / f"{name}.py": rank for rank, name in enumerate(SLOW_FILES)}
    items.sort(key=lambda item: (ranks.get(item.path, len(ranks)), str(item.path)))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, Any, Any]:
    """Exempt imported modules from garbage collection, which would pause tests for 0.25 s."""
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
    """Reset the fault log's rate limits. An autouse fixture would add 3 s to the run."""
    fault_log._faults = fault_log.FaultLog()
