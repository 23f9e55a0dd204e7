"""Measures the memory and the idle CPU time of examples/sensor.py, over all of its processes.

    python -m benchmarks sensor --seconds 60

This process is the sensor. It runs the example's loop, waits until the node idles, and measures it
for `--seconds`: first alone, and then connected to a daemon without samples, which is not counted.
Memory is proportional (PSS): shared pages are divided among all processes that map them, so other
programs that use torch lower it. RSS counts shared pages in every process. Linux only.
"""

from __future__ import annotations

import argparse
import runpy
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil

from benchmarks import ROOT
from p2pnode import BackgroundNode, Config, TrainerState

EXAMPLE = ROOT / "examples" / "sensor.py"
TASK = f"{EXAMPLE}:make_task(capacity=200)"
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
WAIT_S_MAX = 300.0
SETTLE_S = 15.0  # For the last evaluation, and for a new peer to catch up.


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the node did not reach the expected state")
        time.sleep(0.5)


def cpu_s(processes: Sequence[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def report_idle(
    label: str, node: BackgroundNode, processes: Sequence[psutil.Process], seconds: float
) -> None:
    time.sleep(SETTLE_S)
    before = node.status()
    started = cpu_s(processes)
    time.sleep(seconds)
    used = cpu_s(processes) - started
    after = node.status()
    written = (after.bytes_written or 0) - (before.bytes_written or 0)
    print(
        f"idle, {label}: {used:.2f} CPU s in {seconds:.0f} s ({used / seconds:.2%} of a core), "
        f"{after.steps - before.steps} steps, {written / 1e3:.0f} kB written, "
        f"alerts: {[alert.code.value for alert in after.alerts]}"
    )


def report_memory(processes: Sequence[psutil.Process]) -> None:
    usage = [process.memory_full_info() for process in processes]
    for kind in ("pss", "rss", "uss"):
        sizes = [getattr(memory, kind) / 1e6 for memory in usage]
        print(
            f"{kind.upper()}: {' + '.join(f'{size:.0f}' for size in sizes)} = {sum(sizes):.0f} MB"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0)
    seconds = parser.parse_args().seconds
    monitor = runpy.run_path(str(EXAMPLE))["monitor"]
    with tempfile.TemporaryDirectory() as directory:
        config = Config(
            data_dir=Path(directory, "sensor"),
            limits="edge",
            threads=1,
            listen=(LOOPBACK,),
            mdns=False,
            upnp=False,
        )
        with BackgroundNode(config, TASK) as node:
            processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
            monitor(node)
            last_sample = time.monotonic()
            wait_for(lambda: node.status().trainer.state is TrainerState.IDLE)
            print(f"idle {time.monotonic() - last_sample:.0f} s after the last sample")
            report_memory(processes)
            report_idle("alone", node, processes, seconds)

            invitation = node.call(lambda node: node.admission.invite())
            command = [sys.executable, "-m", "p2pnode", "run", "--task", TASK, "--join", invitation]
            command += ["--data-dir", f"{directory}/peer", "--listen", LOOPBACK]
            command += ["--set", "mdns=false", "--set", "upnp=false"]
            with subprocess.Popen(command, stdout=subprocess.DEVNULL) as peer:
                try:
                    wait_for(lambda: node.status().peers)
                    report_idle("with one peer", node, processes, seconds)
                finally:
                    peer.terminate()


if __name__ == "__main__":
    main()
