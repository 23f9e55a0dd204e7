"""Metrics reach files and monitors. A failing, hung or invalid sink cannot harm a node."""

import asyncio
import logging
import re
import threading
import urllib.request
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path

import pytest

from p2pnode import Node
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.sinks import recorder as sinks
from p2pnode.monitoring.sinks import registry
from p2pnode.monitoring.sinks.prometheus import COUNTERS, GAUGES, Prometheus
from p2pnode.monitoring.sinks.recorder import MetricsRecorder
from p2pnode.status.measurements import Measurements, NodeInfo
from p2pnode.status.node import NodeReport, SinkStatus
from tests.project.house_rules import ROOT
from tests.support.errors import raises
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import COME_S, NEVER_S, until


@pytest.fixture
def info(tmp_path: Path) -> NodeInfo:
    return NodeInfo("alice", "12D3KooWAlice", "greenhouse", tmp_path)


def served(text: str) -> str:
    """Fetch the metrics page from the address in the log."""
    (address,) = re.findall(r"http://\S+/metrics", text)
    with urllib.request.urlopen(address, timeout=COME_S) as answer:
        return answer.read().decode()


@pytest.mark.realtime
async def test_a_node_serves_its_newest_numbers(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "p2pnode")
    async with make("alice", metrics=["prometheus:127.0.0.1:0"]) as node:
        await until(lambda: node.status().metrics[0].recorded > 2)
        page = await asyncio.to_thread(served, caplog.text)
        steps = node.report().steps
        peer_id = node.peer_id
    assert f'name="alice",peer_id="{peer_id}",swarm="test"' in page
    found = re.search(r"^p2pnode_steps_total (\S+)$", page, re.MULTILINE)
    assert found
    assert 0 < float(found[1]) <= steps
    assert "\n# TYPE p2pnode_test_accuracy_ratio gauge\n" in page


def test_prometheus_names_cover_all_measurements_and_grafana_queries() -> None:
    measured = {field.name for field in fields(NodeReport)} | {
        "merges_refused",
        "errors",
        "trainer_restarts",
        "participants",
        "compactions",
        "adoptions",
    }
    assert COUNTERS.keys() | GAUGES.keys() == measured
    named = {f"p2pnode_{name}_total" for name, _ in COUNTERS.values()} | {
        f"p2pnode_{name}" for name, _ in GAUGES.values()
    }
    asked = set(re.findall(r"p2pnode_\w+", (ROOT / "docs" / "grafana.json").read_text("utf-8")))
    assert asked - {"p2pnode_node_info"} <= named
    assert len(asked) > 10


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("setting", "code", "value"),
    [
        ("promethius", ErrorCode.UNKNOWN_NAME, "promethius"),
        ("prometheus:9464", ErrorCode.INVALID_VALUE, "9464"),
        ("prometheus:127.0.0.1:70000", ErrorCode.INVALID_VALUE, "70000"),
        ("lacking", ErrorCode.MISSING_PACKAGE, "pip install nobody_has_this"),
    ],
)
async def test_invalid_sink_setting_fails_the_start(
    make: Callable[..., Node],
    monkeypatch: pytest.MonkeyPatch,
    setting: str,
    code: ErrorCode,
    value: str,
) -> None:
    if setting == "lacking":
        monkeypatch.setattr(registry, "SINKS", {"lacking": "nobody_has_this:Sink"})
    with raises(code, "metrics") as error:
        await make("alice", metrics=[setting]).start()
    assert value in str(error.value)
    assert "\n" not in error.value.headline


class Moody:
    """A sink whose behavior is selected by `mood`."""

    mood: Callable[[Measurements], None]

    def __init__(self, node: NodeInfo, target: str) -> None: ...

    def record(self, measurements: Measurements) -> None:
        Moody.mood(measurements)

    def close(self) -> None: ...


class Kept:
    """A sink that works."""

    taken: list[Measurements]

    def __init__(self, node: NodeInfo, target: str) -> None:
        Kept.taken = []

    def record(self, measurements: Measurements) -> None:
        Kept.taken.append(measurements)

    def close(self) -> None: ...


@pytest.fixture
def moody(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[Measurements], None]], None]:
    monkeypatch.setattr(
        registry, "SINKS", {"moody": f"{__name__}:Moody", "kept": f"{__name__}:Kept"}
    )
    return lambda mood: monkeypatch.setattr(Moody, "mood", staticmethod(mood), raising=False)


@pytest.mark.realtime
async def test_failing_sink_is_reported_and_retried(
    info: NodeInfo,
    moody: Callable[[Callable[[Measurements], None]], None],
) -> None:
    calls: list[Measurements] = []

    def fail_at_first(measurements: Measurements) -> None:
        calls.append(measurements)
        if len(calls) < 4:
            raise OSError("no route to the tracker")

    moody(fail_at_first)
    metrics = MetricsRecorder(["moody", "kept"], info)
    await metrics.start()
    running = asyncio.create_task(metrics.run(lambda: {"steps": len(calls)}))
    for count in range(1, 4):
        metrics.model_tested()
        await until(lambda count=count: len(calls) == count)
    assert metrics.status()[0].error == "OSError: no route to the tracker"
    metrics.model_tested()
    await until(lambda: metrics.status()[0] == SinkStatus(sink="moody", recorded=1))
    running.cancel()
    await metrics.stop()
    assert len(Kept.taken) == 4, "the other sink continues"


@pytest.mark.realtime
async def test_hung_sink_does_not_block_others(
    info: NodeInfo,
    moody: Callable[[Callable[[Measurements], None]], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sinks, "HANG_TIMEOUT_S", 0.05)
    monkeypatch.setattr(sinks, "MAX_INTERVAL_S", 0.005)
    let_go = threading.Event()
    moody(lambda _: let_go.wait() and None)
    metrics = MetricsRecorder(["moody", "kept"], info)
    await metrics.start()
    running = asyncio.create_task(metrics.run(lambda: {"steps": 1}))
    await until(lambda: metrics.status()[0].dropped > 3)
    await until(lambda: "no answer for more than" in (metrics.status()[0].error or ""))
    monkeypatch.setattr(sinks, "HANG_TIMEOUT_S", NEVER_S)  # The other sink may have missed it too.
    await until(lambda: metrics.status()[1].error is None)
    await until(lambda: metrics.status()[1].recorded > sinks.MAX_QUEUED)
    running.cancel()
    await metrics.stop()
    let_go.set()


@pytest.mark.realtime
def test_port_in_use_is_reported_and_retried(
    info: NodeInfo, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "p2pnode")
    first = Prometheus(info, "127.0.0.1:0")
    port = re.findall(r":(\d+)/metrics", caplog.text)[0]
    second = sinks.SinkThread(f"prometheus:127.0.0.1:{port}", info)
    second.opened.result(COME_S)
    assert "address already in use" in second.status().error
    first.close()
    second.put({"steps": 3})
    second.put(None)
    second.join(COME_S)
    assert second.status() == SinkStatus(sink="prometheus", recorded=1)
