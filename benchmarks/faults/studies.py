"""Three sites train a planned run with a decaying rate, and each saves its final model to a file.

A *situation* kills and restarts their scripts, as a scheduler or a reboot would. A patience of 8 s
stands for the default of 300 s in a run of days.
"""

from __future__ import annotations

import math
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Literal

import psutil
import torch
from safetensors.torch import load_file, save_file

import p2pnode
from benchmarks import store
from benchmarks.common.meeting import LOOPBACK, wait_for
from benchmarks.faults import workload
from benchmarks.faults.scripts import INVITATION

SITES = range(3)
ANN, BOB, CAT = SITES
STEPS = 600
STEP_S = 0.03
RATE = 3e-3
PATIENCE_S = 8.0
CRASHES = 4
PREEMPTED = 75  # An exit status.
LOSS_MAX = 2.0  # Points, from the run without faults.
WORKLOADS = ("skewed", "batch-norm", "similar")

Fault = Callable[[p2pnode.Swarm], None]


def power_cut(swarm: p2pnode.Swarm) -> None:
    for process in reversed(workload.process_tree(os.getpid())):
        process.kill()


def preemption(swarm: p2pnode.Swarm) -> None:
    sys.exit(PREEMPTED)


def node_crash(swarm: p2pnode.Swarm) -> None:
    psutil.Process(swarm.status().pid).kill()


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """One start of a site's script. `fault` happens after step `at`."""

    resume_step: int | Literal["run"] = 0
    fault: Fault | None = None
    at: int = 0
    serves: bool = False


