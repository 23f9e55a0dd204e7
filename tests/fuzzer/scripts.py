"""Run short scripts that call `join`, with their real nodes, under faults that overlap.

Usage: `python -m tests.fuzzer.scripts [--seeds 100] [--first 1] [--verbose]`.

The scripts must end (L3) with one model (S12), and `mean` must not mix their epochs. The campaign
judges the quality of longer runs. The exit status is 1 if a seed has failed.
"""

import argparse
import asyncio
import math
import random
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path
from unittest.mock import patch

import torch
from safetensors.torch import save
from torch import nn

import p2pnode
from p2pnode.protocols.sparse import code, sync_interval
from tests.virtual.lab import Lab, Machine, run_lab
from tests.virtual.links import BYTES_PER_S

EPOCHS = 3
TRAINING_S = 6.0
PATIENCE_S = 10.0
RUN_S_MAX = 400.0
SLOW_BYTES_PER_S = 1500.0
SLICE = 64  # Even this model then has several entries, and fragments in a longer plan.


class Kind(StrEnum):
    """What happens to a member."""

    REBOOT = auto()
    BLACKOUT = auto()  # All members reboot.
    OUTAGE = auto()
    SLOW_LINK = auto()
    STALL = auto()
    ERROR = auto()
    PREEMPTION = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """It begins `delay_s` after `member` has taken this fraction of its plan."""

    kind: Kind
    member: int
    position: float
    delay_s: float
    seconds: int


class PlantedError(Exception):
    """Ends a script, which is then started again."""


