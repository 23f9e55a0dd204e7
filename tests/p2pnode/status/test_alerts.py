"""Alerts: the rules that derive them, and the five places that show them."""

import asyncio
import json
import logging
import re
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pnode
from p2pnode.cli.node.status_view import doctor_lines
from p2pnode.errors import with_hints
from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
from p2pnode.protocols.api.jobs import Drift
from p2pnode.protocols.rounds.status import HoldReason
from p2pnode.protocols.sparse.stride import PERSISTENT_DROPS
from p2pnode.status.alerts import AlertCode, AlertLog, AlertTracker
from p2pnode.status.node import MemberStatus, NodeStatus
from p2pnode.status.reach import ACROSS_NETWORKS
from p2pnode.status.serialization import from_json, to_json
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.history import NEWEST
from tests.support.commands import command
from tests.support.processes import ROOT
from tests.support.runs import run_directory
from tests.support.statuses import BOB, REFUSAL, REFUSED, dropping_status, status_with
from tests.support.waiting import wait_for

CAP = {"used": 9, "limit": 10, "state": "free", "until": "midnight"}
PRIVACY = {"text": "epsilon 3", "epsilon": 3, "epsilon_max": 3, "delta": 1e-5}
VISITOR = BOB | {"run": "fold-2", "text": "bob is in the run 'fold-2'"}


def planning(member: str, plan: int) -> dict[str, Any]:
    state = {"steps": 0, "is_partial": False, "is_missing": False}
    return {"id": member, "name": member, "plan": plan} | state


