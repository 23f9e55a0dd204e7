"""Nodes in one process over the in-memory transport, with real models.

Training processes are used only where they matter.
"""

import asyncio
import logging
import os
import re
import signal
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config, ConfigError, Node
from p2pnode.config.config import PRESETS
from p2pnode.errors import ErrorCode
from p2pnode.node.persistence import history_writer
from p2pnode.protocols.api.events import PeerDown, PeerUp
from p2pnode.protocols.wire.codec import VERSION
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.limits import EDGE
from p2pnode.status.node import NodeReport, TrainerState
from p2pnode.storage.history import HistoryReader
from tests.support.errors import raises
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.nodes import QUICK
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.runs import run_directory
from tests.support.tasks import make_failing_task, make_task, make_wide_task
from tests.support.waiting import COME_S, until

pytestmark = pytest.mark.realtime


async def report_that(node: Node, condition: Callable[[NodeReport], bool]) -> NodeReport:
    async with asyncio.timeout(COME_S):
        async for report in node.reports():
            if condition(report):
                return report
    raise AssertionError("the node ended")


def gained(report: NodeReport) -> bool:
    """Check for a gain from the exchange: alone, a node knows only one class."""
    assert report.test_accuracy is not None
    assert report.alone_accuracy is not None
    return report.merges > 2 and report.test_accuracy > report.alone_accuracy + 0.25


async def both(*work: Awaitable[Any]) -> list[Any]:
    return list(await asyncio.gather(*work))


@pytest.mark.long
async def test_two_nodes_in_one_process_learn_from_each_other(
    make: Callable[..., Node], capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
    # Each node knows one class. After twenty on a busy machine, a merge hardly restores the other
    # class.
    few = {"local_steps": 5}
    a, b = (
        make(name, shard_index=index, evaluate_alone=True, **few) for index, name in enumerate("ab")
    )
    async with a, b:
        assert len(a.addresses) == 1
        await b.join(a.addresses[0])
        for report in await both(report_that(a, gained), report_that(b, gained)):
            assert report.peers == 1
            assert report.bytes_sent > 0
            assert report.samples_per_second > 0
        assert [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)] == handlers
    for node in (a, b):
        status = node.status()
        assert status.state == "stopped"
        assert status.errors == 0
        assert status.faults == {}
        assert status.storage_failures == {}
    assert not list((run_directory(tmp_path / "a") / "blobs").iterdir())
    assert capfd.readouterr() == ("", ""), "a library prints nothing"


@pytest.mark.long
async def test_reconnects_to_remembered_peer(make: Callable[..., Node]) -> None:
    a = make("a")
    b = make("b")
    async with a:
        async with b:
            await b.join(a.addresses[0])
            await until(lambda: b.report().peers == 1)
        await until(lambda: a.report().peers == 0)
        async with make("b") as again:
            await until(lambda: again.report().peers == 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"swarm": "other"}, "another swarm"),
        ({"task": make_wide_task}, "the models differ"),
        ({"encoding": "plain"}, "`encoding`"),
    ],
    ids=["swarm", "schema", "encoding"],
)
async def test_incompatible_nodes_refuse_each_other_and_keep_running(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture, other: dict[str, Any], reason: str
) -> None:
    caplog.set_level(logging.INFO, "p2pnode")
    a = make("a")
    b = make("b", **other)
    async with a, b:
        await b.join(a.addresses[0])

        def refusals() -> list[str]:
            return [
                r.getMessage() for r in caplog.records if r.getMessage().count("[link-refused]")
            ]

        await until(
            lambda: (
                any(b.peer_id[-8:] in line for line in refusals())
                and any(a.peer_id[-8:] in line for line in refusals())
            )
        )
        assert all(reason in line for line in refusals())
        ages = a.report().age, b.report().age
        await until(lambda: a.report().age > ages[0] and b.report().age > ages[1])
        assert (a.report().peers, b.report().peers) == (0, 0)
        assert (a.status().faults, b.status().faults) == ({}, {})


