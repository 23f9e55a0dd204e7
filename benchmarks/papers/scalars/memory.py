"""Peak resident memory with a LoRA adapter in every layer of a frozen half-precision model.

"inference" and "backpropagation" are plain scripts. "scalars" is a daemon that evaluates, takes two
steps and writes a checkpoint. Its step sizes are given, because half precision is so slow on most
CPUs that the calibration would take an hour. Linux only.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks import store
from benchmarks.papers.scalars.daemons import RUN_S_MAX, make_daemon, until
from p2pnode.cli.demo.nodes import stop
from p2pnode.monitoring.client import ask_async

ARMS = ("inference", "scalars", "backpropagation")
SEEDS = (1,)
SCRIPT = Path(__file__).with_name("adapted_model.py")
MB_PER_KIB = 1024 / 1e6


def measure(arm: str, seed: int) -> store.Record:
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run([sys.executable, SCRIPT, "convert", directory], check=True)
        if arm == "scalars":
            return asyncio.run(_measure_daemon(directory))
        output = subprocess.check_output([sys.executable, SCRIPT, arm, directory])
    return {"peak_mb": round(int(output) * MB_PER_KIB)}


async def _measure_daemon(directory: str) -> store.Record:
    task = f"{SCRIPT}:make_task(directory={directory!r})"
    node = make_daemon(Path(directory, "node"), task=task, mode="scalars", local_steps=1)
    try:
        await node.start()
        await until([node], lambda: node.figure("steps"))
        await ask_async(node.config.data_dir, {"do": "checkpoint"}, RUN_S_MAX)
        assert not node.figure("trainer").restarts
        trainer_mb = _peak_mb(node.figure("trainer").pid)
        return {"peak_mb": trainer_mb + _peak_mb(node.figure("pid")), "trainer_mb": trainer_mb}
    finally:
        await stop([node])


def _peak_mb(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return round(int(status.split("VmHWM:")[1].split()[0]) * MB_PER_KIB)
