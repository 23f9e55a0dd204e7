"""The text that `p2pnode status` and `p2pnode peers` print for a status."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.node import status_view
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.alerts import AlertCode
from p2pnode.status.evaluation import MemberEvaluation, SwarmEvaluation
from p2pnode.status.network import AccessState
from p2pnode.status.node import MemberStatus, NodeState, NodeStatus
from p2pnode.status.serialization import from_json

NEVER_TRIED = {"source": "mdns"}
WORKS = {"source": "dht", "found": 3}
FAILS = {"source": "join", "found": 0, "error": "OSError: gone"}


def peer(number: int, **more: Any) -> dict[str, Any]:
    return {
        "peer_id": f"12D3KooW{number:044d}",
        "address": f"/ip4/192.0.2.{number % 250}/tcp/4001/p2p/12D3KooW{number:044d}",
        "via": "direct",
        "active": True,
        "since_s": 3725.0,
        "round_trip_s": 0.0123,
        "offers": 5,
        "merges": 4,
        "score": 1.5,
        "bytes_sent": 1_234_567,
        "bytes_received": 999,
        **more,
    }


def document(peers: int = 0, **more: Any) -> dict[str, Any]:
    return {
        "name": "alice",
        "peer_id": "12D3KooWalice",
        "pid": 4711,
        "swarm": "garden",
        "task": "digits",
        "state": "running",
        "uptime_s": 30.0,
        "join": "/ip4/192.0.2.1/tcp/4001/p2p/12D3KooWalice",
        "access": "invited",
        "peers": peers,
        "peers_known": 12,
        "peer_list": [peer(number) for number in range(peers)],
        "discovery": [FAILS, WORKS, NEVER_TRIED],
        "trainer": {"state": "working", "restarts": 0, "pid": 1},
        "data_dir": "alice",
        "faults": {},
        **more,
    }


def shown(document: dict[str, Any], *, verbose: bool = True) -> list[str]:
    status = from_json(NodeStatus, document)
    status = replace(status, alerts=derive_alerts(status))
    return status_view.status_lines(status, Path("alice"), verbose=verbose)


def text_with(peers: int = 0, **fields: Any) -> str:
    return "\n".join(shown(document(peers, **fields)))


def test_scalars_mode_shows_the_worst_view_beside_the_agreed_model() -> None:
    members = [
        {"id": name, "name": name, "metric": "accuracy", "value": 1 - loss, "test_loss": loss}
        for name, loss in (("alice", 0.2), ("bob", 0.3))
    ]
    fields = {"mode": "scalars", "metric": "accuracy", "members": members, "test_metric": 0.8}
    for is_settled in (False, True):
        text = text_with(1, ledger={"settled": is_settled}, evaluated=True, **fields)
        assert "worst is bob's, with accuracy 70.0 %" in text
        assert ("agreed model has accuracy 80.0 %" in text) is is_settled


def test_first_lines_answer_four_questions_without_internals() -> None:
    learning = document(
        1,
        mode="sparse",
        steps=1285,
        train_loss=0.25,
        metric="accuracy",
        test_metric=0.975,
        test_accuracy=0.975,
        members=[{"id": "alice", "name": "alice"}, {"id": peer(0)["peer_id"], "name": "bob"}],
        contributors=[{"id": peer(0)["peer_id"], "name": "bob", "merges": 3}],
        discovery=[WORKS],
        ledger={},
        state_digest="ab" * 16,
    )
    lines = shown(learning, verbose=False)
    assert lines[:4] == [
        "training  running; 1,285 steps of its own in sparse mode, training loss 0.250",
        "model     accuracy 97.5 %",
        "members   connected to bob; updates received from 1 member",
        "problems  none",
    ]
    for internal in ("abababab", "dht"):
        assert internal not in "\n".join(lines)
        assert internal in "\n".join(shown(learning))
    failing = shown(learning | {"storage_failures": {"model": "disk full"}}, verbose=False)
    assert AlertCode.STORAGE_FAILING in failing[3]


@pytest.mark.parametrize(
    ("fields", "word"),
    [
        ({"paused": True}, "paused"),
        ({"state": "stopping"}, "stopping"),
        ({"steps": 0}, "waiting"),
        ({"trainer": {"state": "failing"}}, "failing"),
        ({"trainer": {"state": "no-samples"}}, "samples"),
        ({"trainer": {"state": "idle"}}, "idle"),
        (
            {"is_custom_loop": True, "members": [{"id": "", "name": "", "activity": "finished"}]},
            "finished",
        ),
    ],
)
def test_first_line_shows_why_a_node_takes_no_steps(fields: dict[str, Any], word: str) -> None:
    assert word in shown(document(steps=5) | fields)[0]


@pytest.mark.parametrize("peers", [0, 1, 5, 40])
def test_status_stays_within_a_screen(peers: int) -> None:
    nat = {
        "reachability": "private",
        "seen_as": ["192.0.2.7:1", "192.0.2.8:2"],
        "relays": ["a", "b"],
    }
    data_cap = {"used": 5_000_000, "limit": 20_000_000, "state": "free", "until": "2026-11-22"}
    fetches = [
        {
            "digest": "ab",
            "size": 1,
            "chunks": 3,
            "chunks_total": 10,
            "sources": ["a"],
            "parked": False,
        },
        {"digest": "ab", "size": 1, "chunks": 1, "chunks_total": 10, "sources": [], "parked": True},
    ]
    sources = [WORKS, WORKS, NEVER_TRIED, WORKS, WORKS]
    last = {
        "number": 12,
        "age_s": 7.0,
        "bytes": 1_234_567,
        "steps": 900,
    }
    busy = document(
        peers, nat=nat, data_cap=data_cap, fetches=fetches, discovery=sources, checkpoint=last
    )
    assert len(shown(busy, verbose=False)) <= 24
    lines = shown(busy)
    assert max(map(len, lines)) <= 130
    text = "\n".join(lines)
    assert "`p2pnode invite --data-dir alice`" in text, "not into another node's swarm"
    assert text.count("\n…") == peers
    assert re.search(r"fetching +2 models, 4 of 20 chunks, from 1 peer, 1 waiting", text)
    assert AlertCode.HARMFUL_PEER not in text
    assert (
        "behind a router or firewall, seen as 192.0.2.7:1, 192.0.2.8:2, reached by 2 relays" in text
    )
    assert "data cap 5 MB of 20 MB today" in text
    expected = "number 12, 7 s old, 1.23 MB"
    assert re.search(rf"checkpoint +{re.escape(expected)}", text), text


def test_starting_node_shows_only_process_and_task() -> None:
    """Its settings still name another swarm, because it has not read its keys yet."""
    early = document(name="", peer_id=None, state="starting", uptime_s=5.0)
    assert shown(early) == ["node  process 4711, starting for 5 s", "task  digits"]


def test_node_that_chooses_a_run_shows_what_it_waits_for() -> None:
    early = {"state": "starting", "run": "fold-2", "joining": {"error": "waiting for\x1bbob"}}
    assert shown(early)[2:] == ["run   fold-2", "now   waiting for bob"]
    download = {"digest": "", "size": 4000, "chunks": 1000, "chunks_total": 4000}
    assert "25.0 %" in shown(early | {"fetches": [download]})[-1]


def test_shows_rate_limits_and_data_cap() -> None:
    data_cap = {
        "used": 9_600_000,
        "limit": 10_000_000,
        "state": "no models",
        "until": "2026-11-22T00:00:00Z",
    }
    text = text_with(data_cap=data_cap, rates={"upload": 200_000, "download": None})
    assert re.search(r"rate limit +upload 200 kB/s\n", text)
    assert "9.6 MB of 10 MB" in text
    assert re.search(rf"2026-11-22T00:00:00Z.*{AlertCode.DATA_CAP_LOW}", text)
    data_cap["state"] = "spent"
    text = text_with(data_cap=data_cap, rates={"upload": None, "download": None})
    assert re.search(rf"2026-11-22T00:00:00Z.*{AlertCode.DATA_CAP_REACHED}", text)
    assert "rate limit" not in text


def test_peer_table_shows_route_and_round_trip() -> None:
    relayed = peer(7, via="relayed", round_trip_s=None)
    text = text_with(2, peer_list=[peer(1), relayed])
    first, second = (line.split() for line in text.splitlines() if line.startswith("…"))
    assert (
        " ".join(first)
        == "…00000001 direct 1 h 2 min 12 ms 1.5 1.23 MB 999 B /ip4/192.0.2.1/tcp/4001"
    )
    assert second[1] == "relayed"
    assert second[6] == "-"


def test_shows_the_result_or_error_of_each_discovery_source() -> None:
    text = text_with()
    assert "dht: found 3" in text
    assert "mdns: no result yet" in text
    assert re.search(rf"OSError: gone.*{AlertCode.DISCOVERY_FAILING}", text)


def test_tolerates_missing_fields() -> None:
    text = "\n".join(shown({"state": "running", "peer_list": [{"peer_id": "12D3KooWbob"}]}))
    assert "…3KooWbob" in text
    assert "None" not in text


def test_shows_ledger_counts_digests_and_alerts() -> None:
    scalars = {
        "authors": 4,
        "participants": 2,
        "own_steps": 500,
        "unpublished": 20,
        "compacted_entries": 1024,
        "missing": 0,
        "settled": True,
        "paused": False,
    }
    figures = {
        "mode": "scalars",
        "ledger_entries": 2048,
        "bytes_per_gradient": 1.618,
        "state_digest": "ab" * 16,
    }
    lines = shown(document(5, ledger=scalars, **figures))
    text = "\n".join(lines)
    assert (
        "2,048 from 4 nodes (2 active), 500 from this node, 20 of them not published yet, 1,024 "
        "compacted; 1.62 bytes received for each"
    ) in text
    assert re.search(r"digests +state abababababababab, ledger -, in sync", text)
    assert "merges  " not in text, "there are none"
    alarms = {
        **scalars,
        "missing": 77,
        "held_back": HoldReason.SLOW_LINKS.value,
        "diverged": 2,
    }
    text = text_with(5, paused=True, ledger=alarms, **figures)
    assert "77 missing" in text
    for code in (AlertCode.PUBLISHING_HELD_BACK, AlertCode.STATE_DIVERGED):
        assert f"[{code}]" in text


@pytest.mark.parametrize("drift", ["none", "awaits-freeze", "game", "corrected"])
def test_drift_is_shown_if_there_is_any(drift: str) -> None:
    text = text_with(2, mode="sparse", ledger={}, drift=drift)
    assert ("drift" in text) == (drift != "none")
    assert ("BatchNorm" in text) == (drift == "awaits-freeze")


def test_a_node_in_conflict_is_not_shown_as_in_sync() -> None:
    ledger = {"settled": True, "adoptions": 2, "conflicts": [{"peer_id": "bob", "since_s": 1}]}
    text = text_with(2, mode="sparse", ledger=ledger)
    assert re.search(r"digests .*, 2 checkpoints adopted, in conflict with 1 peer\n", text)


def test_sparse_mode_counts_entries_and_shows_the_interval() -> None:
    scalars = {"authors": 3, "participants": 3, "own_steps": 37, "settled": False, "paused": False}
    scalars["interval_s"] = 32
    text = text_with(2, mode="sparse", ledger=scalars, ledger_entries=113)
    assert re.search(r"entries +113 from 3 nodes \(3 active\), 37 from this node", text)
    assert re.search(r"interval +32 s", text)
    assert "in sync" not in text
    assert "measur" not in text
    assert "aggregator" not in text


@pytest.mark.parametrize(
    ("aggregation", "expected"),
    [
        ({}, "none now"),
        ({"aggregator": "12D3KooWabcdefgh"}, "abcdefgh, which is counting"),
        (
            {"aggregator": "12D3KooWabcdefgh", "members": 40, "contributors": 38, "round_s": 2.0},
            "abcdefgh, for 38 contributing of 40 members; a round takes 2.0 s",
        ),
    ],
)
def test_shows_who_aggregates_for_how_many(aggregation: dict[str, object], expected: str) -> None:
    text = text_with(2, mode="sparse", ledger={"aggregation": aggregation})
    assert re.search(f"aggregator +{expected}", text)


ACCURACY = {"metric": "accuracy", "test_metric": 0.934, "test_accuracy": 0.934}
MEAN_ERROR = {"metric": "mean error", "test_metric": 2.652}
OFF_HOURS = {"hours": "08:00-18:00", "idle": True, "until": "08:00"}
ON_HOURS = OFF_HOURS | {"idle": False, "until": "18:00"}
IN_ROUND = {"activity": "training", "round": 47, "trained": 38, "aggregated": 1}


@pytest.mark.parametrize(
    ("fields", "pattern"),
    [
        (ACCURACY | {"alone_metric": 0.5}, r"accuracy 93.4 % \(alone 50.0 %\)"),
        (MEAN_ERROR | {"alone_metric": 3.0}, r"mean error 2.652 \(alone 3.000\)"),
        ({"data_problem": "sample 150 isn't used"}, "WARNING +sample 150 isn't used"),
        ({"active": OFF_HOURS}, r"active +08:00-18:00; idle until 08:00\n"),
        ({"active": ON_HOURS}, "active until 18:00"),
        # The core does not know the active hours, so it still reports training.
        ({"active": OFF_HOURS, "participation": IN_ROUND}, "training +idle"),
        ({"active": ON_HOURS, "participation": IN_ROUND}, "training +training"),
        ({"access": AccessState.OPEN}, "ANY NODE may join"),
        ({"faults": {"forged offer": 3}}, "3×.*forged offer"),
        (
            {"harmful": ["eve"]},
            f"(?s){AlertCode.HARMFUL_PEER}.*`p2pnode peers ban eve --data-dir alice`",
        ),
        ({"nat": {"reachability": "unknown"}}, r"\nreach.*unknown: no relay has tried to dial"),
    ],
)
def test_shows_field(fields: dict[str, Any], pattern: str) -> None:
    assert re.search(pattern, text_with(**fields))


def test_member_table_has_a_row_per_member() -> None:
    members = [
        {
            "id": "12D3KooWthis0001",
            "name": "alice",
            "age": 1200,
            "metric": "accuracy",
            "value": 0.934,
            "test_loss": 0.3,
            "train_loss": 0.25,
            "stride": 0.01234,
            "version": "0.1.0",
            "seconds_ago": 0.0,
            "links": ["b", "c"],
        },
        {
            "id": "12D3KooWother002",
            "name": "bob",
            "age": 900,
            "metric": "perplexity",
            "value": None,
            "version": "",
            "seconds_ago": 62.0,
            "links": [],
        },
    ]
    status = NodeStatus(
        state=NodeState.RUNNING,
        members=tuple(from_json(MemberStatus, member) for member in members),
    )
    assert status_view.member_rows(status) == [
        (
            "alice",
            "1,200 steps of all nodes",
            "0.25",
            "0.0123",
            "accuracy 93.4 %",
            "this node",
        ),
        ("bob", "900 steps of all nodes", "-", "-", "-", "1 min 2 s ago"),
    ]
    bob = Contribution(
        id="12D3KooWother002", name="bob", steps=29, plan=100, is_partial=False, is_missing=False
    )
    rows = status_view.member_rows(replace(status, progress=(bob,)))
    assert [row[1] for row in rows] == ["-", "29 % of 100 steps"]


def test_shows_at_most_three_alerts_per_code() -> None:
    lines = shown(document(3, faults={f"reason {index}": 1 for index in range(10)}))
    *listed, summary = (line for line in lines if f"[{AlertCode.PEER_FAULTS}]" in line)
    assert len(listed) == 3
    assert "7 more" in summary


def test_loop_does_not_show_its_placeholder_task() -> None:
    assert "custom-loop" in text_with(task="custom-loop")
    assert "custom-loop" not in text_with(task="custom-loop", is_custom_loop=True)


def test_names_each_members_progress_through_its_plan() -> None:
    part = {"id": "", "is_partial": False, "is_missing": False}
    progress = [
        part | {"name": "alice", "steps": 500, "plan": 1000},
        part | {"name": "bob", "steps": 1960, "plan": 4000},
    ]
    assert "progress  alice 50 % of 1,000 steps, bob 49 % of 4,000 steps" in shown(
        document(progress=progress)
    )


@pytest.mark.parametrize(
    ("stepped_s", "activity"), [(3.0, "running"), (130.0, "no round completed for 2 min 10 s")]
)
def test_hung_loop_is_not_called_running(stepped_s: float, activity: str) -> None:
    line = shown(document(is_custom_loop=True, steps=40, stepped_s=stepped_s))[0]
    assert line.startswith(f"training  {activity};")


@pytest.mark.parametrize("is_loop", [False, True])
def test_score_of_a_loop_is_not_dated_by_the_nodes_poll(is_loop: bool) -> None:
    model = shown(document(test_loss=0.5, evaluated_s=4.0, is_custom_loop=is_loop))[1]
    assert "0.500" in model
    assert ("4 s ago" in model) != is_loop


def test_member_table_shows_dropped_rounds_and_a_loss_in_place_of_a_metric() -> None:
    bob = MemberStatus(id="b", name="bob", test_loss=2.5, stride=40.0, dropped_rounds=2)
    part = Contribution(
        id="b", name="bob", steps=30, dropped_steps=20, plan=100, is_partial=True, is_missing=False
    )
    [row] = status_view.member_rows(
        NodeStatus(state=NodeState.RUNNING, members=(bob,), progress=(part,))
    )
    cells = dict(zip(status_view.MEMBER_COLUMNS, row, strict=True))
    assert cells["stride"] == "40 (2 dropped)"
    assert cells["shared model"] == "loss 2.5"
    assert cells["progress"] == "50 % of 100 steps"


def test_counts_dropped_rounds_only_if_there_are_any() -> None:
    lines = shown(document(strides={"dropped_rounds": 2, "dropped_steps": 60}))
    assert any(line.startswith("dropped") and "2 rounds (60 steps)" in line for line in lines)
    assert not any(line.startswith("dropped") for line in shown(document()))


def test_a_score_has_its_age_and_an_absent_member_is_marked() -> None:
    bob = MemberEvaluation(id="b", name="bob", count=9, metrics={"loss": 1.0}, model="", position=1)
    absent = replace(bob, age_s=42.0, is_absent=True, is_pooled=False)
    heading, row, _ = status_view.evaluation_lines(SwarmEvaluation(members=(absent,)))
    assert "age" in heading
    assert re.search(r"42 s +absent", row)
