"""Trains a swarm of real processes on this machine: each member is a script with its own node.

The members' messages go to stderr. Unlike a simulation, a run depends on the machine's load.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.common.meeting import POLL_S, Meeting
from p2pnode.config.loading import child_environment
from p2pnode.protocols.encoding.tensors import State


def run_members(script: str, run_json: str, *, members: int) -> list[tuple[State, int]]:
    """Run a process for each member, and return their models and the bytes that they received.

    Args:
        script: A module whose arguments are the directory and index of a `Meeting`, and `run_json`.
        run_json: The settings of the run.
        members: Number of members.

    Raises:
        RuntimeError: A member has failed.
    """
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        meetings = [Meeting(Path(directory), index, members) for index in range(members)]
        processes = []
        for meeting in meetings:
            meeting.own_directory.mkdir()
            processes.append(_start(stack, script, directory, str(meeting.index), run_json))
        _wait_for_success(processes)
        return [meeting.load_outcome() for meeting in meetings]


def _start(stack: ExitStack, script: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Start a member, which is killed when `stack` closes. Its node then stops by itself."""
    process = subprocess.Popen(
        [sys.executable, "-m", script, *arguments],
        stdout=subprocess.DEVNULL,
        env=child_environment() | {"OMP_NUM_THREADS": "1"},
    )
    stack.enter_context(process)
    stack.callback(process.kill)
    return process


def _wait_for_success(members: list[subprocess.Popen[bytes]]) -> None:
    while True:
        statuses = [member.poll() for member in members]
        if any(statuses):
            raise RuntimeError(f"a member has failed; the exit statuses are {statuses}")
        if None not in statuses:
            return
        time.sleep(POLL_S)
