"""`p2pnode doctor` with real nodes."""

import errno
import json
import os
import sys
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pnode
from p2pnode.cli.render import ExitStatus
from p2pnode.config.invitation import decode, encode
from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.status.alerts import AlertCode
from p2pnode.status.link_failures import LinkFailure
from tests.support.commands import command
from tests.support.forked_daemons import ForkedDaemon
from tests.support.processes import running
from tests.support.waiting import wait_for

LOOPBACK = "/ip4/127.0.0.1/tcp/0"
LOCAL = {"listen": [LOOPBACK], "mdns": False, "upnp": False}
GUEST_SCRIPT = f"""
import sys, torch, p2pnode
p2pnode.join(torch.nn.Linear(2, 2), invitation=sys.argv[1], data_dir=sys.argv[2], config={LOCAL})
"""
REFUSED = os.strerror(errno.ECONNREFUSED)


def daemon(directory: Path, *invitations: str) -> closing[ForkedDaemon]:
    return closing(ForkedDaemon(directory, join=invitations, cycle_s=1))


def doctor(directory: Path) -> tuple[int, dict[str, Any]]:
    done = command("doctor", "--data-dir", directory, "--json")
    return done.returncode, json.loads(done.stdout)


def wait_until(directory: Path, field: str) -> None:
    """Wait until the node answers, and a field of its status is set."""

    def is_set() -> bool:
        with suppress(NotRunning):
            return bool(getattr(fetch_status(directory), field))
        return False

    wait_for(is_set, field)


def invite(directory: Path) -> str:
    wait_until(directory, "peer_id")
    return str(ask(directory, {"do": "invite"})["invitation"])


@pytest.mark.realtime
def test_says_how_to_start_a_node_and_creates_nothing(tmp_path: Path) -> None:
    done = command("doctor", "--data-dir", tmp_path / "node")
    assert done.returncode == ExitStatus.NOT_RUNNING
    assert "p2pnode run" in done.stderr
    assert not (tmp_path / "node").exists()


@pytest.mark.long
def test_guest_fails_while_its_inviter_is_offline_and_passes_once_linked(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    with daemon(ann) as inviter:
        invitation = invite(ann)
        assert doctor(ann)[0] == ExitStatus.OK
        [address] = fetch_status(ann).addresses
        inviter.end()

    with daemon(bob, invitation):
        wait_until(bob, "failed_dials")
        status, report = doctor(bob)
        [dial] = report["failed_dials"]
        assert (status, report["ok"]) == (ExitStatus.FAILED, False)
        assert (dial["address"], dial["reason"]) == (address, REFUSED)
        text = command("doctor", "--data-dir", bob).stdout
        assert (address in text, REFUSED in text, invitation in text) == (True, True, False)

        with daemon(ann):
            wait_until(bob, "peers")
            status, report = doctor(bob)
            assert (status, report["failed_dials"]) == (ExitStatus.OK, [])
            assert AlertCode.NOT_ADMITTED not in {alert["code"] for alert in report["alerts"]}


@pytest.mark.long
def test_reports_the_dials_of_a_script_that_is_waiting_in_join(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    with p2pnode.join(nn.Linear(2, 2), data_dir=ann, config=LOCAL) as creator:
        invitation = creator.invite()
    with running(invitation, bob, command=(sys.executable, "-c", GUEST_SCRIPT)):
        wait_until(bob, "failed_dials")
        status, report = doctor(bob)
    assert (status, report["state"]) == (ExitStatus.FAILED, "starting")
    assert [dial["reason"] for dial in report["failed_dials"]] == [REFUSED]
    assert report["addresses"]


@pytest.mark.long
def test_reports_that_the_inviter_refuses_the_invitation(tmp_path: Path) -> None:
    ann = tmp_path / "ann"
    bob = tmp_path / "bob"
    with daemon(ann):
        genuine = decode(invite(ann))
        forged = replace(genuine, secret=bytes(len(genuine.secret)))
        with daemon(bob, encode(forged)):
            wait_until(bob, "failed_dials")
            status, report = doctor(bob)
    assert status == ExitStatus.FAILED
    assert [dial["reason"] for dial in report["failed_dials"]] == [LinkFailure.NOT_ADMITTED]
