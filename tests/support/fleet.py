"""Devices with real cores, learners and streams of samples, in virtual time."""

import itertools
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.resting.bursts import BurstSchedule, Reading
from p2pnode.protocols.rounds.planned.mode import ProgressSettings
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from tests.campaign.members.workload import CLASSES, FEATURES, Pairs, draw_samples
from tests.support.members import CPU, Member
from tests.support.swarm import Swarm

TRAINING_SAMPLES = 800
VALIDATION_SAMPLES = 200
TEST_SAMPLES = 4000
LIMITS = replace(LAPTOP, startup_grace_s=1.0)  # So that a lone device publishes its steps.
TICK_S = 2.0
ARRIVALS = (4, 1)  # New training and validation samples in each tick.
REDRAW_TICKS = 12  # A sixteenth of the samples is new by then, as in `BufferedData`.


@dataclass(frozen=True, slots=True, kw_only=True)
class Sensor:
    """What one device sees.

    Attributes:
        has_stream: False if it keeps its first samples.
        is_tireless: True if it is never satisfied.
    """

    classes: Collection[int] = range(CLASSES)
    has_stream: bool = True
    has_wrong_labels: bool = False
    is_tireless: bool = False

    def draw(self, count: int, *, seed: int) -> Pairs:
        weights = torch.tensor([float(label in self.classes) for label in range(CLASSES)])
        inputs, labels = draw_samples(weights, count, seed=seed)
        return inputs, (labels + self.has_wrong_labels) % CLASSES


class Device(Member):
    """A member that follows its `BurstSchedule`, as `SampleIntake` does in a real node.

    Attributes:
        awake_s: For how long it has been training, including the gaps between its rounds.
    """

    def __init__(self, sensor: Sensor, *, seed: int) -> None:
        super().__init__(self._make_sensor_task, seed=seed, limits=LIMITS)
        self.sensor = sensor
        self.awake_s = 0.0
        self._bursts = BurstSchedule()
        self._ticks = 0
        self._evaluated_step = -1

    def _make_sensor_task(self, number: int) -> Task:
        self._seeds = itertools.count(100_000 * (1000 * self._seed + number + 1))
        return Task(
            model=nn.Sequential(nn.Linear(FEATURES, 64), nn.ReLU(), nn.Linear(64, CLASSES)),
            train_data=self.sensor.draw(TRAINING_SAMPLES, seed=next(self._seeds)),
            test_data=self.sensor.draw(VALIDATION_SAMPLES, seed=next(self._seeds)),
            loss=nn.CrossEntropyLoss(),
            optimizer=partial(torch.optim.Adam, lr=0.003, fused=True),
            batch_size=32,
            eval_batch_size=TEST_SAMPLES,
        )

    def make_core(self, **options: Any) -> Core:
        return super().make_core(ProgressSettings(name=str(self.number)), **options)

    def tick(self) -> None:
        self.awake_s += TICK_S * (not self.status.paused)
        bursts = self._bursts
        if self.sensor.has_stream:
            self._add_samples()
            if bursts.wants_samples(self.swarm.now):
                bursts.start()
        steps = self.model.local.steps
        if self.sensor.has_stream or steps > self._evaluated_step:
            self._evaluated_step = steps
            reading = Reading(
                loss=self._loss(),
                samples=VALIDATION_SAMPLES,
                steps=steps,
                added=self._ticks * sum(ARRIVALS),
                stored=TRAINING_SAMPLES + VALIDATION_SAMPLES,
                members=len(self.swarm.running),
            )
            bursts.record(reading, self.swarm.now)
        is_satisfied = not (bursts.is_training or self.sensor.is_tireless)
        activity = ev.Activity.SATISFIED if is_satisfied else ev.Activity.TRAINING
        self.post(ev.ActivityChanged(activity))
        self.post(ev.Pause(is_satisfied, ev.PauseReason.IDLE, is_serving=True))

    def _add_samples(self) -> None:
        self._ticks += 1
        for data, count in zip((self.task.train_data, self.task.test_data), ARRIVALS, strict=True):
            new = self.sensor.draw(count, seed=next(self._seeds))
            for stored, values in zip(data, new, strict=True):
                _overwrite(stored, values, at=self._ticks * count)
        if not self._ticks % REDRAW_TICKS:
            self.model.host.redraw()

    def _loss(self) -> float:
        task = self.task
        with self.model.host.holding(self.model.learner.shared_weights()):
            return evaluate_module(task, task.model, Samples(task.test_data, CPU))[0]


def _overwrite(ring: Tensor, values: Tensor, *, at: int) -> None:
    first = at % len(ring)
    ring[first : first + len(values)] = values


class Fleet(Swarm):
    """Advance it only with `watch`. No device runs until it is started."""

    def __init__(self, sensors: Sequence[Sensor], *, seed: int) -> None:
        super().__init__((Device(sensor, seed=seed) for sensor in sensors), seed=seed)

    def watch(self, seconds: float) -> list[float]:
        """Run, and return the share of that time for which each running device was awake."""
        before = [device.awake_s for device in self.running]
        for _ in range(round(seconds / TICK_S)):
            self.run(TICK_S)
            for device in self.running:
                device.tick()
        awake = zip(self.running, before, strict=True)
        return [(device.awake_s - earlier) / seconds for device, earlier in awake]

    def accuracies(self, numbers: Iterable[int], sensor: Sensor = Sensor()) -> list[float]:
        """Return the accuracy that these devices serve on new samples of a sensor."""
        data = sensor.draw(TEST_SAMPLES, seed=0)
        return [self[number].score(data) for number in numbers]
