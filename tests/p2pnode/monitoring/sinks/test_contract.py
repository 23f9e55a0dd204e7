"""The contract of every metric sink.

Runs for each name in `SINKS`, and skips sinks whose packages are missing. CI runs
this file with all packages and `--fail-on-skip`.
"""

import importlib.util
import math
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from torch import nn

from p2pnode import ConfigError, Node
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.sinks.base import MetricSink
from p2pnode.monitoring.sinks.registry import SINKS, open_sink
from p2pnode.status.measurements import NodeInfo
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.processes import P2PNODE_PLAIN, environment, running
from tests.support.scripts import ALONE
from tests.support.secrecy import FLAGS, nothing_of, started, status
from tests.support.secrecy import alice as alice
from tests.support.site_fixtures import ann, lab, real_world  # noqa: F401
from tests.support.sites import Site, real_nodes
from tests.support.waiting import COME_S, until, wait_for

pytestmark = pytest.mark.realtime

# Targets for sinks whose default port may be in use.
FREE_PLACES = {"prometheus": "127.0.0.1:0"}
# There are no losses before the first evaluation.
EARLY = {"steps": 0, "peers": 0, "bytes_sent": 12}
LATER = {**EARLY, "steps": 20, "train_loss": 1.25, "test_accuracy": 0.5, "uptime_s": 3.5}
WITH_TRACKERS = {"PYTHONPATH": os.pathsep.join(sys.path)}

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
        patch.setenv("TRACKIO_CAPTURE_CONSOLE", "1")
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
def opened(tmp_path: Path) -> Callable[..., MetricSink]:
    def open_one(name: str, swarm: str = "greenhouse", run: str = "") -> MetricSink:
        info = NodeInfo("alice", "12D3KooWAlice", swarm, tmp_path, run)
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


@each_sink
@pytest.mark.parametrize(
    "swarm", ["St Mary's study", " a:b;c,d#e?f/g%h", "病院", "registry-1", "é" * 32]
)
def test_sink_accepts_any_swarm_name(
    opened: Callable[..., MetricSink], name: str, swarm: str
) -> None:
    sink = opened(name, swarm, "0001-main")
    sink.record(LATER)
    sink.close()


@pytest.mark.parametrize("name", ["wandb", "trackio"])
async def test_node_leaves_the_applications_own_run_alone(
    make: Callable[..., Node], name: str
) -> None:
    tracker = pytest.importorskip(name)
    own = tracker.init(project="application")
    async with make("alice", metrics=[name]) as node:
        await until(lambda: node.status().metrics[0].recorded > 0)
    tracker.log({"loss": 1.0})
    if name == "wandb":
        assert tracker.run is own
        assert own.step == 1
    else:
        assert own.config is tracker.config
    tracker.finish()


def test_mlflow_logs_to_a_swarm_whose_experiment_was_deleted(
    opened: Callable[..., MetricSink],
) -> None:
    opened("mlflow", "deleted").close()
    client = pytest.importorskip("mlflow").MlflowClient()
    client.delete_experiment(client.get_experiment_by_name("deleted").experiment_id)
    for _ in range(2):
        sink = opened("mlflow", "deleted")
        sink.record(LATER)
        sink.close()
    active = [each for each in client.search_experiments() if each.name.startswith("deleted")]
    assert len(client.search_runs([each.experiment_id for each in active])) == 2


def stored_by_trackers(*directories: Path) -> str:
    content = b""
    for path in (path for directory in directories for path in directory.rglob("*")):
        with suppress(OSError):  # A directory, or a file that the tracker has just removed.
            content += path.read_bytes()
    return content.decode("latin-1")


@each_sink
def test_sink_never_receives_an_invitation(
    opened: Callable[..., MetricSink], alice: dict[str, Any], name: str, tmp_path: Path
) -> None:
    """The daemon has one invitation on its command line, and prints another."""
    opened(name).close()
    node = tmp_path / "bob"
    setting = f"{name}:{FREE_PLACES[name]}" if name in FREE_PLACES else name
    flags = (
        "--mode",
        "models",
        "--data-dir",
        str(node),
        *FLAGS,
        "--join",
        alice["join"],
        "--track",
        setting,
    )
    with running(
        "run", *flags, cwd=Path.cwd(), env=WITH_TRACKERS, command=P2PNODE_PLAIN
    ) as process:
        printed = started(process)["join"]
        wait_for(lambda: status(node)["metrics"][0]["recorded"], "the first measurements")
        process.terminate()
        process.communicate(timeout=COME_S)
    stored = stored_by_trackers(Path.cwd(), node / name)
    for invitation in (alice["join"], printed):
        nothing_of(invitation, node, stored, name)


SCRIPT = """
import argparse, importlib, pathlib, sys
import torch
import p2pnode

parser = argparse.ArgumentParser()
parser.add_argument("tracker")
parser.add_argument("--join")
args = parser.parse_args()
tracker = importlib.import_module(args.tracker)
tracker.init(project="own", config=vars(args))
for directory, invitation in (("guest", args.join), ("creator", None)):
    options = {"invitation": invitation, "data_dir": directory, "steps": float("inf")}
    with p2pnode.join(torch.nn.Linear(2, 2), **options) as swarm:
        print(f"a member of {swarm.status().swarm}", file=sys.stderr)
tracker.log({"loss": 1.0})
tracker.finish()
"""


@real_nodes
@pytest.mark.parametrize("name", ["wandb", "trackio"])
def test_scripts_own_tracker_never_receives_an_invitation(
    ann: Site,  # noqa: F811
    name: str,
    tmp_path: Path,
) -> None:
    """The tracker starts before `join`, and records the arguments and the console."""
    pytest.importorskip(name)
    (tmp_path / "script.py").write_text(SCRIPT)
    with ann.join(math.inf, nn.Linear(2, 2), swarm="greenhouse") as swarm:
        invitation = swarm.invite()
        result = subprocess.run(
            [sys.executable, "script.py", name, "--join", invitation],
            cwd=tmp_path,
            env=environment(**ALONE, **WITH_TRACKERS),
            capture_output=True,
            text=True,
            timeout=COME_S,
        )
    assert result.returncode == 0, result.stderr
    [printed] = re.findall(r"P2PNODE_JOIN=(\S+)", result.stderr)
    stored = stored_by_trackers(Path.cwd(), tmp_path / name)
    assert "a member of greenhouse" in stored
    nothing_of(invitation, tmp_path / "guest", stored, name)
    nothing_of(printed, tmp_path / "creator", stored, name)
