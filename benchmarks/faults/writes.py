"""How much a daemon with 20 million parameters writes to its disk, beside one peer. Linux only.

Each evaluation copies the local model into a temporary file, which is usually deleted before the
kernel has written it. Linux counts those bytes as written, and again as canceled.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import torch
from torch import nn

from benchmarks.common.processes import process_tree
from benchmarks.common.records import Record
from benchmarks.faults.daemons import Daemon
from p2pnode import Shard, Task

TASK = f"{__name__}:make_task"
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


def measure(directory: Path, *, seconds: float) -> Record:
    """Return the figures of the member that writes more, including its start."""
    options = ("--set", "on_plateau=continue")
    with ExitStack() as stack:
        members = [Daemon(directory, 0, None, task=TASK, options=options)]
        stack.callback(members[0].kill)
        invitation = members[0].request(do="invite")["invitation"]
        members.append(Daemon(directory, 1, invitation, task=TASK, options=options))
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
