"""How much a daemon with 20 million parameters writes to its disk, beside one peer. Linux only.

Each evaluation copies the local model into a temporary file, which is usually deleted before the
kernel has written it. Linux counts those bytes as written, and again as canceled.
"""

import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from benchmarks.common.processes import process_tree, signal_tree
from benchmarks.common.records import Record
from p2pnode import P2PNodeError, Shard, Task
from p2pnode.config.loading import child_environment
from p2pnode.monitoring.client import ask

ANSWER_S_MAX = 300.0
WRITTEN_GB_PER_HOUR_MAX = 1.5


def make_task(shard: Shard, number: int) -> Task:
    inputs = torch.randn(2000, 64, generator=torch.Generator().manual_seed(number))
    labels = inputs[:, :10].argmax(1)
    layers = (nn.Linear(64, 4096), nn.ReLU(), nn.Linear(4096, 5000), nn.ReLU(), nn.Linear(5000, 10))
    return Task(
        model=nn.Sequential(*layers),
        train_data=(inputs[:1600], labels[:1600]),
        test_data=(inputs[1600:], labels[1600:]),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.05),
    )


class Daemon:
    """One member, which never rests."""

    def __init__(self, directory: Path, number: int, *options: str) -> None:
        self._directory = directory / str(number)
        self._log = directory / f"{number}.log"
        command = [
            *(sys.executable, "-m", "p2pnode", "run", "--data-dir", str(self._directory)),
            *("--task", f"{__name__}:make_task(number={number})", *options),
            *("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "on_plateau=continue"),
            *("--set", "mdns=false", "--set", "upnp=false", "--set", "threads=1"),
        ]
        with self._log.open("a") as log:
            self._process = subprocess.Popen(
                command, stdout=log, stderr=log, env=child_environment()
            )
        self.pid = self._process.pid

    def kill(self) -> None:
        signal_tree(self.pid, signal.SIGKILL)
        self._process.wait()

    def request(self, **request: str) -> dict[str, Any]:
        """Return the daemon's answer, as soon as it has started."""
        deadline = time.monotonic() + ANSWER_S_MAX
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(P2PNodeError, OSError):
                return ask(self._directory, request)
            time.sleep(1)
        raise RuntimeError(f"a daemon does not answer:\n{self._log.read_text('utf-8')[-2000:]}")


def measure(directory: Path, *, seconds: float) -> Record:
    """Return the figures of the member that writes more, including its start."""
    with ExitStack() as stack:
        members = [Daemon(directory, 0)]
        stack.callback(members[0].kill)
        invitation = members[0].request(do="invite")["invitation"]
        members.append(Daemon(directory, 1, "--join", invitation))
        stack.callback(members[1].kill)
        time.sleep(seconds)
        written, canceled = max(_read_writes_gb(member.pid) for member in members)
        steps = [member.request(do="status")["steps"] for member in members]
    per_hour = written * 3600 / seconds
    return {
        "written_gb": round(written, 2),
        "canceled_gb": round(canceled, 2),
        "written_gb_per_hour": round(per_hour, 2),
        "steps": steps,
        "missed": ["written"] if per_hour > WRITTEN_GB_PER_HOUR_MAX else [],
    }


def _read_writes_gb(pid: int) -> tuple[float, float]:
    """Return the writes that reach the disk, and those that were canceled."""
    started = canceled = 0
    for process in process_tree(pid):
        lines = Path(f"/proc/{process.pid}/io").read_text().splitlines()
        counters = dict(line.split(": ") for line in lines)
        started += int(counters["write_bytes"])
        canceled += int(counters["cancelled_write_bytes"])
    return (started - canceled) / 1e9, canceled / 1e9
