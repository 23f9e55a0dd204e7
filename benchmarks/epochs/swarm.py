"""Runs a workload's script for each member, in a process with its own node, and times the run.

The processes are forks, which inherit the imports and the data. Both would otherwise take most of
a run's CPU time. Limit torch to one thread before it computes, because forks lack its threads.
"""

from __future__ import annotations

import importlib
import multiprocessing
import os
import pickle
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path

import torch
import torch._dynamo  # Optimizers import it, which takes seconds.
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.common.meeting import LOOPBACK, POLL_S
from benchmarks.epochs.member import Clock, Member
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.workloads import Workload
from p2pnode.protocols.encoding.tensors import State

SLOWNESS = (1.0, 2.0, 1.0, 1.5, 1.0)  # The relative durations of the members' steps.
RUN_S_MAX = 600.0
INVITATION = re.compile(r" *export P2PNODE_JOIN=(\S+)\n")

Script = Callable[[nn.Module, Member], None]


@dataclass(frozen=True, slots=True)
class Result:
    """What a member's script ends with, and the lines that it has printed."""

    state: State
    clock: Clock
    printed: list[str]


def step_durations(workload: Workload, sites: Sites) -> list[float]:
    """Return each member's seconds per step. The one that trains longest has `workload.step_s`."""
    plans = [workload.plan(data) for data in sites.training]
    slowest = max(range(len(plans)), key=lambda index: plans[index] * SLOWNESS[index])
    return [workload.step_s * slowness / SLOWNESS[slowest] for slowness in SLOWNESS[: len(plans)]]


def train_together(workload: Workload, sites: Sites, seed: int) -> tuple[list[Result], list[State]]:
    """Start the creator, and then the other members with the invitation that it prints.

    Returns:
        The members' results, and the contents of the files that their scripts have saved.

    Raises:
        RuntimeError: A member has failed, or the run takes more than `RUN_S_MAX`.
    """
    script = importlib.import_module(f"benchmarks.epochs.{workload.script}")
    durations = step_durations(workload, sites)
    with tempfile.TemporaryDirectory() as root, ExitStack() as stack:
        forks = Forks(stack)
        invitation = None
        directories = [Path(root, f"member{index}") for index in range(len(durations))]
        for index, directory in enumerate(directories):
            member = Member(
                workload=workload,
                training=sites.training[index],
                validation=sites.validation[index],
                arguments={
                    "min_members": len(durations),
                    "invitation": invitation,
                    "data_dir": directory / "node",
                    "config": LOOPBACK | {"name": directory.name},
                },
                directory=directory,
                clock=Clock(durations[index]),
                stops_at=workload.stops_at if index == 1 else 1.0,
            )
            model = workload.initial_model(seed)
            torch.manual_seed(100 * seed + index)
            forks.start(script.train, model, member)
            invitation = invitation or forks.wait_for_invitation()
        results = forks.wait_for_results()
        files = []
        for directory in directories:
            model = workload.model()
            script.load(model, directory)
            files.append(model.state_dict())
        return results, files


def time_figures(clocks: Sequence[Clock]) -> dict[str, float]:
    """Return the durations of a run's phases, and their ratios to the slowest member's own time.

    Training starts when the first member's `join` returns, and ends with the last step of all.
    `total_ratio` also covers `close`, until the last member holds the final model.
    """
    started_at = min(clock.joined_at for clock in clocks)
    trained_at = max(clock.stepped_at for clock in clocks)
    closed_at = max(clock.closed_at for clock in clocks)
    own_s = max(clock.own_s for clock in clocks)
    return {
        "own_s": own_s,
        "join_s": started_at - max(clock.joining_at for clock in clocks),
        "close_s": closed_at - trained_at,
        "training_ratio": (trained_at - started_at) / own_s,
        "total_ratio": (closed_at - started_at) / own_s,
    }


class Forks:
    """The members' processes. They are killed when `stack` closes, and their nodes then stop."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._processes: list[BaseProcess] = []
        self._paths: list[Path] = []
        self._deadline = time.monotonic() + RUN_S_MAX

    def start(self, script: Script, model: nn.Module, member: Member) -> None:
        member.directory.mkdir()
        (member.directory / "output").touch()
        context = multiprocessing.get_context("fork")
        process = context.Process(target=_run_member, args=(script, model, member))
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        self._processes.append(process)
        self._paths.append(member.directory)

    def wait_for_invitation(self) -> str:
        output = self._paths[0] / "output"
        while (match := INVITATION.search(output.read_text("utf-8"))) is None:
            self._poll()
        return match[1]

    def wait_for_results(self) -> list[Result]:
        while any(process.exitcode != 0 for process in self._processes):
            self._poll()
        return [_read_result(directory) for directory in self._paths]

    def _poll(self) -> None:
        statuses = [process.exitcode for process in self._processes]
        if any(statuses) or time.monotonic() > self._deadline:
            lines = [f"{each.name}: {line}" for each in self._paths for line in _printed(each)]
            raise RuntimeError("\n".join([f"the members' exit statuses are {statuses}", *lines]))
        time.sleep(POLL_S)


def _run_member(script: Script, model: nn.Module, member: Member) -> None:
    output = (member.directory / "output").open("a", buffering=1, encoding="utf-8")
    for descriptor in (1, 2):  # For the node, and for logging handlers that already exist.
        os.dup2(output.fileno(), descriptor)
    sys.stdout = output
    sys.stderr = output
    register_optimizer_step_post_hook(lambda *_: member.clock.end_step())
    script(model, member)
    (member.directory / "result").write_bytes(pickle.dumps((model.state_dict(), member.clock)))


def _read_result(directory: Path) -> Result:
    state, clock = pickle.loads((directory / "result").read_bytes())  # noqa: S301 - our own file
    return Result(state, clock, _printed(directory))


def _printed(directory: Path) -> list[str]:
    return INVITATION.sub("", (directory / "output").read_text("utf-8")).splitlines()
