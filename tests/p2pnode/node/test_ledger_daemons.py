"""Daemon processes that exchange gradients over libp2p on loopback, killed at random times.

Set `P2PNODE_KILLS=50` for the full kill test.
"""

import json
import os
import random
import re
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.storage.runs import read_runs
from tests.support.commands import command
from tests.support.core import identity
from tests.support.daemons import STOP_IDLE_S_MAX, TASK, Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import COME_S

KILLS = int(os.environ.get("P2PNODE_KILLS", "2"))
# Maximum delay from new entries to a kill: a few rounds, and two or three runs.
MOMENT_S = 0.6
SCALARS: dict[str, Any] = {
    "mode": "scalars",
    "local_steps": 5,
    "cycle_s": 0.02,
    "task": TASK,
    "evaluate_every_s": 5,
}


@pytest.fixture
def daemon(start_daemon: Callable[..., Daemon]) -> Callable[..., Daemon]:
    return partial(start_daemon, kind=ForkedDaemon, **SCALARS)


def peer_entries(status: dict[str, Any]) -> int:
    """Return how many of the other daemon's entries this daemon's status reports."""
    return (
        int(status["ledger_entries"])
        - int(status["ledger"]["own_steps"])
        + int(status["ledger"]["unpublished"])
    )


def steps_of(directory: Path, seconds: float = COME_S) -> int:
    """Return the number of entries that the daemon has computed, once it reports it."""
    end = time.monotonic() + seconds
    while True:
        with suppress(NotRunning, TimeoutError):
            ledger = fetch_status(directory).ledger
            if ledger is not None:  # It is None while the daemon starts.
                return ledger.own_steps
        assert time.monotonic() < end, "no daemon"
        time.sleep(0.02)


@pytest.mark.long
@pytest.mark.timeout(120 + 30 * KILLS)
def test_killed_daemon_recovers_entries_from_peer(
    daemon: Callable[..., Daemon],
) -> None:
    rng = random.Random(KILLS)
    peer = daemon("peer")
    invitation = peer.wait_ready()
    held = 0
    for kill in range(KILLS):
        victim = daemon("victim", join=[invitation], shard_index=1)
        if kill % 5 == 4:  # during startup
            time.sleep(rng.uniform(0, 1))
        else:
            before = steps_of(victim.directory)
            while steps_of(victim.directory) <= before:
                time.sleep(0.01)
            time.sleep(rng.uniform(0, MOMENT_S))
        victim.end(9)
        status = peer.status()
        assert peer_entries(status) >= held, "what it had published stays"
        held = peer_entries(status)
    last = daemon("victim", join=[invitation], shard_index=1)
    last.wait_ready()
    last.until(lambda status: status["ledger"]["own_steps"] > held)
    for running in (peer, last):
        assert json.loads(command("pause", "--data-dir", running.directory, "--json").stdout) == {
            "paused": True
        }
    ends = [
        running.until(
            lambda status: status["ledger"]["settled"] and status["ledger"]["authors"] == 2
        )
        for running in (peer, last)
    ]
    while len({end["state_digest"] for end in ends}) > 1:
        time.sleep(0.05)
        ends = [
            running.until(lambda status: status["ledger"]["settled"]) for running in (peer, last)
        ]
    assert len({end["ledger_digest"] for end in ends}) == 1
    steps = ends[1]["ledger"]["own_steps"]
    assert peer_entries(ends[0]) == steps >= held, "its entries of all starts are known to both"
    assert re.search(
        r"gradients +[\d,]+ from 2 ", command("status", "-v", "--data-dir", last.directory).stdout
    )
    assert "learning" in command("resume", "--data-dir", last.directory).stderr
    last.until(lambda status: status["ledger"]["own_steps"] > steps)
    assert last.end() < STOP_IDLE_S_MAX
    assert peer.end() < STOP_IDLE_S_MAX


@pytest.mark.long
def test_daemons_switch_runs_on_one_invitation(daemon: Callable[..., Daemon]) -> None:
    def restart(node: Daemon, **settings: Any) -> Daemon:
        node.end()
        node = daemon(node.directory.name, **settings)
        node.wait_ready()
        return node

    def wait_for_both_authors(node: Daemon, run: str) -> None:
        status = node.until(lambda status: status["ledger"]["authors"] == 2)
        assert (status["run"], status["faults"], status["errors"]) == (run, {}, 0)

    ann = daemon("ann", run="first")
    bob = daemon("bob", join=[ann.wait_ready()], shard_index=1)
    bob.wait_ready()
    for node in (ann, bob):
        wait_for_both_authors(node, "first")

    ann = restart(ann, run="second")
    stranger = peer_text(identity(9).peer)
    ask(ann.directory, {"do": "ban", "peer": stranger, "force": True})
    assert bob.until(lambda status: status["banned"])["run"] == "first"
    status = ann.until(lambda status: status["ledger_entries"])
    assert (status["peers"], status["ledger"]["authors"]) == (0, 1)

    bob = restart(bob, run="second", shard_index=1)
    for node in (ann, bob):
        wait_for_both_authors(node, "second")
    assert bob.status()["banned"] == [stranger]

    bob.end()
    ann = restart(ann, run="first")
    wait_for_both_authors(ann, "first")  # Bob's entries come from the disk.
    assert [run.name for run in read_runs(ann.directory)] == ["second", "first"]