class Study:
    """The sites of one swarm. They are forks, which are killed when `stack` closes."""

    def __init__(self, directory: Path, seed: int, data: str, stack: ExitStack) -> None:
        self.min_members = len(SITES)
        self._directory = directory
        self._seed = seed
        self._data = data
        self._stack = stack
        self._invitation: str | None = None
        self._processes: dict[int, BaseProcess] = {}

    def start(self, sites: Iterable[int], start: Start = Start()) -> None:
        for site in sites:
            process = multiprocessing.get_context("fork").Process(
                target=self._train, args=(site, start)
            )
            process.start()
            self._stack.callback(process.join)
            self._stack.callback(process.kill)
            self._processes[site] = process
            if self._invitation is None:
                wait_for(lambda: INVITATION.search(self._read(ANN, "log")), "the invitation")
                self._invitation = INVITATION.findall(self._read(ANN, "log"))[0]

    def wait_for_exit(self, sites: Iterable[int]) -> None:
        processes = [self._processes[site] for site in sites]
        wait_for(lambda: not any(each.is_alive() for each in processes), "the scripts' end")

    def wait_for_step(self, site: int, step: int) -> None:
        wait_for(lambda: int(self._read(site, "steps") or 0) >= step, f"step {step}")

    def wait_for_line(self, site: int, text: str) -> None:
        wait_for(lambda: text in self._read(site, "log"), repr(text))

    def interrupt(self, site: int) -> None:
        os.kill(self._processes.pop(site).pid or 0, signal.SIGINT)

    def figures(self) -> store.Record:
        """Wait for the end, and return the figures of all files that the sites have saved."""
        self.wait_for_exit(self._processes)
        files = sorted(self._directory.glob("*.safetensors"))
        has_norm = self._data == "batch-norm"
        lines = [line for site in SITES for line in self._read(site, "log").splitlines()]
        warnings = [line for line in lines if line.startswith("p2pnode: warning")]
        return {
            "accuracy": min(
                workload.accuracy(load_file(each), has_norm=has_norm) for each in files
            ),
            "files": len(files),
            "models": len({file.read_bytes() for file in files}),
            "warnings": sum("invitation" not in line for line in warnings),
        }

    def _path(self, site: int, suffix: str) -> Path:
        return self._directory / f"{site}.{suffix}"

    def _read(self, site: int, suffix: str) -> str:
        path = self._path(site, suffix)
        return path.read_text("utf-8") if path.exists() else ""

    def _train(self, site: int, start: Start) -> None:
        log = os.open(self._path(site, "log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 2)
        torch.manual_seed(100 * self._seed + site)
        share = 1 / len(SITES) if self._data == "similar" else workload.FOREIGN_SHARE
        inputs, labels = workload.skewed_part(site, len(SITES), foreign_share=share)
        model = workload.make_model(has_norm=self._data == "batch-norm")
        optimizer = torch.optim.Adam(model.parameters(), RATE)
        with p2pnode.join(
            model,
            run="main",
            steps=STEPS,
            min_members=self.min_members,
            patience_s=PATIENCE_S,
            resume_step=start.resume_step,
            invitation=self._invitation,
            data_dir=self._path(site, "node"),
            config=LOOPBACK | {"name": f"site{site}", "serve": start.serves},
        ) as swarm:
            for step in range(swarm.steps, STEPS):
                optimizer.param_groups[0]["lr"] = RATE * (1 + math.cos(math.pi * step / STEPS)) / 2
                batch = torch.randint(len(labels), (32,))
                loss = workload.slow_loss(model(inputs[batch]), labels[batch], step_s=STEP_S)
                loss.backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                optimizer.zero_grad()
                swarm.step(loss)
                self._path(site, "steps").write_text(str(swarm.steps), "utf-8")
                if start.fault is not None and swarm.steps == start.at:
                    start.fault(swarm)
        save_file(model.state_dict(), self._path(site, "safetensors"))


def _lose_cat(study: Study, *, at: int, fault: Fault = power_cut) -> None:
    study.start([ANN, BOB])
    study.start([CAT], Start(fault=fault, at=at))
    study.wait_for_exit([CAT])


def calm(study: Study) -> None:
    """No fault."""
    study.start(SITES)


def reboot(study: Study) -> None:
    """One is down for twice the patience at 30 %, and starts over."""
    _lose_cat(study, at=180)
    time.sleep(2 * PATIENCE_S)
    study.start([CAT])


def replay(study: Study) -> None:
    """One is killed at 89 %, and repeats its epoch."""
    _lose_cat(study, at=535)
    study.start([CAT], Start(resume_step=480))


def queue(study: Study) -> None:
    """All are preempted at 40 %, and one restarts long before the others."""
    study.start(SITES, Start(fault=preemption, at=240))
    study.wait_for_exit(SITES)
    study.start([ANN], Start(resume_step="run"))
    time.sleep(3 * PATIENCE_S)
    study.start([BOB, CAT], Start(resume_step="run"))


def crash_loop(study: Study) -> None:
    """One crashes at the same step five times, and is then repaired."""
    _lose_cat(study, at=175)
    resumed = Start(resume_step=120)
    for _ in range(CRASHES):
        study.start([CAT], replace(resumed, fault=power_cut, at=175))
        study.wait_for_exit([CAT])
    study.start([CAT], resumed)


def node_dies(study: Study) -> None:
    """One site's node is killed at 30 %. Its script fails, and is started again."""
    _lose_cat(study, at=180, fault=node_crash)
    study.start([CAT], Start(resume_step="run"))


def requeue(study: Study) -> None:
    """All jobs are requeued after the end, and save their models again."""
    study.start(SITES)
    study.wait_for_exit(SITES)
    study.start(SITES, Start(resume_step=STEPS))


def overnight(study: Study, start: Start = Start(resume_step="run")) -> None:
    """With a quorum of 2, one is away from 30 to about 70 %, and skips those steps."""
    study.min_members = 2
    study.start([ANN, BOB], Start(fault=_await_cat, at=420))
    study.start([CAT], Start(fault=power_cut, at=180))
    study.wait_for_exit([CAT])
    study.wait_for_step(ANN, 420)
    study.start([CAT], start)


def overnight_plain(study: Study) -> None:
    """The same, but it starts over."""
    overnight(study, Start())


def _await_cat(swarm: p2pnode.Swarm) -> None:
    """A restart takes no time in a run of days."""
    wait_for(lambda: not swarm.status().absent_members, "the return")


def too_late(study: Study) -> None:
    """With a quorum of 2, one is killed at 80 %, and fetches the model after the end."""
    study.min_members = 2
    _lose_cat(study, at=480)
    study.wait_for_exit([ANN, BOB])
    study.start([CAT], Start(resume_step="run"))
    study.wait_for_line(CAT, "P2PNODE_SERVE")
    study.start([ANN], Start(serves=True))
    study.wait_for_exit([CAT])
    study.interrupt(ANN)


def never_returns(study: Study) -> None:
    """With a quorum of 2, one is gone from 30 % on."""
    study.min_members = 2
    _lose_cat(study, at=180)


RETURNS = (reboot, replay, queue, crash_loop, node_dies, requeue, overnight, overnight_plain)
SITUATIONS: dict[str, Callable[[Study], None]] = {
    each.__name__.replace("_", "-"): each for each in (calm, *RETURNS, too_late, never_returns)
}


def measure(directory: Path, seed: int, *, situation: str, data: str) -> store.Record:
    """Return the figures of one situation."""
    workload.images()  # Once, for all forks.
    with ExitStack() as stack:
        study = Study(directory, seed, data, stack)
        SITUATIONS[situation](study)
        return study.figures()


def find_misses(situation: str, figures: store.Record, *, without_faults: float) -> list[str]:
    """Return the targets that a situation has missed."""
    has_returned = SITUATIONS[situation] in RETURNS
    has_missed = {
        "models": figures["models"] > 1,
        "files": figures["files"] < len(SITES) - (situation == "never-returns"),
        "accuracy": has_returned and figures["accuracy"] < without_faults - LOSS_MAX,
        "warnings": situation == "calm" and figures["warnings"] > 0,
    }
    return [name for name, is_missed in has_missed.items() if is_missed]
