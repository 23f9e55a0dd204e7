"""Three scripts on skewed data: one stalls, one is killed and restarted, one has a shorter plan.

The same run without faults goes on beside it.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import torch
import torch._dynamo  # Optimizers import it, which takes seconds.
from safetensors.torch import load_file, save_file

import p2pnode
from benchmarks import store
from benchmarks.common.meeting import LOOPBACK, wait_for
from benchmarks.faults import workload

MEMBERS = 3
STEPS = 2400
SHORT_STEPS = 1800
STEP_S = 0.05
STALL_STEP = 400
STALL_S = 40.0
KILL_STEP = 1000
RESTART_S = 5.0
LOSS_MAX = 3.0  # Points, from the run without faults.
INVITATION = re.compile(r"P2PNODE_JOIN=(\S+)\n")


class Run:
    """The members of one swarm. They are forks, which are killed when `stack` closes."""

    def __init__(self, directory: Path, seed: int, plans: list[int], stack: ExitStack) -> None:
        directory.mkdir()
        self.pids: dict[int, int] = {}
        self._directory = directory
        self._seed = seed
        self._plans = plans
        self._stack = stack
        self._invitation: str | None = None
        self.start(0)
        wait_for(lambda: INVITATION.search(self._read(0, "log")), "the invitation")
        self._invitation = INVITATION.findall(self._read(0, "log"))[0]
        for number in range(1, MEMBERS):
            self.start(number)

    def start(self, number: int) -> None:
        process = multiprocessing.get_context("fork").Process(target=self._train, args=(number,))
        process.start()
        assert process.pid is not None
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        self.pids[number] = process.pid

    def wait_for_step(self, number: int, step: int) -> None:
        wait_for(lambda: int(self._read(number, "steps") or 0) >= step, f"step {step}")

    def figures(self) -> store.Record:
        """Wait for the end, and return the worst accuracy, the number of models, and warnings."""
        numbers = range(MEMBERS)
        wait_for(lambda: all(self._read(number, "done") for number in numbers), "the end")
        files = [self._path(number, "safetensors") for number in numbers]
        lines = [line for number in numbers for line in self._read(number, "log").splitlines()]
        return {
            "accuracy": min(workload.accuracy(load_file(file)) for file in files),
            "models": len({file.read_bytes() for file in files}),
            "warnings": [line for line in lines if line.startswith("p2pnode: warning")],
        }

    def _path(self, number: int, suffix: str) -> Path:
        return self._directory / f"{number}.{suffix}"

    def _read(self, number: int, suffix: str) -> str:
        path = self._path(number, suffix)
        return path.read_text("utf-8") if path.exists() else ""

    def _train(self, number: int) -> None:
        log = os.open(self._path(number, "log"), os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        os.dup2(log, 2)
        torch.manual_seed(100 * self._seed + number)
        inputs, labels = workload.skewed_part(number, MEMBERS)
        model = workload.make_model()
        optimizer = torch.optim.Adam(model.parameters(), workload.LEARNING_RATE)
        plan = self._plans[number]
        with p2pnode.join(
            model,
            steps=plan,
            min_members=MEMBERS,
            resume_step="run",
            samples=len(labels),
            invitation=self._invitation,
            data_dir=self._path(number, "node"),
            config=LOOPBACK | {"name": f"member{number}"},
        ) as swarm:
            for _ in range(swarm.steps, plan):
                batch = torch.randint(len(labels), (32,))
                loss = workload.slow_loss(model(inputs[batch]), labels[batch], step_s=STEP_S)
                loss.backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                optimizer.zero_grad()
                swarm.step(loss)
                self._path(number, "steps").write_text(str(swarm.steps), "utf-8")
        save_file(model.state_dict(), self._path(number, "safetensors"))
        self._path(number, "done").write_text("yes", "utf-8")


def measure(directory: Path, seed: int) -> store.Record:
    """Return the figures of both runs."""
    workload.images()  # Once, for all forks.
    with ExitStack() as stack:
        calm = Run(directory / "calm", seed, [STEPS] * MEMBERS, stack)
        faulty = Run(directory / "faulty", seed, [STEPS, STEPS, SHORT_STEPS], stack)
        faulty.wait_for_step(0, STALL_STEP)
        workload.signal_tree(faulty.pids[0], signal.SIGSTOP)
        try:
            time.sleep(STALL_S)
        finally:
            workload.signal_tree(faulty.pids[0], signal.SIGCONT)
        faulty.wait_for_step(1, KILL_STEP)
        workload.signal_tree(faulty.pids[1], signal.SIGKILL)
        time.sleep(RESTART_S)
        faulty.start(1)
        reference = calm.figures()
        figures = faulty.figures()
    has_missed = {
        "models": figures["models"] > 1,
        "accuracy": figures["accuracy"] < reference["accuracy"] - LOSS_MAX,
    }
    return {
        **figures,
        "without_faults": reference["accuracy"],
        "missed": [name for name, is_missed in has_missed.items() if is_missed],
    }
