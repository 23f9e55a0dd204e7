"""What a training script reports on stderr, from the invitation to the summary."""

import copy
import logging
import math
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.config.invitation import find_invitations
from p2pnode.errors import ErrorCode
from p2pnode.ipc.calls import Notice
from p2pnode.ipc.codec import encode_frame
from p2pnode.ipc.processes import JOIN_VARIABLE
from p2pnode.loop.link.joining import find_invitation
from p2pnode.loop.sessions.metrics import METRICS_MAX, ReportedMetrics
from p2pnode.loop.watches.change_watch import (
    MODEL_UNCHANGED,
    UNCHANGED_STEPS_MAX,
    WATCH_INTERVAL_STEPS,
    ChangeWatch,
)
from p2pnode.storage import history
from p2pnode.storage.database import STATE_FILE
from p2pnode.storage.store import Store
from tests.p2pnode.loop.joining import replace_node_program, spawn
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.invitations import INVITATION
from tests.support.processes import environment
from tests.support.sites import (
    ALONE,
    INPUTS,
    LABELS,
    Captured,
    Site,
    network,
    take_step,
    train_until,
)
from tests.support.sparse_loop import disable_stride_limit
from tests.support.waiting import wait_for

NEVER_CLOSED = f"""
import sys, torch, p2pnode
model = torch.nn.Linear(4, 2)
swarm = p2pnode.join(model, steps=float("inf"), data_dir=sys.argv[1], config={ALONE})
for _ in range(20):
    swarm.step(1.0)
raise ValueError("a bug in the script")
"""


# The invitation