async def test_logs_and_disconnects_peer_that_sends_garbage(
    make: Callable[..., Node], network: MemoryNetwork, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING, "p2pnode")
    events: list[Any] = []
    attacker = MemoryTransport(network, b"l" * 32)
    await attacker.start(events.append)
    async with make("a") as node:
        attacker.dial(None, node.addresses)
        await until(lambda: any(isinstance(event, PeerUp) for event in events))
        peer = events[0].peer
        for _ in range(3):
            attacker.send(peer, bytes((VERSION, 1)) + b"\n[PEER_FAULT peer=forged")
        await until(lambda: any(isinstance(event, PeerDown) for event in events))
        lines = [record.getMessage() for record in caplog.records if record.name == "p2pnode.peers"]
        assert re.fullmatch(
            rf"PEER_FAULT peer={peer_text(attacker.peer)} addr=/memory/0 "
            r'reason="Hello that is not a msgpack array .*" penalty=40',
            lines[0],
        )
        assert len(lines) == 3
        assert sum(node.status().faults.values()) == 3
        age = node.report().age
        await until(lambda: node.report().age > age)
        assert node.status().errors == 0
    await attacker.stop()


@pytest.mark.long
async def test_two_nodes_in_one_process_over_libp2p(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Each node has a training process, which exits with it."""
    settings: dict[str, Any] = {
        **QUICK,
        "swarm": "test",
        "listen": ["/ip4/127.0.0.1/tcp/0"],
        "local_steps": 5,
    }
    a, b = (Node(Config(**settings, data_dir=tmp_path / name), make_task) for name in "ab")
    async with a, b:
        await b.join(a.addresses[0])
        for report in await both(
            report_that(a, lambda r: r.merges > 2), report_that(b, lambda r: r.merges > 2)
        ):
            assert report.peers == 1
        pids = [node.status().trainer.pid for node in (a, b)]
    assert a.status().errors == b.status().errors == 0
    for pid in pids:
        with pytest.raises(ProcessLookupError):
            os.kill(pid, 0)
    assert capfd.readouterr() == ("", ""), "a library prints nothing"


async def test_stays_in_swarm_and_reports_task_that_always_fails(
    make: Callable[..., Node],
) -> None:
    a = make("a", make_failing_task)
    b = make("b")
    async with a, b:
        await a.join(b.addresses[0])
        await until(lambda: "RuntimeError: never" in (a.status().trainer.failure or ""))
        assert a.status().trainer.state is TrainerState.FAILING
        await until(lambda: a.report().peers == 1)
    assert a.status().errors == 0


async def test_exports_model(make: Callable[..., Node], tmp_path: Path) -> None:
    from safetensors import safe_open

    async with make("a") as node:
        await node.export(tmp_path / "out.safetensors")
        with raises(ErrorCode.UNWRITABLE_FILE):
            await node.export(tmp_path / "nowhere" / "out.safetensors")
        await until(lambda: node.report().age > 0)
    with safe_open(tmp_path / "out.safetensors", "numpy") as file:
        assert sorted(file.keys()) == ["0.bias", "0.weight", "2.bias", "2.weight"]
        assert {"age", "sequence", "steps", "schema"} <= set(file.metadata())


async def test_failed_start_leaves_nothing_behind(
    make: Callable[..., Node], tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="no_such_task"):
        async with make(
            "a", task=f"{Path(__file__).parents[3] / 'tests' / 'support' / 'tasks.py'}:no_such_task"
        ):
            raise AssertionError("it started")
    async with make("a") as node:  # the directory is free again
        with raises(ErrorCode.DATA_DIR_IN_USE):
            await make("a").start()
        assert node.state == "running"
        with raises(ErrorCode.INVALID_ADDRESS, "join"):
            await node.join("/ip4/192.0.2.1/tcp/1")


async def test_slow_report_reader_drops_oldest_and_ends_with_node(
    make: Callable[..., Node],
) -> None:
    node = make("a", evaluate_every_s=0.1)
    async with node:
        reports = node.reports()
        ages = [(await anext(reports)).age]
        await anext(node.reports())  # The first reader is now behind.
    async for report in reports:
        ages.append(report.age)
    assert ages == sorted(ages)
    assert len(ages) > 1
    assert [report async for report in node.reports()] == []


async def test_rejects_model_above_limits(
    make: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(PRESETS, "edge", replace(EDGE, model_bytes_max=64))
    node = make("a", limits="edge")
    with raises(ErrorCode.MODEL_EXCEEDS_LIMITS, "limits"):
        await node.start()
    assert node.state == "stopped"


async def test_warns_about_own_identity_at_another_address(
    make: Callable[..., Node], caplog: pytest.LogCaptureFixture
) -> None:
    """A data directory is copied, and the copy is started with the original's invitation.

    Regression test: the copy never connected, and nothing explained why.
    """
    async with make("a") as node:
        await node.join(node.addresses[0])
        assert "own peer id" not in caplog.text
        await node.join(f"/ip4/192.0.2.1/tcp/4001/p2p/{node.peer_id}")
        assert "own peer id" in caplog.text


async def test_records_evaluations_and_merges_in_history_and_log(
    make: Callable[..., Node], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "p2pnode.node.persistence.learning_log")
    monkeypatch.setattr(history_writer, "PAUSE_S", 0.05)
    a, b = (make(name, shard_index=index, evaluate_alone=True) for index, name in enumerate("ab"))
    async with a, b:
        await b.join(a.addresses[0])
        reader = HistoryReader(run_directory(a.config.data_dir))
        rows = list[dict[str, Any]]()
        ids = (a.peer_id, b.peer_id)
        await until(
            lambda: (
                rows.extend(reader.read_new())
                or {"start", "merge"} <= {row["event"] for row in rows}
            )
        )
        await until(lambda: rows.extend(reader.read_new()) or "alone" in rows[-1])
    assert {(row["id"], row["name"]) for row in rows} == {(ids[0], "a")}
    assert next(row["from"] for row in rows if row["event"] == "merge") == [ids[1]]
    messages = [
        record.message
        for record in caplog.records
        if record.name == "p2pnode.node.persistence.learning_log"
    ]
    assert any(message.startswith("first merge since the start") for message in messages)
    assert re.fullmatch(
        r"learning: accuracy \S+ % on test data; "
        r"train loss \S+ after \S+ steps here; \d+ merges, \d peers",
        next(line for line in messages if line.startswith("learning")),
    )
    assert len(messages) < 6, "one line per minute, not one per evaluation"
    tested = rows[-1]
    assert tested["event"] == "test"
    assert 0 < tested["learning"] <= 1
    assert 0 < tested["exchanging"] <= 1 - tested["learning"]
    assert set(tested["metrics"]) == set(tested["alone"]) == {"accuracy"}
    assert {
        "age",
        "steps",
        "train_loss",
        "test_loss",
        "merges_refused",
        "bytes_sent",
        "bytes_received",
    } <= tested.keys()


async def test_any_member_can_describe_the_swarm(
    make: Callable[..., Node], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(PRESETS, "laptop", replace(PRESETS["laptop"], presence_s=0.1))
    a, b, c = (
        make(name, shard_index=index % 2, share_status=name != "c")
        for index, name in enumerate("abc")
    )
    async with a, b, c:
        for node in (b, c):
            await node.join(a.addresses[0])
        await until(lambda: [member.name for member in b.status().members] == ["b", "a"])
        await until(lambda: b.status().members[1].value is not None)
        this, other = b.status().members
        assert (this.id, this.seconds_ago, other.id) == (b.peer_id, 0, a.peer_id)
        assert a.peer_id in this.links
        assert other.metric == "accuracy"
        assert 0 <= other.value <= 1
        assert [member.name for member in c.status().members] == ["c"], (
            "a node that sends no reports receives none"
        )


@pytest.mark.asyncio
@pytest.mark.parametrize("settings", [{"mode": "sparse"}, {"mode": "scalars"}])
async def test_ledger_modes_need_an_invitation(settings: dict[str, Any], tmp_path: Path) -> None:
    with raises(ErrorCode.UNSUITABLE_MODE, "open"):
        await Node(Config(data_dir=tmp_path, open=True, **settings)).start()
