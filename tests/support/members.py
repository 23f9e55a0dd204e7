"""Nodes for `Swarm` with real learners, on the simulator's jobs and disks."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import (
    LedgerSettings,
    ScalarsSettings,
    SparseSettings,
    adapt_limits,
)
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.identity import START_BITS
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.environment.disk import SimulatedDisk
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from p2pnode.tasks.training.sparse import ROUND_PARTS
from tests.support.core import log_of, roster_of
from tests.support.swarm import Node, Swarm

CPU = torch.device("cpu")
JOB_S = 0.05
STEP_S = JOB_S * ROUND_PARTS / ROUND_STEPS
CYCLE_S = 0.5  # The daemon's default.
BYTES_PER_MBIT = 125_000
IN_STEP_UPDATES = 3  # A member is in step if it lacks at most this many of each other's updates.


class Member(Node):
    """A member that node 0 has admitted.

    Args:
        make_task: Returns the task for a node's number. One seed gives the same initial weights.

    Attributes:
        rounds: The rounds in which it has published.
        change_job: Can replace each job before it is run.
    """

    task: Task

    def __init__(
        self,
        make_task: Callable[[int], Task],
        *,
        mode: str = "sparse",
        seed: int = 0,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self.disk = SimulatedDisk()
        self.reports: list[fx.Report] = []
        self.has_dropped_round = False
        self.rounds = 0
        self.change_job: Callable[[Any], Any] = lambda job: job
        self._make_task = make_task
        self._mode = mode
        self._seed = seed

    @property
    def model(self) -> LedgerModel:
        return self.jobs.model

    def reported(self, kind: fx.ReportKind) -> list[fx.Report]:
        return [report for report in self.reports if report.kind is kind]

    def score(self, data: object = None) -> float:
        """Return the shared model's accuracy, or else its loss, by default on local test data."""
        samples = Samples(self.task.test_data if data is None else data, CPU)
        with self.model.host.holding(self.model.learner.shared_weights()):
            loss, accuracy = evaluate_module(self.task, self.task.model, samples)
        return loss if accuracy is None else accuracy

    def held(self, digest: Digest) -> bytes | None:
        return self.blobs.get(digest)

    def make_core(self, *other_modes: object, **options: Any) -> Core:
        self.jobs, settings = self.make_jobs()
        return super().make_core(
            modes=(settings, *other_modes),
            roster=roster_of(*range(1, len(self.swarm.members))),
            memory=SavedState(ledger=self.disk.saved_ledger()),
            sequence=(self.life + int(self.swarm.now)) << START_BITS,
            **options,
        )

    def make_jobs(self) -> tuple[SimulatedLedgerJobs, LedgerSettings]:
        model, settings = self.make_model()
        return SimulatedLedgerJobs(self, model, self.disk, lambda steps: JOB_S), settings

    def make_model(self) -> tuple[LedgerModel, LedgerSettings]:
        torch.manual_seed(self._seed)
        task = self.task = self._make_task(self.number)
        samples = Samples(task.train_data, CPU)
        rng = np.random.default_rng([self._seed, self.number, self.life])
        log = log_of(self.number)
        if self._mode == "sparse":
            sparse = SparseLedgerModel(task, log, samples, rng, STEP_S)
            return sparse, SparseSettings(sparse.learner.code, CYCLE_S)
        assert task.scalars is not None
        spsa = SpsaModel(task.model, task.scalars, bytes(16), log)
        settings = ScalarsSettings(local_steps=5, cycle_s=CYCLE_S, batch_wait_s=0.0)
        return ZerothOrderModel(spsa, samples, rng, task, is_poisoner=False), settings

    def process(self, event: Any) -> list[fx.Effect]:
        if isinstance(event, Request):  # A job runs once its time has elapsed.
            event = self.jobs.done(self.change_job(event))
        if isinstance(event, ev.StepsTaken):
            self.rounds += bool(event.codes)
            self.has_dropped_round |= bool(event.strides and event.strides.dropped_rounds)
        return super().process(event)

    def carry_out(self, effect: fx.Effect) -> None:
        super().carry_out(effect)
        match effect:
            case fx.AppendLedger() | fx.TrimLedger():
                self.jobs.written(effect)
            case fx.CheckpointWanted():
                self.post(ev.SaveRequested())
            case fx.Report():
                self.reports.append(effect)
            case Request():
                self.post(effect, self.jobs.seconds(effect))


def learning_swarm(make_task: Callable[[int], Task], size: int, **options: Any) -> Swarm:
    """Return a swarm of members, of which none has started."""
    return Swarm([Member(make_task, **options) for _ in range(size)], poll_s=0.0)


def scaled_limits(parameters: int, scale: int) -> Limits:
    """Return the limits of a model of this size, with its memory and writes divided by `scale`."""
    full = adapt_limits(SparseCode(parameters), LAPTOP)
    return replace(
        LAPTOP,
        checkpoints_burst_max=full.checkpoints_burst_max,
        checkpoint_bytes_per_s_max=full.checkpoint_bytes_per_s_max / scale + 1,
        ledger_bytes_max=full.ledger_bytes_max // scale,
        ledger_lean_bytes_max=full.ledger_lean_bytes_max // scale,
    )
