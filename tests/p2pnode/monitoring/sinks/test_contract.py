"""The contract of every metric sink.

Runs for each name in `SINKS`, and skips sinks whose packages are missing. CI runs
this file with all packages and `--fail-on-skip`.
"""

from __future__ import annotations

import importlib.util
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2pnode import ConfigError, Node
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.sinks.base import MetricSink
from p2pnode.monitoring.sinks.registry import SINKS, open_sink
from p2pnode.status.measurements import NodeInfo
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until

pytestmark = pytest.mark.realtime

# Targets for sinks whose default port may be in use.
FREE_PLACES = {"prometheus": "127.0.0.1:0"}
# There are no losses before the first evaluation.
EARLY = {"steps": 0, "peers": 0, "bytes_sent": 12}
LATER = {**EARLY, "steps": 20, "train_loss": 1.25, "test_accuracy": 0.5, "uptime_s": 3.5}

each_sink = pytest.mark.parametrize("name", SINKS)


@pytest.fixture(scope="module", autouse=True)
def offline(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the trackers off the network, and their files in a temporary directory."""
    directory = tmp_path_factory.mktemp("trackers")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(directory)
        patch.setenv("WANDB_MODE", "offline")
        patch.setenv("WANDB_ERROR_REPORTING", "false")
        patch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
        patch.setenv("HF_HUB_OFFLINE", "1")
        patch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        for name in ("MLFLOW_TRACKING_URI", "TRACKIO_SPACE_ID", "TRACKIO_SERVER_URL"):
            patch.delenv(name, raising=False)
        for name in ("TRACKIO_DIR", "WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
            patch.setenv(name, str(directory / name.lower()))
        yield
        if wandb := sys.modules.get("wandb"):
            wandb.teardown()  # Stops its background process.


@pytest.fixture
def opened(tmp_path: Path) -> Callable[[str], MetricSink]:
    def open_one(name: str) -> MetricSink:
        info = NodeInfo("alice", "12D3KooWAlice", "greenhouse", tmp_path)
        try:
            return open_sink(name, info, FREE_PLACES.get(name, ""))
        except ConfigError as error:
            if error.code is ErrorCode.MISSING_PACKAGE:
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


def steps_in_tensorboard(data_dir: Path) -> list[float]:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(data_dir / "tensorboard" / "alice")).Reload()
    return [event.value for event in events.Scalars("steps")]


def steps_in_mlflow(data_dir: Path) -> list[float]:
    from mlflow import MlflowClient

    client = MlflowClient()
    runs = client.search_runs([client.get_experiment_by_name("greenhouse").experiment_id])
    return [run.data.metrics.get("steps") for run in runs]


def steps_in_trackio(data_dir: Path) -> list[float]:
    from trackio.sqlite_storage import SQLiteStorage

    return [row.get("steps") for row in SQLiteStorage.get_logs("greenhouse", "alice")]


# wandb has no public API that reads an offline run.
READERS = {
    "tensorboard": steps_in_tensorboard,
    "mlflow": steps_in_mlflow,
    "trackio": steps_in_trackio,
}


@pytest.mark.parametrize("name", READERS)
def test_tracker_stores_the_measurements(
    opened: Callable[[str], MetricSink], name: str, tmp_path: Path
) -> None:
    sink = opened(name)
    sink.record({**LATER, "steps": 12345})
    sink.close()
    assert 12345 in READERS[name](tmp_path)


async def test_tensorboard_keeps_runs_apart(make: Callable[..., Node]) -> None:
    pytest.importorskip("tensorboard")
    for run in ("first", "second"):
        async with make("alice", metrics=["tensorboard"], run=run) as node:
            logs = node.config.data_dir / "tensorboard"
    assert len(list(logs.iterdir())) == 2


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
def test_a_sinks_module_exists(name: str) -> None:
    """It is not imported, because it may need an optional package."""
    module, _, made = SINKS[name].partition(":")
    assert importlib.util.find_spec(module), f"{module} doesn't exist"
    assert made
