"""Configures the test session: its environment, its plugins and the default selection."""

import gc
import os
import signal
import sys
from collections.abc import Generator, Iterator
from typing import Any

# Imported before `gc.freeze()`, because it looks for referrers and can't see frozen objects.
import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from p2pnode.network.proxy import PROXY_VARIABLES
from tests.support import isolation, realtime_guard, socket_leaks

pytest.register_assert_rewrite(
    "tests.p2pnode.loop.fragments", "tests.support.access", "tests.support.nat_town"
)

# Deadlines would only measure how busy the machine is.
hypothesis.settings.register_profile(
    "any machine",
    max_examples=25,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("any machine")
# Hypothesis also draws literals from the modules imported so far, which depend on the test order.
providers._get_local_constants = lambda: providers._local_constants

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


@pytest.fixture(scope="module")
def check_invariants() -> Iterator[None]:
    """Apply the invariant checks to the runs of `run`, `simulate` and the command."""
    from tests.fuzzer.checked import CheckedSimulation  # It imports torch.

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("p2pnode.simulations.simulation.Simulation", CheckedSimulation)
        yield


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--fail-on-skip",
        metavar="KEYWORD",
        help="fail tests with this marker or directory that would be skipped, as without a package",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item,
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    is_skipped = report.skipped and not hasattr(report, "wasxfail")
    if is_skipped and item.config.getoption("--fail-on-skip") in item.keywords:
        _path, _line, reason = report.longrepr
        report.outcome = "failed"
        report.longrepr = f"{reason} (--fail-on-skip)"
    return report


def pytest_configure(config: pytest.Config) -> None:
    for plugin in (isolation, realtime_guard, socket_leaks):
        config.pluginmanager.register(plugin)
    _restore_signal_handlers()

    runs_everything = config.args_source is config.ArgsSource.TESTPATHS
    if runs_everything and not config.option.markexpr:
        # Naming a file or a directory selects all of its tests.
        config.option.markexpr = f"not (slow or {' or '.join(realtime_guard.TIER_MARKERS)})"
    if hasattr(config.option, "loadscopereorder"):  # xdist would undo `--random-order`.
        config.option.loadscopereorder = False


def _restore_signal_handlers() -> None:
    """Undo `&` and `nohup`, whose ignored signals every subprocess of a test would inherit."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give long tests more time."""
    for item in items:
        is_long = any(map(item.get_closest_marker, ("long", "quality", "third_party")))
        if is_long and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S))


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


@pytest.fixture
def uncorrected_optimizers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat Adagrad and ASGD like L-BFGS, which needs a closure and is slow."""
    from torch.optim import ASGD, Adagrad

    name = "p2pnode.learning.hooks.optimizer_hook.UNCORRECTED_OPTIMIZERS"
    monkeypatch.setattr(name, (Adagrad, ASGD))
