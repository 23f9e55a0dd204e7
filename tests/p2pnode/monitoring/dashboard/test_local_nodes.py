"""Frames built from local nodes' statuses and histories, and actions forwarded to nodes."""

import json
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ErrorCode, with_hints
from p2pnode.monitoring.dashboard.buffer import MAX_EVENTS
from p2pnode.monitoring.dashboard.frames import Down, build_frame
from p2pnode.monitoring.dashboard.local_nodes import MAX_MISSED_POLLS, LocalNodes, find_directories
from p2pnode.node.control import control_server
from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import NodeStatus
from p2pnode.status.serialization import from_json, to_json
from p2pnode.status.training import TrainingState
from p2pnode.storage.directory import KEY_FILE
from p2pnode.storage.history import append
from p2pnode.storage.runs import mark_finished, read_run
from tests.support.errors import raises
from tests.support.runs import add_run

ALICE = "12D3KooWAlice000"
BOB = "12D3KooWBob00000"
CAROL = "12D3KooWCarol000"


def status(peer: str, name: str, **more: Any) -> NodeStatus:
    fields = {
        "peer_id": peer,
        "name": name,
        "state": "running",
        "peers": 1,
        "test_metric": 0.9,
        "metric": "accuracy",
        **more,
    }
    record = from_json(NodeStatus, fields)
    return replace(record, alerts=derive_alerts(record))


def link(peer: str, **more: Any) -> dict[str, Any]:
    return {
        "peer_id": peer,
        "active": True,
        "via": "direct",
        "round_trip_s": 0.02,
        "bytes_sent": 10,
        "bytes_received": 5,
        **more,
    }


def member(peer: str, name: str, *links: str, **more: Any) -> dict[str, Any]:
    return {
        "id": peer,
        "name": name,
        "age": 7,
        "metric": "accuracy",
        "value": 0.8,
        "seconds_ago": 3.2,
        "links": [*links],
        **more,
    }


def test_frame_includes_reported_members() -> None:
    """Only Alice runs locally. Bob has reported his status and his link to Carol."""
    members = [
        member(ALICE, "an old name"),
        member(BOB, "bob", ALICE, CAROL),
        member(CAROL, "carol", BOB, "12D3KooWStranger"),
    ]
    drawn = build_frame(
        {Path("alice"): status(ALICE, "alice", peer_list=[link(BOB)], members=members)}
    )
    assert [(node["name"], node.get("own", False), node["value"]) for node in drawn["nodes"]] == [
        ("alice", True, 0.9),
        ("bob", False, 0.8),
        ("carol", False, 0.8),
    ]
    assert drawn["links"] == [
        {"ends": [ALICE, BOB], "via": "direct", "ms": 20.0, "bytes": 15},
        {"ends": [BOB, CAROL]},
    ]
    assert drawn["alerts"] == []


def test_frame_has_the_figures_that_each_member_reports() -> None:
    figures = {"train_loss": 0.5, "test_loss": 0.75, "stride": 0.25, "dropped_rounds": 2}
    members = [member(BOB, "bob", **figures), member(CAROL, "carol")]
    strides = {"latest": 0.25, "dropped_rounds": 2}
    own = status(ALICE, "alice", members=members, train_loss=0.5, test_loss=0.75, strides=strides)
    alice, bob, carol = build_frame({Path("alice"): own})["nodes"]
    assert alice.items() >= figures.items()
    assert bob.items() >= figures.items()
    assert not carol.keys() & figures.keys()


def test_newest_report_of_a_member_wins() -> None:
    members = [
        [member(CAROL, "carol", seconds_ago=ago, value=value)]
        for ago, value in ((9, 0.1), (2, 0.5), (4, 0.3))
    ]
    statuses = {
        Path(str(n)): status(f"12D3KooWNumber{n}", str(n), members=reported)
        for n, reported in enumerate(members)
    }
    # A member that has only met her.
    statuses = {Path("first"): status(ALICE, "alice", peer_list=[link(CAROL)])} | statuses
    assert [node["value"] for node in build_frame(statuses)["nodes"] if node["id"] == CAROL] == [
        0.5
    ]


def test_lists_errors_before_warnings() -> None:
    cap = {"used": 10, "limit": 10, "state": "spent", "until": "00:00 UTC"}
    capped = status(BOB, "bob", data_cap=cap)
    failing = status(
        CAROL, "carol", trainer={"state": "failing", "failure": "no memory"}, data_cap=cap
    )
    down = Down(state=TrainingState.STOPPED, reason=with_hints("no node runs", "start one"))
    alerts = build_frame({Path("/x/alice"): down, Path("b"): capped, Path("c"): failing})["alerts"]
    assert [(alert["node"], alert["severity"], alert["code"]) for alert in alerts] == [
        ("alice", "error", ErrorCode.NOT_RUNNING),
        ("carol", "error", AlertCode.TRAINER_FAILING),
        ("bob", "warning", AlertCode.DATA_CAP_REACHED),
        ("carol", "warning", AlertCode.DATA_CAP_REACHED),
    ]
    assert alerts[0]["hints"] == ("start one",)
    assert "no memory" in alerts[1]["message"]


async def next_frame(nodes: LocalNodes) -> Any:
    await nodes.refresh()
    return json.loads(nodes.buffer.read_since(0)[1])["frames"][-1]


@pytest.fixture
def directories(tmp_path: Path) -> list[Path]:
    made = [tmp_path / name for name in ("alice", "bob")]
    for directory in made:
        directory.mkdir()
        (directory / KEY_FILE).touch()
    return made


