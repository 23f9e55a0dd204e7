"""Starts the scripts of one race, each on its own host, and finds the time of its finish."""

import json
import math
import multiprocessing
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils import vector_to_parameters

from benchmarks import ROOT
from benchmarks.common import data
from benchmarks.common.network import BYTES_PER_MBIT, INTERFACE, Access, Network, enter_namespace
from benchmarks.common.processes import create_swarm, signal_tree
from benchmarks.common.records import Record
from benchmarks.rivals import settings
from benchmarks.rivals.member import CLASSES, make_model
from benchmarks.rivals.settings import MEMBERS, Run
from p2pnode.loop.link.joining import JOIN_VARIABLE

SIMILARITY = 0.1  # The part of skewed data that is dealt at random, as in arXiv 1910.06378.
EVALUATION_BATCH = 250
GIVE_UP_ERRORS = 3.0  # An evaluation stops once it is this many standard errors below the target.
POLL_S = 0.2
DATA_CENTER = Access(up=math.inf, down=math.inf, queue_s=math.inf)


def home_link(run: Run) -> Access:
    """Return a link on which an exchange takes as long as with the unscaled model."""
    # PowerSGD sends rows and columns, which shrink less than the parameters.
    scale = math.sqrt(settings.SCALE) if run.system == "ddp" else settings.SCALE
    return Access(
        up=settings.UP_MBITS * BYTES_PER_MBIT / scale,
        down=settings.DOWN_MBITS * BYTES_PER_MBIT / scale,
        queue_s=settings.QUEUE_S,
    )


def divide(labels: Tensor, run: Run) -> Sequence[Tensor]:
    """Return the indices of each member's samples. All members have equally many."""
    generator = torch.Generator().manual_seed(run.seed)
    order = torch.randperm(len(labels), generator=generator)
    if run.data == "similar":
        return order.chunk(MEMBERS)
    mixed, rest = order.tensor_split([round(SIMILARITY * len(order))])
    ranks = torch.randperm(CLASSES, generator=generator)
    by_class = rest[ranks[labels[rest]].argsort(stable=True)]
    return [
        torch.cat(parts)
        for parts in zip(mixed.chunk(MEMBERS), by_class.chunk(MEMBERS), strict=True)
    ]


@dataclass(frozen=True)
class Submission:
    """A model that a member held at some time; see `Member.submit`."""

    path: Path
    at: float
    member: int
    steps: int
    target: float

    @classmethod
    def read(cls, path: Path, target: float) -> Submission:
        at, member, steps = path.stem.split("_")
        return cls(path, float(at), int(member), int(steps), target)

    @cached_property
    @torch.no_grad()
    def accuracy(self) -> float:
        """The test accuracy. Far below the target, it is an estimate, which saves CPU time."""
        model = make_model()
        weights = torch.from_numpy(np.fromfile(self.path, np.float32))
        vector_to_parameters(weights, model.parameters())
        correct = count = 0
        batches = (part.split(EVALUATION_BATCH) for part in data.fashion_mnist().held_out)
        for images, labels in zip(*batches, strict=True):
            correct += int((model(images).argmax(1) == labels).sum())
            count += len(labels)
            error = math.sqrt(self.target * (1 - self.target) / count)
            if correct / count < self.target - GIVE_UP_ERRORS * error:
                break
        return correct / count


class Referee:
    """Judges the submissions in the order of their times.

    Attributes:
        latest: Each member's last submission that has been judged.
    """

    def __init__(self, directory: Path, run: Run) -> None:
        self.latest: dict[int, Submission] = {}
        self._directory = directory
        self._members = run.members
        self._target = settings.TARGETS[run.data]
        self._seen: set[Path] = set()

    def find_finish(self) -> float | None:
        """Return the first time at which all members held a model of the target accuracy."""
        paths = set(self._directory.glob("*.weights")) - self._seen
        self._seen |= paths
        submissions = (Submission.read(path, self._target) for path in paths)
        for submission in sorted(submissions, key=lambda each: each.at):
            self.latest[submission.member] = submission
            held = [self.latest[member] for member in sorted(self.latest)]
            if len(held) == self._members and all(each.accuracy >= self._target for each in held):
                return submission.at
        return None


def race(run: Run, *, python: Path, limit_s: float) -> Record:
    """Return the figures of a race. `seconds` is None if the target was not reached in time.

    This moves the calling thread into a network namespace without a route to the outside.

    Raises:
        RuntimeError: A script has failed. The message ends with its output.
    """
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        images, labels = data.fashion_mnist().training
        for index, part in enumerate(divide(labels, run)):
            np.savez(directory / f"data-{index}.npz", images=images[part], labels=labels[part])

        hosts = [home_link(run)] * run.members + [DATA_CENTER] * (run.system == "flower")
        environment = os.environ | {"OMP_NUM_THREADS": "1", "FLWR_TELEMETRY_ENABLED": "0"}
        devices = [enter_namespace(0)]
        if run.system == "p2pnode":
            environment[JOIN_VARIABLE] = create_swarm(directory / "node-0")
        started = time.monotonic()
        scripts = []
        for index in range(len(hosts)):
            if index:
                devices.append(enter_namespace(index))
            stack.callback(os.close, devices[-1])
            scripts.append(_start(stack, python, directory, index, run, environment))
        network = Network(hosts, round_trip_s=settings.ROUND_TRIP_S)
        carrier = multiprocessing.get_context("fork").Process(target=network.carry, args=(devices,))
        carrier.start()
        stack.callback(carrier.kill)

        referee = Referee(directory, run)
        while (finish := referee.find_finish()) is None and time.monotonic() < started + limit_s:
            for index, script in enumerate(scripts):
                if script.poll():
                    output = (directory / f"{index}.log").read_text("utf-8")
                    raise RuntimeError(f"script {index} has failed in {run}:\n{output}")
            time.sleep(POLL_S)
        held = referee.latest.values()
        first_steps = [float(path.stem) for path in directory.glob("*.first-step")]
        return {
            "seconds": None if finish is None else round(finish - started, 1),
            "start_s": round(max(first_steps, default=started + limit_s) - started, 1),
            "limit_s": limit_s,
            "accuracy": min((each.accuracy for each in held), default=None),
            "steps": min((each.steps for each in held), default=0),
            "sent_bytes": max(_sent_bytes(script.pid) for script in scripts[: run.members]),
            "load_average": round(os.getloadavg()[0], 1),
            "output": (directory / "0.log").read_text("utf-8"),
        }


def _start(
    stack: ExitStack,
    python: Path,
    directory: Path,
    index: int,
    run: Run,
    environment: Mapping[str, str],
) -> subprocess.Popen[bytes]:
    """Start a script, which is killed when `stack` closes."""
    module = f"benchmarks.rivals.run_{run.system}"
    script = subprocess.Popen(
        [python, "-m", module, directory, str(index), json.dumps(asdict(run))],
        cwd=ROOT,
        env=environment,
        stdout=stack.enter_context((directory / f"{index}.log").open("wb")),
        stderr=subprocess.STDOUT,
    )
    stack.enter_context(script)
    # A node would outlive its script, and write to the directory that is being removed.
    stack.callback(signal_tree, script.pid, signal.SIGKILL)
    return script


def _sent_bytes(pid: int) -> int:
    """Return what the host of a process has sent so far."""
    lines = Path(f"/proc/{pid}/net/dev").read_text("utf-8").splitlines()
    counters = next(line.split(":")[1].split() for line in lines if INTERFACE in line)
    return int(counters[len(counters) // 2])
