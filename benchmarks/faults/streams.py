"""Three devices in their own processes see a drift, a late arrival and a kill.

Each device sees six or seven of Fashion-MNIST's classes, and only the late one sees the last three.
The contrast of all images falls to a half during the second quarter of the run. Linux only.
"""

import multiprocessing
import time
from dataclasses import dataclass
from functools import partial
from multiprocessing.process import BaseProcess
from pathlib import Path

import msgspec
import psutil
import torch
from torch import Tensor

from benchmarks.common.processes import LOOPBACK
from benchmarks.common.records import Record
from benchmarks.faults import workload
from p2pnode import BackgroundNode, Config, SampleBuffer, Shard, Task

CLASSES = {"ann": (0, 1, 2, 3, 4, 5), "bob": (1, 2, 3, 4, 5, 6), "cy": (0, 1, 2, 6, 7, 8, 9)}
SAMPLES_PER_S = 5
READINGS = 60
# Fractions of the run.
DRIFT_BEGINS = 0.25
DRIFT_ENDS = 0.5
ARRIVAL = 0.4
KILL = 0.7
RESTART = 0.75
SETTLED = 0.65
CAPACITY = 3000
# The targets.
LOSS_MAX = 3.0  # Points.
CORE_SHARE_MAX = 0.1


def make_task(shard: Shard) -> Task:
    samples = SampleBuffer(inputs=[0.0] * workload.PIXELS, target=0, capacity=CAPACITY)
    loss = torch.nn.functional.cross_entropy
    optimizer = partial(torch.optim.Adam, lr=workload.LEARNING_RATE)
    return Task(workload.make_model(), samples.train, samples.test, loss, optimizer)


@dataclass(frozen=True, slots=True, kw_only=True)
class Clock:
    """The progress of a run, which all of its processes share."""

    started_at: float
    seconds: float

    @property
    def progress(self) -> float:
        return (time.time() - self.started_at) / self.seconds

    def sleep_until(self, progress: float) -> None:
        time.sleep(max(0.0, (progress - self.progress) * self.seconds))


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """A device's accuracy in percent on all classes, and its totals since its process began."""

    pid: int
    progress: float
    accuracy: float
    cpu_s: float
    sent_bytes: int
    written_bytes: int
    alerts: tuple[str, ...]


def measure(directory: Path, seed: int, *, seconds: float) -> Record:
    """Return each device's figures."""
    with _device(directory, "ann") as creator:
        invitation = creator.call(lambda node: node.admission.invite())
    context = multiprocessing.get_context("spawn")
    clock = Clock(started_at=time.time(), seconds=seconds)

    def start(name: str) -> BaseProcess:
        invitations = () if name == "ann" else (invitation,)
        arguments = (directory, name, invitations, clock, seed)
        process = context.Process(target=_run_device, args=arguments)
        process.start()
        return process

    processes = {name: start(name) for name in ("ann", "bob")}
    clock.sleep_until(ARRIVAL)
    processes["cy"] = start("cy")
    clock.sleep_until(KILL)
    processes["bob"].kill()
    clock.sleep_until(RESTART)
    processes["bob"] = start("bob")
    for process in processes.values():
        process.join()
    figures = {name: _summarize(directory / f"{name}.jsonl", seconds) for name in CLASSES}
    has_missed = {
        "exit": any(process.exitcode for process in processes.values()),
        "dip": any(each["dip"] > LOSS_MAX for each in figures.values()),
        "core_share": any(each["core_share"] > CORE_SHARE_MAX for each in figures.values()),
    }
    return figures | {"missed": [name for name, is_missed in has_missed.items() if is_missed]}


def _summarize(path: Path, seconds: float) -> Record:
    """A dip is a loss against an earlier reading, once the late device's classes are learned."""
    readings = msgspec.json.Decoder(Reading).decode_lines(path.read_bytes())
    lives = {each.pid: [other for other in readings if other.pid == each.pid] for each in readings}

    def growth(name: str) -> float:
        return sum(getattr(life[-1], name) - getattr(life[0], name) for life in lives.values())

    lived_s = seconds * growth("progress")
    settled = [each.accuracy for each in readings if each.progress >= SETTLED]
    dips = [max(settled[: index + 1]) - accuracy for index, accuracy in enumerate(settled)]
    return {
        "accuracy": [each.accuracy for each in readings],
        "dip": round(max(dips), 1),
        "core_share": round(growth("cpu_s") / lived_s, 3),
        "sent_mb_per_hour": round(growth("sent_bytes") / 1e6 * 3600 / lived_s, 1),
        "written_mb_per_hour": round(growth("written_bytes") / 1e6 * 3600 / lived_s, 1),
        "alerts": sorted({code for each in readings for code in each.alerts}),
    }


def _device(directory: Path, name: str, *invitations: str) -> BackgroundNode:
    config = Config(data_dir=directory / name, name=name, join=invitations, threads=1, **LOOPBACK)  # type: ignore[arg-type]
    return BackgroundNode(config, make_task)


def _run_device(
    directory: Path, name: str, invitations: tuple[str, ...], clock: Clock, seed: int
) -> None:
    torch.set_num_threads(1)
    inputs, labels = workload.images()[0]
    rows = torch.isin(labels, torch.tensor(CLASSES[name])).nonzero().flatten()
    generator = torch.Generator().manual_seed(seed + int(1000 * clock.progress) + len(rows))
    with (
        _device(directory, name, *invitations) as node,
        (directory / f"{name}.jsonl").open("ab", buffering=0) as readings,
    ):
        read_at = clock.progress
        while (progress := clock.progress) < 1:
            row = rows[torch.randint(len(rows), (), generator=generator)]
            node.add_sample(_drifted(inputs[row], progress), labels[row])
            if progress >= read_at:
                read_at += 1 / READINGS
                readings.write(msgspec.json.encode(_read(node, progress)) + b"\n")
            time.sleep(1 / SAMPLES_PER_S)


def _drifted(images: Tensor, progress: float) -> Tensor:
    fraction = min(1.0, max(0.0, (progress - DRIFT_BEGINS) / (DRIFT_ENDS - DRIFT_BEGINS)))
    return images * (1 - fraction / 2) + fraction / 4


def _read(node: BackgroundNode, progress: float) -> Reading:
    inputs, labels = workload.images()[1]
    predictions = torch.as_tensor(node.predict(_drifted(inputs, progress))).argmax(1)
    status = node.status()
    processes = [psutil.Process(), psutil.Process(status.trainer.pid)]
    return Reading(
        pid=processes[0].pid,
        progress=progress,
        accuracy=round(100 * float((predictions == labels).float().mean()), 1),
        cpu_s=sum(sum(process.cpu_times()[:2]) for process in processes),
        sent_bytes=status.bytes_sent,
        written_bytes=sum(process.io_counters().write_bytes for process in processes),
        alerts=tuple(alert.code.value for alert in status.alerts),
    )
