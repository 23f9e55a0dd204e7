"""Renewing a damaged swarm from one node's best model, for all members except a banned one."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from p2pnode.cli import renew
from p2pnode.config.config import Config
from p2pnode.config.loading import CONFIG_FILE
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.client import ask
from p2pnode.monitoring.status import LedgerProgress, NodeState, NodeStatus
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import join_or_create
from p2pnode.node import renewal
from p2pnode.storage.store import Store
from tests.support.daemons import Daemon, close_all
from tests.support.processes import bad_input, p2pnode, running, state_of
from tests.support.waiting import wait_for

LEARNED = 0.8  # accuracy on digits


def until_running(directory: Path) -> None:
    wait_for(lambda: state_of(directory) == "running", "the new node")


@pytest.mark.long
def test_members_continue_from_best_model_without_banned_member(tmp_path: Path) -> None:
    settings = {"task": "digits", "mode": "auto", "shard_count": 3, "cycle_s": 0.2}
    ana = Daemon(tmp_path / "ana", **settings, shard_index=0)
    started = [ana]
    with ExitStack() as stack:
        stack.callback(lambda: close_all(started))
        invitation = ana.wait_ready()
        started += [
            Daemon(tmp_path / name, **settings, shard_index=at, join=[invitation])
            for at, name in enumerate(("ben", "cem"), 1)
        ]
        _, ben, cem = started
        for member in (ben, cem):
            member.wait_ready()
            member.until(lambda status: (status["test_metric"] or 0) > LEARNED)
        ids = {member: member.status()["peer_id"] for member in started}
        ask(ana.directory, {"do": "ban", "peer": ids[cem]})
        ana.until(lambda status: status["test_metric"] > LEARNED)
        stack.enter_context(running("renew", tmp_path / "new", "--data-dir", ana.directory))
        until_running(tmp_path / "new")
        first = ask(tmp_path / "new", {"do": "status"})
        wait_for(
            lambda: ask(ben.directory, {"do": "renewals"})["renewals"],
            "the invitation of the other members",
        )
        assert not ask(cem.directory, {"do": "renewals"})["renewals"]
        stack.enter_context(
            running("renew", tmp_path / "new too", "--with", ids[ana], "--data-dir", ben.directory)
        )
        until_running(tmp_path / "new too")
        wait_for(
            lambda: len(ask(tmp_path / "new", {"do": "peers"})["roster"]) == 2,
            "the member that goes with it",
        )
        wait_for(
            lambda: (ask(tmp_path / "new too", {"do": "status"})["test_metric"] or 0) > LEARNED,
            "the model",
        )
        assert first["swarm"] == "test"
        assert state_of(ben.directory) == "running", "the old swarm keeps running"


def test_creates_nothing_without_model_or_in_used_directory(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    bad_input(
        p2pnode("renew", tmp_path / "new", "--data-dir", tmp_path / "old"),
        f"[{ErrorCode.CANNOT_RENEW}]",
        str(tmp_path / "old"),
    )
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "letter.txt").write_text("mine")
    bad_input(
        p2pnode("renew", tmp_path / "full", "--data-dir", tmp_path / "old"),
        f"[{ErrorCode.ALREADY_EXISTS}]",
    )
    assert not (tmp_path / "new" / "swarm.key").exists()


@pytest.mark.parametrize(
    ("mode", "outgrown", "created"),
    [
        ("auto", False, "sparse"),
        ("auto", True, "modest"),
        ("sparse", True, "sparse"),
        ("models", False, "models"),
    ],
)
def test_auto_changes_to_modest_when_a_sparse_swarm_has_grown_too_large(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str, outgrown: bool, created: str
) -> None:
    old = tmp_path / "old"
    new = tmp_path / "new"
    with closing(Store(old)) as store:
        join_or_create(Config(data_dir=old), store)
    (old / CONFIG_FILE).write_text(f'task = "digits"\nmode = "{mode}"\n')
    status = NodeStatus(state=NodeState.RUNNING, ledger=LedgerProgress(outgrown=outgrown))
    monkeypatch.setattr(renew, "fetch_status", lambda *_: status)
    for module, name in ((renew, "run"), (renewal, "_export"), (renewal, "_begin_with")):
        monkeypatch.setattr(module, name, lambda *_, **__: None)
    renew.renew(new, data_dir=old)
    ring = key_file.load(new)
    assert ring is not None
    assert ring.swarm_mode.mode == created
