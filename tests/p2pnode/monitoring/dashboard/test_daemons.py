"""Running nodes as one picture: what each says of itself, what it has heard of others, and what a
person may ask of them.
"""

from __future__ import annotations

import json
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ConfigError
from p2pnode.monitoring.dashboard.daemons import EVENTS_MAX, Daemons, find_directories
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.monitoring.history import append
from p2pnode.node.control import control_server
from p2pnode.storage.directory import KEY_FILE

ALICE = "12D3KooWAlice000"
BOB = "12D3KooWBob00000"
CAROL = "12D3KooWCarol000"


def status(peer: str, name: str, **more: Any) -> dict[str, Any]:
    return {
        "peer_id": peer,
        "name": name,
        "state": "running",
        "peers": 1,
        "test_metric": 0.9,
        "metric": "accuracy",
        **more,
    }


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


def test_a_node_draws_the_whole_swarm() -> None:
    """Alice runs here and knows Bob, who told her of himself and of his link with Carol."""
    heard = [
        member(ALICE, "an old name"),
        member(BOB, "bob", ALICE, CAROL),
        member(CAROL, "carol", BOB, "12D3KooWStranger"),
    ]
    drawn = build_frame({Path("alice"): status(ALICE, "alice", peer_list=[link(BOB)], members=heard)})
    assert [(node["name"], node.get("own", False), node["value"]) for node in drawn["nodes"]] == [
        ("alice", True, 0.9),
        ("bob", False, 0.8),
        ("carol", False, 0.8),
    ]
    assert drawn["links"] == [
        {"ends": [ALICE, BOB], "via": "direct", "ms": 20.0, "bytes": 15},
        {"ends": [BOB, CAROL]},
    ]
    assert drawn["findings"] == []


def test_the_latest_word_about_a_member_counts() -> None:
    heard = [
        [member(CAROL, "carol", seconds_ago=ago, value=value)]
        for ago, value in ((9, 0.1), (2, 0.5), (4, 0.3))
    ]
    said = {
        Path(str(n)): status(f"12D3KooWNumber{n}", str(n), members=members)
        for n, members in enumerate(heard)
    }
    # Who has only met her.
    said = {Path("first"): status(ALICE, "alice", peer_list=[link(CAROL)])} | said
    assert [node["value"] for node in build_frame(said)["nodes"] if node["id"] == CAROL] == [0.5]


def test_the_worst_finding_comes_first_with_the_way_to_fix_it() -> None:
    refused = status(BOB, "bob", data_cap={"state": "spent", "until": "00:00 UTC"})
    failing = status(
        CAROL, "carol", trainer={"state": "failing: no memory"}, data_cap={"state": "spent"}
    )
    found = build_frame({Path("/x/alice"): None, Path("b"): refused, Path("c"): failing})["findings"]
    assert [(one["node"], one["level"]) for one in found] == [
        ("alice", "fail"),
        ("carol", "fail"),
        ("bob", "warn"),
        ("carol", "warn"),
    ]
    assert "p2pnode run --data-dir /x/alice" in found[0]["next"]
    assert "no memory" in found[1]["text"]


@pytest.fixture
def directories(tmp_path: Path) -> list[Path]:
    made = [tmp_path / name for name in ("alice", "bob")]
    for directory in made:
        directory.mkdir()
        (directory / KEY_FILE).touch()
    return made


async def test_nodes_are_asked_over_their_sockets_and_their_histories_read(
    directories: list[Path],
) -> None:
    asked: list[dict[str, Any]] = []

    def control(directory: Path, peer: str) -> AbstractAsyncContextManager[None]:
        async def answer(request: dict[str, Any]) -> dict[str, Any]:
            asked.append(request | {"of": peer})
            return status(peer, directory.name) if request["do"] == "status" else {"paused": True}

        return control_server(directory, answer)

    merges = [
        {"time": 10.0 + n, "event": "merge", "id": ALICE, "from": [BOB]}
        for n in range(3 * EVENTS_MAX)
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
    nodes = Daemons(directories)
    async with control(directories[0], ALICE), control(directories[1], BOB):
        await nodes.look()
        place, text = nodes.feed.since(0)
        news = json.loads(text)
        assert [node["name"] for node in news["scenes"][0]["nodes"]] == ["alice", "bob"]
        assert [row["id"] for row in news["rows"] if row["event"] == "test"] == [ALICE, BOB]
        assert len(news["rows"]) == 2 + EVENTS_MAX, "old merges are nobody's news"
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
        await nodes.look()
        assert [row["metrics"] for row in json.loads(nodes.feed.since(place)[1])["rows"]] == [
            {"accuracy": 0.6}
        ]
        asked.clear()
        await nodes.act({"do": "pause", "node": BOB})
        await nodes.act({"do": "resume"})
        assert asked == [
            {"do": "pause", "of": BOB},
            {"do": "resume", "of": ALICE},
            {"do": "resume", "of": BOB},
        ]
        with pytest.raises(ConfigError, match="doesn't run on this machine"):
            await nodes.act({"do": "pause", "node": CAROL})
    await nodes.look()
    (ended,) = json.loads(nodes.feed.since(0)[1])["scenes"]
    assert [(node["name"], node["value"], node["down"]) for node in ended["nodes"]] == [
        ("alice", 0.5, "stopped"),
        ("bob", 0.6, "stopped"),
    ]
    assert len(ended["findings"]) == 2
    with pytest.raises(ConfigError, match="doesn't run on this machine"):
        await nodes.act({"do": "pause"})


def test_directories_inside_a_directory_are_found(directories: list[Path], tmp_path: Path) -> None:
    assert find_directories([tmp_path]) == find_directories(directories) == directories
    (tmp_path / "empty").mkdir()
    for wrong in ("empty", "nowhere"):
        with pytest.raises(ConfigError, match="is no data directory of a node"):
            find_directories([tmp_path / wrong])
