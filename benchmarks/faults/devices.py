"""Embedded nodes: an idle pair meets a device with three classes, and a lone device converges."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import psutil
import torch
from torch import Tensor

from benchmarks.common.processes import LOOPBACK
from benchmarks.common.records import Record
from benchmarks.faults import workload
from p2pnode import BackgroundNode, Config, SampleBuffer, Shard, Task
from p2pnode.status.node import TrainerState

CAPACITY = 3000
SAMPLES_PER_S = 20
FLEET_STEP_S = 0.01
MINUTE_S = 60
IDLE_S_MAX = 300
EASY_CLASSES = (1, 7, 8)  # Trousers, sneakers and bags, which the model gets 99% right.
NEW_CLASS = 0
RECALL_MIN = 0.8
# The targets.
LOSS_MAX = 3.0  # Points.
CORE_SHARE_MAX = 0.1

Samples = Iterator[tuple[Tensor, Tensor]]


def make_task(shard: Shard, step_s: float) -> Task:
    samples = SampleBuffer(inputs=[0.0] * workload.PIXELS, target=0, capacity=CAPACITY)
    loss = partial(workload.slow_loss, step_s=step_s)
    optimizer = partial(torch.optim.Adam, lr=workload.LEARNING_RATE)
    return Task(workload.make_model(), samples.train, samples.test, loss, optimizer)


def measure(directory: Path, seed: int) -> Record:
    """Return the figures of both situations."""
    figures = _measure_fleet(directory, seed) | _measure_converged(directory, seed)
    has_missed = {
        "fleet": min(figures["after_a_minute"], figures["after"]) < figures["before"] - LOSS_MAX,
        "core_share": figures["core_share"] > CORE_SHARE_MAX,
        "new_class_s": figures["new_class_s"] > MINUTE_S,
    }
    return figures | {"missed": [name for name, is_missed in has_missed.items() if is_missed]}


def _measure_fleet(directory: Path, seed: int) -> Record:
    """Each figure is the lower accuracy of what the pair's `predict` serves."""
    with _device(directory / "a", FLEET_STEP_S) as first:
        invitation = first.call(lambda node: node.admission.invite())
        with _device(directory / "b", FLEET_STEP_S, invitation) as second:
            pair = (first, second)

            def served() -> float:
                return min(workload.accuracy(node.weights().to_torch()) for node in pair)

            samples = itertools.islice(_samples(seed, range(10)), 2 * CAPACITY)
            for node, sample in zip(itertools.cycle(pair), samples):
                node.add_sample(*sample)
            _wait_until_idle(*pair)
            before = served()
            with _device(directory / "c", FLEET_STEP_S, invitation) as third:
                during = _stream(third, _samples(seed, range(3)), MINUTE_S, served)
            idle_s = _wait_until_idle(*pair)
            return {
                "before": before,
                "lowest": min(during),
                "after_a_minute": during[-1],
                "after": served(),
                "idle_again_s": idle_s,
            }


def _measure_converged(directory: Path, seed: int) -> Record:
    """The CPU time is that of the training process and of this one, which feeds the node."""
    inputs, labels = workload.images()[1]
    unseen = inputs[labels == NEW_CLASS][:100]
    samples = _samples(seed, EASY_CLASSES)
    with _device(directory / "alone", 0.0) as node:
        for sample in itertools.islice(samples, CAPACITY):
            node.add_sample(*sample)
        _stream(node, samples, MINUTE_S, float)
        processes = [psutil.Process(), psutil.Process(node.status().trainer.pid)]
        before_s = sum(sum(process.cpu_times()[:2]) for process in processes)
        started = time.monotonic()
        _stream(node, samples, 2 * MINUTE_S, float)
        cpu_s = sum(sum(process.cpu_times()[:2]) for process in processes) - before_s
        core_share = cpu_s / (time.monotonic() - started)

        def recall() -> float:
            return float((node.predict(unseen).argmax(1) == NEW_CLASS).mean())

        samples = _samples(seed, (*EASY_CLASSES, NEW_CLASS))
        started = time.monotonic()
        while time.monotonic() < started + 2 * MINUTE_S and recall() < RECALL_MIN:
            _stream(node, samples, 1, float)
        return {
            "core_share": round(core_share, 3),
            "new_class_s": round(time.monotonic() - started),
        }


def _device(directory: Path, step_s: float, *invitations: str) -> BackgroundNode:
    config = Config(data_dir=directory, join=invitations, threads=1, **LOOPBACK)  # type: ignore[arg-type]
    return BackgroundNode(config, partial(make_task, step_s=step_s))


def _samples(seed: int, classes: range | tuple[int, ...]) -> Samples:
    inputs, labels = workload.images()[0]
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(seed))
    rows = order[torch.isin(labels[order], torch.tensor(classes))].tolist()
    return ((inputs[row], labels[row]) for row in rows)


def _stream(
    node: BackgroundNode, samples: Samples, seconds: int, read: Callable[[], float]
) -> list[float]:
    """Add samples at a steady rate, and return a reading for each second."""
    readings = []
    for _ in range(seconds):
        for sample in itertools.islice(samples, SAMPLES_PER_S):
            node.add_sample(*sample)
            time.sleep(1 / SAMPLES_PER_S)
        readings.append(read())
    return readings


def _wait_until_idle(*nodes: BackgroundNode) -> int:
    """Return the seconds that this has taken, at most `IDLE_S_MAX`."""
    for seconds in range(1, IDLE_S_MAX):
        time.sleep(1)
        if all(node.status().trainer.state is TrainerState.IDLE for node in nodes):
            return seconds
    return IDLE_S_MAX