@pytest.mark.realtime
async def test_polls_sockets_reads_histories_and_forwards_actions(
    directories: list[Path],
) -> None:
    asked: list[dict[str, Any]] = []

    def control(directory: Path, peer: str) -> AbstractAsyncContextManager[None]:
        async def answer(request: dict[str, Any]) -> dict[str, Any]:
            asked.append(request | {"of": peer})
            return (
                to_json(status(peer, directory.name))
                if request["do"] == "status"
                else {"paused": True}
            )

        return control_server(directory, answer)

    merges = [
        {"time": 10.0 + n, "event": "merge", "id": ALICE, "from": [BOB]}
        for n in range(3 * MAX_EVENTS)
    ]
    append(
        directories[0],
        [
            {
                "time": 1.0,
                "event": "test",
                "id": ALICE,
                "name": "alice",
                "metrics": {"accuracy": 0.5},
            },
            *merges,
        ],
    )
    append(
        directories[1],
        [{"time": 2.0, "event": "test", "id": BOB, "name": "bob", "metrics": {"accuracy": 0.4}}],
    )
    nodes = LocalNodes(directories)
    async with control(directories[0], ALICE), control(directories[1], BOB):
        await nodes.refresh()
        cursor, text = nodes.buffer.read_since(0)
        news = json.loads(text)
        assert [node["name"] for node in news["frames"][0]["nodes"]] == ["alice", "bob"]
        assert [row["id"] for row in news["rows"] if row["event"] == "test"] == [ALICE, BOB]
        assert len(news["rows"]) == 2 + MAX_EVENTS, "old merges are not reported as new"
        append(
            directories[1],
            [
                {
                    "time": 3.0,
                    "event": "test",
                    "id": BOB,
                    "name": "bob",
                    "metrics": {"accuracy": 0.6},
                }
            ],
        )
        await nodes.refresh()
        assert [
            row["metrics"] for row in json.loads(nodes.buffer.read_since(cursor)[1])["rows"]
        ] == [{"accuracy": 0.6}]
        asked.clear()
        await nodes.handle_action({"do": "pause", "node": BOB})
        await nodes.handle_action({"do": "resume"})
        assert asked == [
            {"do": "pause", "of": BOB},
            {"do": "resume", "of": ALICE},
            {"do": "resume", "of": BOB},
        ]
        with raises(ErrorCode.NOT_RUNNING):
            await nodes.handle_action({"do": "pause", "node": CAROL})
    await nodes.refresh()
    (ended,) = json.loads(nodes.buffer.read_since(0)[1])["frames"]
    assert [(node["name"], node["value"], node["state"]) for node in ended["nodes"]] == [
        ("alice", 0.5, "stopped"),
        ("bob", 0.6, "stopped"),
    ]
    assert len(ended["alerts"]) == 2
    with raises(ErrorCode.NOT_RUNNING):
        await nodes.handle_action({"do": "pause"})


@pytest.mark.realtime
async def test_clients_start_over_when_a_node_enters_another_run(tmp_path: Path) -> None:
    nodes = LocalNodes([tmp_path])
    cursor = 0
    for steps in (500, 10):
        row = {"time": 1.0, "event": "test", "id": ALICE, "steps": steps}
        append(add_run(tmp_path, "trial"), [row])
        await nodes.refresh()
        cursor, text = nodes.buffer.read_since(cursor)
        assert "about" in json.loads(text)
        assert json.loads(nodes.buffer.read_since(0)[1])["rows"] == [row]
    await nodes.refresh()
    assert '"about"' not in nodes.buffer.read_since(cursor)[1]


@pytest.mark.realtime
async def test_stopped_node_is_an_error_unless_its_run_is_finished(tmp_path: Path) -> None:
    run_directory = add_run(tmp_path, "trial")
    evaluation = {"time": 1.0, "event": "test", "id": ALICE, "metrics": {"accuracy": 0.5}}
    exchange = {"time": 2.0, "event": "exchange", "id": ALICE, "bytes_sent": 700}
    append(run_directory, [evaluation, exchange])
    nodes = LocalNodes([tmp_path])
    frame = await next_frame(nodes)
    [node] = frame["nodes"]
    assert (node["state"], node["value"], node["bytes_sent"]) == ("stopped", 0.5, 700)
    assert [alert["code"] for alert in frame["alerts"]] == [ErrorCode.NOT_RUNNING]

    mark_finished(read_run(run_directory), steps=10, final_members=())
    frame = await next_frame(nodes)
    assert frame["nodes"] == [node | {"state": "finished"}]
    assert (frame["alerts"], frame["summary"]["severity"]) == ([], "ok")


@pytest.mark.realtime
async def test_node_that_gives_no_status_is_unresponsive(tmp_path: Path) -> None:
    async def answer(request: dict[str, Any]) -> dict[str, Any]:
        return {"state": "of another version"}

    append(tmp_path, [{"time": 1.0, "event": "start", "id": ALICE}])
    nodes = LocalNodes([tmp_path])
    async with control_server(tmp_path, answer):
        frames = [await next_frame(nodes) for _ in range(MAX_MISSED_POLLS + 1)]
    assert frames[0]["summary"]["severity"] != "ok"
    assert [node["state"] for node in frames[-1]["nodes"]] == ["unresponsive"]
    assert [alert["code"] for alert in frames[-1]["alerts"]] == [ErrorCode.REQUEST_FAILED]


def test_directories_inside_a_directory_are_found(directories: list[Path], tmp_path: Path) -> None:
    assert find_directories([tmp_path]) == find_directories(directories) == directories
    (tmp_path / "empty").mkdir()
    for wrong in ("empty", "nowhere"):
        with raises(ErrorCode.NO_NODE_DATA, str(tmp_path / wrong)):
            find_directories([tmp_path / wrong])
