"""Measures the memory, prediction latency and idle CPU time of examples/devices/sensor.py.

    python -m benchmarks sensor --minutes 60

Two sensors run the example's loop together. The second is measured, over all of its processes, and
has a memory limit if the machine allows one. The limit does not count the pages of libraries that
another program has read first. "Resident" counts them, once; "summed RSS" counts those that both
processes map twice. Linux only.
"""

import argparse
import json
import multiprocessing
import os
import runpy
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, redirect_stdout, suppress
from pathlib import Path
from typing import Any

import numpy as np
import psutil

from benchmarks import ROOT
from benchmarks.common.records import Record
from p2pnode import BackgroundNode, Config
from p2pnode.status.node import TrainerState

EXAMPLE = ROOT / "examples" / "devices" / "sensor.py"
TASK = f"{EXAMPLE}:make_task(capacity=200)"
LIMIT_BYTES = 450_000_000
TICKS_PER_S_MAX = 100
MEMORY_READINGS = 12
WAIT_S_MAX = 300.0


class Sensor:
    """Times the predictions of the example's loop, and reads the memory at intervals."""

    def __init__(self, node: BackgroundNode, seconds: float) -> None:
        self.add_sample = node.add_sample
        self.processes = [psutil.Process(), psutil.Process(node.status().trainer.pid)]
        self.latencies_ms = Counter[float]()  # A list would look like a leak.
        self.memory: list[dict[str, float]] = []
        self._node = node
        self._seconds = seconds
        self._started_at = time.monotonic()

    def run(self) -> None:
        monitor = runpy.run_path(str(EXAMPLE))["monitor"]
        with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere), suppress(TimeoutError):
            monitor(self, ticks=int(TICKS_PER_S_MAX * self._seconds))

    def predict(self, inputs: Any) -> Any:
        progress = (time.monotonic() - self._started_at) / self._seconds
        if progress >= (len(self.memory) + 1) / MEMORY_READINGS:
            self.memory.append(read_memory_mb(self.processes))
        if progress >= 1:
            raise TimeoutError
        started = time.perf_counter()
        outputs = self._node.predict(inputs)
        self.latencies_ms[round(1e3 * (time.perf_counter() - started), 1)] += 1
        return outputs


@contextmanager
def memory_limit(size_bytes: int) -> Iterator[Path | None]:
    """Yield the file to which a process writes its id to enter the group, which has no swap.

    Yields None if this machine allows no such group.
    """
    own = Path("/proc/self/cgroup")
    lines = own.read_text().splitlines() if own.exists() else []
    places = {kinds: place for _, kinds, place in (line.split(":", 2) for line in lines)}
    is_v1 = "memory" in places
    parent = f"/memory{places['memory']}" if is_v1 else places.get("", "")
    group = Path(f"/sys/fs/cgroup{parent}", f"board{os.getpid()}")
    processes = None
    with suppress(OSError):
        group.mkdir()
        (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(size_bytes))
        processes = group / "cgroup.procs"
        # A kernel without swap lacks this file.
        (group / ("memory.swappiness" if is_v1 else "memory.swap.max")).write_text("0")
    try:
        yield processes
    finally:
        with suppress(OSError):
            group.rmdir()


def read_memory_mb(processes: Sequence[psutil.Process]) -> dict[str, float]:
    files = Counter[str]()
    anonymous = []
    for process in processes:
        maps = process.memory_maps()
        anonymous.append(sum(each.anonymous for each in maps))
        files |= Counter({each.path: each.rss - each.anonymous for each in maps})
    sizes = {
        "application_heap": anonymous[0],
        "trainer_heap": anonymous[1],
        "resident": sum(anonymous) + files.total(),
        "summed_rss": sum(process.memory_info().rss for process in processes),
    }
    return {name: round(size / 1e6, 1) for name, size in sizes.items()}


def make_node(directory: Path, *invitations: str) -> BackgroundNode:
    config = Config(
        data_dir=directory,
        join=invitations,
        limits="edge",
        threads=1,
        listen=("/ip4/127.0.0.1/tcp/0",),
        mdns=False,
        upnp=False,
    )
    return BackgroundNode(config, TASK)


def measure_idle_share(node: BackgroundNode, sensor: Sensor, seconds: float) -> float:
    """Return the fraction of a core that the sensor uses once both nodes idle."""
    deadline = time.monotonic() + WAIT_S_MAX
    while time.monotonic() < deadline:
        version = node.weights_version
        before = sum(sum(process.cpu_times()[:2]) for process in sensor.processes)
        time.sleep(seconds)
        after = sum(sum(process.cpu_times()[:2]) for process in sensor.processes)
        if node.weights_version == version and node.status().trainer.state is TrainerState.IDLE:
            return float(after - before) / seconds
    return float("nan")


def measure(directory: Path, invitation: str, seconds: float) -> Record:
    with make_node(directory, invitation) as node:
        node.weights()
        sensor = Sensor(node, seconds)
        sensor.run()
        status = node.status()
        idle_share = measure_idle_share(node, sensor, min(seconds / 4, 60))
    latencies = np.percentile(list(sensor.latencies_ms.elements()), [50, 99, 100])
    return {
        "memory_mb": {name: [each[name] for each in sensor.memory] for name in sensor.memory[0]},
        "predictions": sensor.latencies_ms.total(),
        **dict(zip(("median_ms", "p99_ms", "max_ms"), latencies.tolist(), strict=True)),
        "idle_cpu_percent": round(100 * idle_share, 2),
        "steps": status.steps,
        "merges": status.merges,
        "restarts": status.trainer.restarts,
        "alerts": [alert.code.value for alert in status.alerts],
        "load_average": os.getloadavg()[2],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=2.0)
    given = parser.parse_args()
    seconds = 60 * given.minutes
    with (
        tempfile.TemporaryDirectory() as directory,
        make_node(Path(directory, "peer")) as peer,
        memory_limit(LIMIT_BYTES) as group,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool,
    ):
        invitation = peer.call(lambda node: node.admission.invite())
        result = pool.submit(measure, Path(directory, "sensor"), invitation, seconds)
        if group is not None:  # The new process has yet to import anything.
            group.write_text(str(multiprocessing.active_children()[0].pid))
        Sensor(peer, seconds).run()
        peer.call(lambda node: node.pause(True))
        record = {"minutes": given.minutes, "is_limited": group is not None, **result.result()}
    print(json.dumps(record))


if __name__ == "__main__":
    main()