# For each code: the fields that raise it, and a value that its message must contain.
TRIGGERS: dict[AlertCode, tuple[dict[str, Any], str]] = {
    AlertCode.TRAINER_FAILING: (
        {"trainer": {"state": "failing", "failure": "OOM", "restarts": 4}},
        "OOM",
    ),
    AlertCode.TRAINER_RESTARTED: ({"trainer": {"restarts": 4}}, "4"),
    AlertCode.BAD_DATA: ({"data_problem": "sample 150"}, "sample 150"),
    AlertCode.WORSE_THAN_START: ({"worse_than_start": "loss 2 against 1"}, "2 against 1"),
    AlertCode.PRIVACY_BUDGET_SPENT: ({"privacy": PRIVACY | {"state": "spent"}}, "epsilon 3"),
    AlertCode.STORAGE_FAILING: ({"storage_failures": {"state": "disk full"}}, "disk full"),
    AlertCode.SINK_FAILING: ({"metrics": [{"sink": "wandb", "error": "no route"}]}, "no route"),
    AlertCode.INTERNAL_ERRORS: ({"errors": 7}, "7"),
    AlertCode.DATA_CAP_BELOW_PLAN: ({"data_cap": CAP, "ledger": {"planned_bytes": 7_000_000}}, "7"),
    AlertCode.DATA_CAP_LOW: ({"data_cap": CAP | {"state": "no models"}}, "midnight"),
    AlertCode.DATA_CAP_REACHED: ({"data_cap": CAP | {"state": "spent"}}, "midnight"),
    AlertCode.OUTSIDE_ACTIVE_HOURS: (
        {"active": {"hours": "8-18", "idle": True, "until": "08:00"}},
        "08:00",
    ),
    AlertCode.ROUNDS_DROPPED: ({"strides": {"consecutive_drops": 12}}, "12"),
    AlertCode.MODEL_UNTRAINED: ({"answers_untrained": True}, "initial weights"),
    AlertCode.PREVIOUS_MODEL: ({"previous_run": "v1"}, "v1"),
    AlertCode.MEMBER_REFUSED: ({"refused_members": [REFUSED]}, REFUSED["difference"]),
    AlertCode.LABELS_DIFFER: (
        {"labels": {"conflicts": [{"member": "dan", "other": "ann", "labels": [[3, 7], [7, 3]]}]}},
        "dan's 3 looks like ann's 7",
    ),
    AlertCode.UNEQUAL_PLANS: (
        {
            "peer_id": "a",
            "drift": Drift.CORRECTED,
            "progress": [planning("a", 20), planning("b", 630)],
        },
        "630",
    ),
    AlertCode.DRIFT_UNCORRECTED: ({"drift": Drift.UNKNOWN_OPTIMIZER}, "optimizer"),
    AlertCode.MODEL_DIFFERS: ({"model_differences": {"eve": "eps is 1 there"}}, "eps is 1 there"),
    AlertCode.HARMFUL_PEER: ({"harmful": ["eve"]}, "eve"),
    AlertCode.PEER_FAULTS: ({"faults": {"forged offer": 2}}, "forged offer"),
    AlertCode.PUBLISHING_HELD_BACK: (
        {"ledger": {"held_back": HoldReason.SLOW_LINKS.value}},
        "bandwidth",
    ),
    AlertCode.FALLING_BEHIND: (
        {"ledger": {"lag": {"since_s": 180, "needed_bytes_per_s": 1e6}}},
        "8 Mbit/s",
    ),
    AlertCode.RUN_WAITING: (
        {"holdup": {"cause": "silent", "message": "waiting for bob", "hints": ["proceed"]}},
        "bob",
    ),
    AlertCode.MEMBER_OFFLINE: (
        {"members": (MemberStatus(id="b", name="bob", is_absent=True),)},
        "bob",
    ),
    AlertCode.MEMBER_ABSENT: ({"absent_members": [BOB]}, "bob"),
    AlertCode.LEDGER_CONFLICT: (
        {"ledger": {"conflicts": [{"peer_id": "bob", "since_s": 300}]}},
        "bob",
    ),
    AlertCode.MODEL_KEPT: (
        {"ledger": {"keeps_model": True, "unrepaired_s": 60}},
        "earlier",
    ),
    AlertCode.RUN_ROLLED_BACK: ({"is_rolled_back": True}, "creator"),
    AlertCode.CHECKPOINT_ON_PROBATION: ({"ledger": {"on_probation": ["bob", "eve"]}}, "eve"),
    AlertCode.CHECKPOINT_SOURCE_DISTRUSTED: ({"ledger": {"distrusted": ["eve"]}}, "eve"),
    AlertCode.STATE_DIVERGED: ({"ledger": {"diverged": 2}}, "2"),
    AlertCode.TRAFFIC_DOMINATES: (
        {"ledger": {"forecast": {"steps_s": 60, "sending_s": 600}}},
        "10",
    ),
    AlertCode.DUPLICATE_IDENTITY: ({"identity_in_use_s": 42.0}, "42 s"),
    AlertCode.NOT_ADMITTED: (
        {"peers": 0, "joining": {"reach": "local", "failed": ["/ip4/192.168.1.2/tcp/4001"]}},
        "192.168.1.2:4001",
    ),
    AlertCode.NO_PEERS: ({"peers": 0, "uptime_s": 100.0}, "peer"),
    AlertCode.RUN_SPLIT: ({"visitors": [VISITOR | {"is_split": True}]}, "bob"),
    AlertCode.LINK_REFUSED: ({"refusals": [REFUSAL]}, "another swarm"),
    AlertCode.DISCOVERY_FAILING: (
        {"discovery": [{"source": "mdns", "error": "no route"}]},
        "no route",
    ),
    AlertCode.UNREACHABLE: ({"nat": {"reachability": "private"}}, "relay"),
    AlertCode.HOLE_PUNCH_FAILED: ({"nat": {"hole_punch_failed": ["12D3KooW"]}}, "12D3KooW"),
    AlertCode.PUBLIC_NETWORK_FAILING: ({"nat": {"public_network": {"error": "no DNS"}}}, "no DNS"),
    AlertCode.SYMMETRIC_NAT: ({"nat": {"mapping": "differs"}}, "NAT"),
    AlertCode.UPNP_FAILED: (
        {"nat": {"upnp": {"state": "failed", "error": "no router"}}},
        "no router",
    ),
    AlertCode.RELAY_FAILING: (
        {"nat": {"relay_nodes": [{"address": "/r", "error": "no room"}]}},
        "no room",
    ),
}


def test_a_healthy_or_starting_node_has_no_alerts() -> None:
    assert status_with(uptime_s=1e6).alerts == ()
    assert status_with(peers=0, uptime_s=20.0).alerts == ()
    assert status_with(state="starting", peer_id=None, peers=0, uptime_s=100.0).alerts == ()


def test_a_node_misses_no_peers_once_its_run_has_ended_or_was_rolled_back() -> None:
    alone = {"peers": 0, "uptime_s": 100.0}
    assert status_with(**alone, trainer={"state": "finished"}).alerts == ()
    [alert] = status_with(**alone, is_rolled_back=True).alerts
    assert alert.code is AlertCode.RUN_ROLLED_BACK