@pytest.mark.long
def test_members_run_the_same_script_with_the_invitation_in_the_environment(
    ann: Site, capsys: Captured, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable_stride_limit(monkeypatch)
    caplog.set_level(logging.DEBUG, "p2pnode")

    def start(site: Site) -> p2pnode.Swarm:
        return site.join(math.inf, swarm="greenhouse", continue_finished=True)

    def have_met() -> bool:
        return [peer.name for peer in creator.status().contributors] == ["bob"]

    bob = Site(ann.directory.with_name("bob"))
    with start(ann) as creator:
        [invitation] = re.findall(rf"export {JOIN_VARIABLE}=(\w+)", capsys.readouterr().err)
        monkeypatch.setenv(JOIN_VARIABLE, invitation)
        with start(bob):
            train_until((ann, bob), have_met, "an update from bob")
            creator.close()
            stderr = capsys.readouterr().err
    assert f"p2pnode: {creator.outcome}\n" in stderr
    assert not find_invitations(stderr + caplog.text)

    # The creator runs again in a shell that has the variable.
    capsys.readouterr()
    with start(ann) as again:
        assert again.steps == creator.steps
    stderr = capsys.readouterr().err
    assert not find_invitations(stderr), "somebody has joined"
    assert "warning" not in stderr


@pytest.mark.parametrize(
    ("argument", "variable", "swarm", "expected"),
    [
        (None, "", "field", (None, "field")),
        ("", " \n", "field", (None, "field")),
        ("", f" '{INVITATION}'\n", "default", (INVITATION, "greenhouse")),
        (INVITATION, "anything", "greenhouse", (INVITATION, "greenhouse")),
    ],
)
def test_argument_overrides_the_variable_and_blank_values_are_ignored(
    argument: str | None,
    variable: str,
    swarm: str,
    expected: tuple[str | None, str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv(JOIN_VARIABLE, variable)
    assert find_invitation(argument, swarm) == expected


def test_an_invitation_does_not_lead_a_script_into_a_swarm_of_another_name(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with raises(ErrorCode.WRONG_SWARM, "invitation"):
        p2pnode.join(network(), "greenhouse-fold-2", invitation=INVITATION)
    monkeypatch.setenv(JOIN_VARIABLE, INVITATION)
    with raises(ErrorCode.WRONG_SWARM, JOIN_VARIABLE):
        p2pnode.join(network(), "greenhouse-fold-2")


# Alerts and other warnings


@pytest.mark.realtime
def test_a_notice_of_the_node_cannot_control_the_terminal(
    tmp_path: Path, capsys: Captured, monkeypatch: pytest.MonkeyPatch
) -> None:
    frame = encode_frame(["event", "Notice", Notice("one\x1btwo\nthree")])
    source = f"import os, sys; os.write(int(sys.argv[1]), {frame!r})"
    replace_node_program(source, tmp_path, monkeypatch)
    spawn(tmp_path).stop()
    assert capsys.readouterr().err == "p2pnode: one two three\n"


# The last line


@pytest.mark.long
def test_a_script_that_crashes_without_close_gets_warnings_and_a_last_line(tmp_path: Path) -> None:
    Store(tmp_path / "node").close()
    (tmp_path / "node" / STATE_FILE).write_bytes(b"damaged" * 1000)
    script = [sys.executable, "-c", NEVER_CLOSED, str(tmp_path / "node")]
    stderr = subprocess.run(
        script, env=environment(), capture_output=True, text=True, check=False
    ).stderr
    assert stderr.count(f"{STATE_FILE} ") == 1, "the node only logs this"
    assert stderr.endswith(f"{p2pnode.Outcome(reason=p2pnode.OutcomeReason.INTERRUPTED)}\n")


# A model that doesn't change


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize(
    ("trained_steps", "period", "warnings"), [(0, 1, 1), (50, 1, 1), (10**6, 1, 0), (10**6, 64, 0)]
)
def test_warns_once_if_only_peers_change_the_model(
    dtype: torch.dtype,
    trained_steps: int,
    period: int,
    warnings: int,
    capsys: Captured,
) -> None:
    """The loop changes one weight every `period` steps, until it has taken `trained_steps`."""
    torch.manual_seed(0)
    model = nn.Linear(3, 1, dtype=dtype)
    watch = ChangeWatch(model, {"weight", "bias"})
    for step in range(2 * WATCH_INTERVAL_STEPS + UNCHANGED_STEPS_MAX):
        if step < trained_steps and step % period == 0:
            model.weight.data[0, 0] = step % 7
        watch.before_exchange()
        model.bias.data.normal_()
        watch.after_exchange()
    assert capsys.readouterr().err.count(MODEL_UNCHANGED) == warnings


@pytest.mark.parametrize("trained_steps", [0, 1])
def test_warns_within_a_short_plan_unless_it_has_converged(
    trained_steps: int, capsys: Captured
) -> None:
    model = nn.Linear(3, 1)
    nn.init.zeros_(model.weight)
    watch = ChangeWatch(model, {"weight", "bias"}, plan=20)
    for _ in range(20):
        watch.after_exchange()
        model.weight.data[0, 0] = trained_steps
        watch.before_exchange()
    assert (MODEL_UNCHANGED in capsys.readouterr().err) == (not trained_steps)


# Metrics


@pytest.mark.long
def test_reports_a_trained_copy_and_shows_every_metric_by_name(
    tmp_path: Path, capsys: Captured
) -> None:
    model = network()
    directory = tmp_path / "node"
    config = {**ALONE, "evaluate_every_s": 0.1, "metrics": ["prometheus:127.0.0.1:0"]}
    with p2pnode.join(model, steps=math.inf, data_dir=directory, config=config) as swarm:
        with swarm.shared() as report:
            report.update({"val/dice": 0.8125, "accuracy": 93.1})
        with swarm.shared() as report:
            report.update({"auc": float("nan"), "f1": torch.tensor(0.5)})
        other = copy.deepcopy(model)
        optimizer = torch.optim.SGD(other.parameters(), 0.05)
        for _ in range(UNCHANGED_STEPS_MAX + 1):
            take_step(swarm, optimizer, nn.functional.cross_entropy(other(INPUTS), LABELS))

        def is_in_history() -> bool:
            swarm.step()
            return any("f1" in row.get("metrics", {}) for row in history.read(swarm.run.directory))

        wait_for(is_in_history, "the metrics")
        [url] = re.findall(r"http://\S+/metrics", (directory / "node.log").read_text())

        def is_served() -> bool:
            swarm.step()
            with build_opener(ProxyHandler({})).open(url) as response:
                return b"p2pnode_reported_val_dice 0.8125" in response.read()

        wait_for(is_served, "the metric in a sink")
        status = swarm.status()
        shown = command("status", "--data-dir", directory).stdout
        with swarm.shared() as report:
            report.update({"精度": 0.125, "損失": 0.25, "val_dice": 0.375})

        def are_served_apart() -> bool:
            swarm.step()
            with build_opener(ProxyHandler({})).open(url) as response:
                values = re.findall(rb"(?m)^p2pnode_reported_\w+ (.*)", response.read())
            return {b"0.8125", b"0.125", b"0.25", b"0.375"} <= set(values)

        wait_for(are_served_apart, "metrics whose names look alike in ASCII")
    assert status.reported_metrics == {"val/dice": 0.8125, "accuracy": 93.1, "auc": None, "f1": 0.5}
    assert "val/dice 0.8125" in shown
    assert "93.1 %" in shown
    stderr = capsys.readouterr().err
    assert stderr.count(MODEL_UNCHANGED) == 1


def test_names_a_metric_that_it_cannot_show(capsys: Captured) -> None:
    metrics = ReportedMetrics()
    for _ in range(2):
        metrics.update({"per_class": torch.ones(3), "f1": torch.ones(1, requires_grad=True)})
    assert metrics.values == {"f1": 1.0}
    assert capsys.readouterr().err.count("per_class") == 1
    metrics.update({f"class {number}": 0.5 for number in range(1000)})
    assert len(metrics.values) == METRICS_MAX
