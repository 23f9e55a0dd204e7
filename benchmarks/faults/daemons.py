"""Two daemons with five classes each are killed and stalled at random, for hours."""

from __future__ import annotations

import random
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import torch
from safetensors.torch import load_file

from benchmarks.common.processes import process_tree, signal_tree
from benchmarks.common.records import Record
from benchmarks.faults import workload
from p2pnode import P2PNodeError, Shard, Task
from p2pnode.config.loading import child_environment
from p2pnode.monitoring.client import ask

MEMBERS = 2
STEP_S = 0.05
VALIDATION_SAMPLES = 1000
FAULT_S = (5.0, 60.0)
CALM_S = (60.0, 240.0)  # A reading ends each such time.
ANSWER_S_MAX = 300.0
LOSS_MAX = 3.0  # Points, from the best reading to the last.


def make_task(shard: Shard, number: int) -> Task:
    inputs, labels = workload.skewed_part(number, MEMBERS)
    return Task(
        model=workload.make_model(),
        train_data=(inputs[VALIDATION_SAMPLES:], labels[VALIDATION_SAMPLES:]),
        test_data=(inputs[:VALIDATION_SAMPLES], labels[:VALIDATION_SAMPLES]),
        loss=partial(workload.slow_loss, step_s=STEP_S),
        optimizer=partial(torch.optim.Adam, lr=workload.LEARNING_RATE),
    )


class Daemon:
    """One member, which keeps its directory and its port over restarts."""

    def __init__(
        self,
        directory: Path,
        number: int,
        invitation: str | None,
        *,
        task: str = f"{__name__}:make_task",
        options: tuple[str, ...] = (),
    ) -> None:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        self.directory = directory / str(number)
        self._command = [
            *(sys.executable, "-m", "p2pnode", "run", "--data-dir", str(self.directory)),
            *("--task", f"{task}(number={number})", *options),
            *("--listen", f"/ip4/127.0.0.1/tcp/{port}"),
            *("--set", "mdns=false", "--set", "upnp=false", "--set", "threads=1"),
            *(("--join", invitation) if invitation else ()),
        ]
        self._log = directory / f"{number}.log"
        self.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def start(self) -> None:
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                self._command, stdout=log, stderr=log, env=child_environment()
            )

    def send(self, number: int) -> None:
        signal_tree(self._process.pid, number)

    def kill(self) -> None:
        self.send(signal.SIGKILL)
        self._process.wait()

    def request(self, **request: str) -> dict[str, Any]:
        """Return the daemon's answer, as soon as it has started."""
        deadline = time.monotonic() + ANSWER_S_MAX
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(P2PNodeError, OSError):
                return ask(self.directory, request)
            time.sleep(1)
        raise RuntimeError(f"a daemon does not answer:\n{self._log.read_text('utf-8')[-2000:]}")

    def read(self) -> dict[str, Any]:
        exported = self.directory.with_suffix(".safetensors")
        self.request(do="export", path=str(exported))
        status = self.request(do="status")
        memory = disk = 0
        for process in process_tree(self._process.pid):
            with suppress(psutil.NoSuchProcess):
                memory += process.memory_info().rss
        for path in self.directory.rglob("*"):
            with suppress(FileNotFoundError):
                disk += path.stat().st_size
        return {
            "accuracy": workload.accuracy(load_file(exported)),
            "memory_mb": round(memory / 1e6),
            "disk_mb": round(disk / 1e6, 1),
            "steps": status["steps"],
            "alerts": [each["code"] for each in status["alerts"] if each["severity"] != "info"],
        }


def measure(directory: Path, seed: int, *, seconds: float) -> Record:
    """Return the worst member's figures at each reading, which is also printed to stderr."""
    rng = random.Random(seed)
    started = time.monotonic()
    faults: list[str] = []
    readings = []
    with ExitStack() as stack:
        members = [Daemon(directory, 0, None)]
        stack.callback(members[0].kill)
        members.append(Daemon(directory, 1, members[0].request(do="invite")["invitation"]))
        stack.callback(members[1].kill)
        while True:
            time.sleep(rng.uniform(*CALM_S))
            readings.append([member.read() for member in members])
            elapsed_s = time.monotonic() - started
            print(f"{elapsed_s / 60:.0f} min", *faults[-1:], *readings[-1], file=sys.stderr)
            if elapsed_s >= seconds:
                break
            faults.append(_inject_fault(rng, members))

    accuracies = [min(each["accuracy"] for each in reading) for reading in readings]
    return {
        "minutes": round(elapsed_s / 60),
        "kills": sum(fault.startswith("kill") for fault in faults),
        "stalls": sum(fault.startswith("stall") for fault in faults),
        "accuracy": accuracies,
        **{
            figure: [max(each[figure] for each in reading) for reading in readings]
            for figure in ("memory_mb", "disk_mb")
        },
        "alerts": sorted({code for pair in readings for each in pair for code in each["alerts"]}),
        "missed": ["accuracy"] if accuracies[-1] < max(accuracies) - LOSS_MAX else [],
    }


def _inject_fault(rng: random.Random, members: list[Daemon]) -> str:
    number = rng.randrange(MEMBERS)
    member = members[number]
    duration_s = rng.uniform(*FAULT_S)
    kind = rng.choice(("kill", "stall"))
    if kind == "kill":
        member.kill()
        time.sleep(duration_s)
        member.start()
    else:
        member.send(signal.SIGSTOP)
        time.sleep(duration_s)
        member.send(signal.SIGCONT)
    return f"{kind} {number} for {duration_s:.0f} s"