class ScriptedRun:
    """The scripts and the faults of one seed."""

    def __init__(self, seed: int) -> None:
        rng = random.Random(seed)
        size = rng.choice((2, 3, 3))
        longest = rng.choice((3, 8, 8, 12, 12, 70))
        self.seed = seed
        self.epoch_steps = [rng.choice((longest, 1 + longest // 3)) for _ in range(size)]
        self.quorum = rng.choice((size, size // 2 + 1))
        self.has_norm = rng.random() < 0.3
        self.resume_step = rng.choice((0, "run"))
        self.faults = [
            Fault(
                kind=rng.choice(list(Kind)),
                member=rng.randrange(size),
                position=min(1.0, rng.randint(1, 13) / 10),
                delay_s=rng.randrange(40) / 100,
                seconds=rng.choice((1, 4, 15, 25)),
            )
            for _ in range(rng.randint(1, 4))
        ]
        self.failures: list[str] = []
        self._positions = [0.0] * size
        self._in_script: dict[int, Fault] = {}
        self._files: dict[int, bytes] = {}

    def __str__(self) -> str:
        settings = ("epoch_steps", "quorum", "has_norm", "resume_step", "faults")
        return ", ".join(f"{name}={getattr(self, name)}" for name in settings)

    def run(self) -> Lab:
        """Run until all scripts have ended, and fill `failures`."""
        with (
            tempfile.TemporaryDirectory() as directory,
            patch.object(code, "SLICE", SLICE),
            patch.object(sync_interval, "FRAGMENT_PARAMETERS_MIN", SLICE),
        ):
            lab = run_lab(self._scenario, Path(directory), seed=self.seed)
        self.failures += lab.errors
        for start in (start for machine in lab.machines for start in machine.starts):
            if start.error and not (start.is_killed or isinstance(start.error, PlantedError)):
                self.failures.append("".join(traceback.format_exception(start.error, limit=-3)))
        if len(self._files) < self.quorum:
            self.failures.append(f"L3: only the members {sorted(self._files)} have ended")
        return lab

    def _script(self, machine: Machine) -> None:
        index = machine.index
        torch.manual_seed(index)
        inputs = torch.randn(64, 8) + index / 2
        targets = inputs[:, index, None].sin()
        norm = nn.BatchNorm1d(16) if self.has_norm else nn.Identity()
        model = nn.Sequential(nn.Linear(8, 16), norm, nn.Tanh(), nn.Linear(16, 1))
        optimizer = torch.optim.SGD(model.parameters(), 0.02)
        epoch_steps = self.epoch_steps[index]
        plan = EPOCHS * epoch_steps
        with p2pnode.join(
            model,
            run="study",
            steps=plan,
            min_members=self.quorum,
            patience_s=PATIENCE_S,
            resume_step=self.resume_step,
            **machine.join_arguments,
        ) as swarm:
            for epoch in range(swarm.steps // epoch_steps, EPOCHS):
                for step in swarm.epoch(range(swarm.steps, (epoch + 1) * epoch_steps)):
                    loss = nn.functional.mse_loss(model(inputs), targets)
                    optimizer.zero_grad()
                    loss.backward()
                    optimizer.step()
                    self._positions[index] = (step + 1) / plan
                    time.sleep(TRAINING_S / plan)
                    swarm.step(loss)
                    self._suffer(index, swarm)
                mean = swarm.mean(float(epoch))
                if not (math.isnan(mean) or math.isclose(mean, epoch)):
                    self.failures.append(f"{machine.name} got the mean {mean} for epoch {epoch}")
        file = save(model.state_dict())
        if any(file != other for other in self._files.values()):
            self.failures.append(f"S12: {machine.name} has ended with another model")
        self._files[index] = file

    def _suffer(self, index: int, swarm: p2pnode.Swarm) -> None:
        if (fault := self._in_script.pop(index, None)) is None:
            return
        if fault.kind is Kind.STALL:
            time.sleep(fault.seconds)
            return
        if fault.kind is Kind.PREEMPTION:
            swarm.suspend()
        raise PlantedError

    async def _scenario(self, lab: Lab) -> None:
        await lab.start(self._script, members=len(self.epoch_steps))
        with suppress(TimeoutError):
            async with asyncio.timeout(RUN_S_MAX):
                await asyncio.gather(*(self._inflict(fault, lab) for fault in self.faults))
                await lab.finish()

    async def _inflict(self, fault: Fault, lab: Lab) -> None:
        machine = lab.machines[fault.member]
        await lab.until(lambda: self._positions[fault.member] >= fault.position or self._files)
        await asyncio.sleep(fault.delay_s)
        match fault.kind:
            case Kind.REBOOT | Kind.BLACKOUT:
                victims = lab.machines if fault.kind is Kind.BLACKOUT else [machine]
                for victim in victims:
                    victim.kill()
                await asyncio.sleep(fault.seconds)
                for victim in victims:
                    _restart(victim)
            case Kind.OUTAGE:
                await machine.cut_off(fault.seconds)
            case Kind.SLOW_LINK:
                machine.uplink.bytes_per_s = SLOW_BYTES_PER_S
                await asyncio.sleep(fault.seconds)
                machine.uplink.bytes_per_s = BYTES_PER_S
            case _:
                self._in_script[fault.member] = fault
                await lab.until(lambda: fault.member not in self._in_script or self._files)
                await asyncio.sleep(fault.seconds)
                await lab.until(lambda: not machine.latest.is_running)
                if isinstance(machine.latest.error, PlantedError):
                    machine.start()


def _restart(machine: Machine) -> None:
    """Another fault may have started it already."""
    if machine.latest.is_killed or not machine.latest.is_running:
        machine.start()


def main() -> int:
    """Run the seeds that the arguments name, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--verbose", action="store_true", help="show what passed seeds print too")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    failed = []
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        run = ScriptedRun(seed)
        lab = run.run()
        print(f"seed {seed} {'FAILED' if run.failures else 'passed'}", flush=True)
        if run.failures:
            failed.append(seed)
        if run.failures or arguments.verbose:
            print(run, *run.failures, sep="\n")
            for start in (start for machine in lab.machines for start in machine.starts):
                print(f"  {start.machine.name}", *start.printed, sep="\n    ", flush=True)
    print(f"{len(failed)} of {arguments.seeds} seeds failed", *failed)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