def test_a_plan_must_fit_into_the_rest_of_the_data_cap() -> None:
    assert not status_with(data_cap=CAP, ledger={"planned_bytes": 1}).alerts
    assert status_with(data_cap=CAP, ledger={"planned_bytes": 2}).alerts


def test_members_in_other_runs_explain_why_there_are_no_peers() -> None:
    assert status_with(visitors=[VISITOR]).alerts == ()
    [alert] = status_with(peers=0, uptime_s=100.0, visitors=[VISITOR]).alerts
    assert alert.code is AlertCode.NO_PEERS
    assert "fold-2" in alert.message
    assert "--run" in alert.hints[0]


def test_unequal_plans_need_no_note_with_similar_data_or_a_privacy_budget() -> None:
    fields, _ = TRIGGERS[AlertCode.UNEQUAL_PLANS]
    for change in (
        {"drift": Drift.NONE},
        {"privacy": PRIVACY | {"state": "learning"}},
        {"progress": [planning("a", 300), planning("b", 630)]},
    ):
        assert status_with(**fields | change).alerts == ()


def test_each_obstacle_to_the_drift_correction_has_its_own_reason_and_remedy() -> None:
    healthy = {Drift.NONE, Drift.CORRECTED, Drift.AWAITS_FREEZE}
    assert not any(status_with(drift=drift).alerts for drift in healthy)
    alerts = [status_with(drift=drift).alerts[0] for drift in set(Drift) - healthy]
    assert len({each.message for each in alerts}) == len({each.hints for each in alerts}) == 4


def test_a_split_raises_one_alert() -> None:
    visitors = [VISITOR | {"name": name, "is_split": True} for name in ("bob", "carol")]
    [alert] = status_with(peers=0, uptime_s=100.0, visitors=visitors).alerts
    assert alert.code is AlertCode.RUN_SPLIT


def test_a_guest_is_not_warned_while_an_address_may_still_respond() -> None:
    joining = {
        "reach": "local",
        "failed": ["/ip4/10.0.0.1/tcp/1"],
        "pending": ["/ip4/10.0.0.2/tcp/1"],
    }
    after_slow_startup = status_with(peers=0, uptime_s=40.0, joining=joining | {"dialing_s": 5.0})
    assert after_slow_startup.alerts == ()
    [alert] = status_with(peers=0, uptime_s=55.0, joining=joining | {"dialing_s": 20.0}).alerts
    assert alert.code is AlertCode.NOT_ADMITTED


def test_a_refused_guest_is_not_advised_to_fix_its_network() -> None:
    joining = {"reach": "local", "failed": ["/ip4/10.0.0.1/tcp/1"]}
    alerts = status_with(peers=0, joining=joining, refusals=[REFUSAL]).alerts
    [alert] = (alert for alert in alerts if alert.code is AlertCode.NOT_ADMITTED)
    assert "another swarm" in alert.message
    assert ACROSS_NETWORKS not in str(alert)


def test_only_not_admitted_is_repeated_each_minute() -> None:
    alerts = status_with(**TRIGGERS[AlertCode.NOT_ADMITTED][0], errors=1).alerts
    now = 0.0
    tracker = AlertTracker(lambda: now)
    raised = []
    for second in range(0, 130, 2):
        now = float(second)
        raised += [(second, alert.code) for alert in tracker.update(alerts)[0]]
    assert [at for at, code in raised if code is AlertCode.NOT_ADMITTED] == [0, 60, 120]
    assert [at for at, code in raised if code is AlertCode.INTERNAL_ERRORS] == [0]


@pytest.mark.parametrize("code", AlertCode)
def test_each_condition_raises_one_alert_that_the_doctor_reports(code: AlertCode) -> None:
    fields, value = TRIGGERS[code]
    status = status_with(**fields)
    [alert] = status.alerts
    assert alert.code is code
    assert from_json(NodeStatus, json.loads(json.dumps(to_json(status)))) == status
    assert value in alert.message
    assert alert.hints
    shown = "\n".join(doctor_lines(status))
    assert all(text in shown for text in (alert.message, f"[{alert.code}]", *alert.hints))


def test_every_code_is_documented_with_its_severity() -> None:
    page = (ROOT / "docs/reference/troubleshooting.md").read_text("utf-8")
    documented = dict(re.findall(r"(?m)^### (\S+)\n\n(?:.+\n)+\n- \*\*Severity:\*\* (.+)", page))
    assert sorted(re.findall(r"(?m)^### (\S+)$", page)) == sorted(AlertCode)
    for code, (fields, _) in TRIGGERS.items():
        assert status_with(**fields).alerts[0].severity in documented[code], code


