"""The contract of every metric sink.

Runs for each name in `SINKS`, and skips sinks whose dependencies are missing.
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from pathlib import Path

import pytest

from p2pnode import ConfigError, Node
from p2pnode.monitoring.sinks.base import MetricSink, NodeInfo
from p2pnode.monitoring.sinks.registry import SINKS, open_sink
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until

# Targets for tests, where the usual one may be taken; the others take theirs.
FREE_PLACES = {"prometheus": "127.0.0.1:0"}
# There are no losses before the first evaluation.
EARLY = {"steps": 0, "peers": 0, "bytes_sent": 12}
LATER = {**EARLY, "steps": 20, "train_loss": 1.25, "test_accuracy": 0.5, "uptime_s": 3.5}

each_sink = pytest.mark.parametrize("name", SINKS)


@pytest.fixture
def opened(tmp_path: Path) -> Callable[[str], MetricSink]:
    def open_one(name: str) -> MetricSink:
        info = NodeInfo("alice", "12D3KooWAlice", "greenhouse", tmp_path)
        try:
            return open_sink(name, info, FREE_PLACES.get(name, ""))
        except ConfigError as error:
            if "needs the package" in str(error):
                pytest.skip(str(error))
            raise

    return open_one


@each_sink
def test_sink_accepts_partial_measurements_and_reopens(
    opened: Callable[[str], MetricSink], name: str
) -> None:
    for _ in range(2):
        sink = opened(name)
        sink.record(EARLY)
        sink.record(LATER)
        sink.record(EARLY)  # a restarted training process has no evaluation yet
        sink.close()


@each_sink
async def test_node_records_to_the_sink(
    make: Callable[..., Node], opened: Callable[[str], MetricSink], name: str
) -> None:
    opened(name).close()
    setting = f"{name}:{FREE_PLACES[name]}" if name in FREE_PLACES else name
    async with make("alice", metrics=[setting]) as node:
        await until(lambda: node.status().metrics[0].recorded > 1)
        assert node.status().metrics[0].error is None


@each_sink
def test_sink_is_imported_lazily(name: str) -> None:
    """Its file may need a package that p2pnode doesn't."""
    module, _, made = SINKS[name].partition(":")
    assert importlib.util.find_spec(module), f"{module} doesn't exist"
    assert made