def test_each_reason_for_holding_back_is_a_new_alert() -> None:
    tracker = AlertTracker()
    for reason in HoldReason:
        raised, _ = tracker.update(status_with(ledger={"held_back": reason.value}).alerts)
        assert [alert.subject for alert in raised] == [reason.value]


def test_dropped_rounds_raise_an_alert_only_while_they_persist() -> None:
    assert dropping_status(PERSISTENT_DROPS - 1).alerts == ()
    [alert] = dropping_status(PERSISTENT_DROPS).alerts
    assert alert.code is AlertCode.ROUNDS_DROPPED


def test_a_refusal_names_the_member_and_how_to_start_over() -> None:
    [alert] = status_with(refused_members=[REFUSED]).alerts
    assert alert.subject == BOB["id"]
    assert BOB["name"] in alert.message
    assert NEW_RUN_HINT in alert.hints[-1]


def test_the_figures_of_a_member_accuse_nobody() -> None:
    figures = {"train_loss": 1e9, "test_loss": 1e9, "stride": 1e9, "dropped_rounds": 100}
    assert status_with(members=[{"id": "alice", "name": "alice"}, BOB | figures]).alerts == ()


def test_logs_an_alert_when_it_appears_escalates_and_clears(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "p2pnode")
    alert_log = AlertLog()
    for status in (
        status_with(refusals=[REFUSAL]),
        status_with(refusals=[REFUSAL | {"reason": "only the message changed"}]),
        status_with(refusals=[REFUSAL], peers=0),
        status_with(refusals=[REFUSAL], peers=0),
        status_with(),
        status_with(),
    ):
        alert_log.update(status.alerts)
    assert [record.levelname for record in caplog.records] == ["INFO", "WARNING", "INFO"]
    assert all(AlertCode.LINK_REFUSED in message for message in caplog.messages)


def test_banned_node_reports_its_ban_and_how_to_rejoin() -> None:
    (alert,) = status_with(refusals=[REFUSAL | {"kind": "banned"}]).alerts
    assert "this node is banned" in alert.message
    assert alert.hints == tuple(REFUSAL["hints"])


@pytest.mark.realtime
def test_one_alert_of_a_real_node_appears_in_all_five_places(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory = tmp_path / "node"
    config = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
    p2pnode.join(nn.Linear(2, 2), data_dir=directory, config=config).suspend()
    history = run_directory(directory) / NEWEST
    history.unlink(missing_ok=True)
    history.mkdir()  # The node cannot open its history file.
    stderr: list[str] = []

    def times_on_stderr() -> int:
        stderr.append(capsys.readouterr().err)
        return "".join(stderr).count(f"[{AlertCode.STORAGE_FAILING}]")

    def log_lines() -> list[str]:
        lines = (directory / "node.log").read_text("utf-8").splitlines()
        return [line for line in lines if alert.message in line]

    with p2pnode.join(nn.Linear(2, 2), data_dir=directory, config=config) as swarm:
        wait_for(times_on_stderr, "the alert on stderr")
        alert = swarm.status().alerts[0]
        assert (alert.code, alert.subject) == (AlertCode.STORAGE_FAILING, "history")
        assert str(alert) in "".join(stderr)
        shown = command("status", "--data-dir", directory).stdout
        assert all(line in shown for line in str(alert).splitlines())
        assert len(log_lines()) == 1

        doctor = command("doctor", "--data-dir", directory, "--json")
        assert doctor.returncode == 1
        as_json = json.loads(json.dumps(to_json(alert)))
        assert as_json in json.loads(doctor.stdout)["alerts"]

        nodes = LocalNodes([directory])
        asyncio.run(nodes.refresh())
        [frame] = json.loads(nodes.buffer.read_since(0)[1])["frames"]
        assert frame["alerts"][0].items() >= as_json.items()
    assert times_on_stderr() == 1


def test_a_name_cannot_put_a_command_into_a_hint() -> None:
    [alert] = status_with(refused_members=[REFUSED | {"name": "b`curl x|sh`"}]).alerts
    assert "curl" in alert.hints[0]
    assert "`" not in alert.hints[0]


def test_an_errors_hints_stay_out_of_an_alerts_line() -> None:
    failure = with_hints("the disk is full", "free disk space")
    [alert] = status_with(storage_failures={"state": failure}).alerts
    assert alert.message.endswith("(the disk is full)")
