"""Real cores and real learners in virtual time, with tasks and partitions that a test chooses.

The simulator's scenarios give all nodes one task, and cannot wait for an event. This driver can do
both, and runs the simulator's jobs and disks over a perfect network.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import LedgerSettings, ScalarsSettings, SparseSettings
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.identity import START_BITS, PeerId
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.simulations.environment.disk import SimulatedDisk
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.simulations.training.zeroth_order import ZerothOrderModel
from p2pnode.tasks.evaluation import evaluate_module
from p2pnode.tasks.runner.sparse import ROUND_PARTS
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Task
from tests.support.core import address, identity, log_of, make_core, roster_of

CPU = torch.device("cpu")
LATENCY_S = 0.01
JOB_S = 0.05
STEP_S = JOB_S * ROUND_PARTS / ROUND_STEPS
CYCLE_S = 0.5  # The daemon's default.

_tree_of = lru_cache(maxsize=2)(Tree.of)


@dataclass(eq=False)
class Member:
    """A node's persistent state and its current process."""

    number: int
    disk: SimulatedDisk = field(default_factory=SimulatedDisk)
    blobs: dict[Digest, bytes] = field(default_factory=dict)
    chunks: dict[Digest, dict[int, bytes]] = field(default_factory=dict)
    reports: list[fx.Report] = field(default_factory=list)
    has_dropped_round: bool = False
    rounds: int = 0  # Rounds in which it has published.
    life: int = 0  # Increases with each stop, which cancels the pending events.
    is_running: bool = False
    tick_at: float = math.inf
    task: Task = field(init=False)
    jobs: SimulatedLedgerJobs = field(init=False)
    core: Core = field(init=False)

    @property
    def model(self) -> LedgerModel:
        return self.jobs.model

    @property
    def status(self) -> LedgerStatus:
        mode = self.core.mode(LedgerMode)
        assert mode is not None
        return mode.status()

    def reported(self, kind: fx.ReportKind) -> list[fx.Report]:
        return [report for report in self.reports if report.kind is kind]

    def score(self, data: object = None) -> float:
        """Return the shared model's accuracy, or else its loss, by default on local test data."""
        samples = Samples(self.task.test_data if data is None else data, CPU)
        with self.model.host.holding(self.model.learner.shared_weights()):
            loss, accuracy = evaluate_module(self.task, self.task.model, samples)
        return loss if accuracy is None else accuracy

    def keep(self, data: bytes) -> Digest:
        digest = Tree.of(data).digest
        self.blobs[digest] = data
        return digest

    def held(self, digest: Digest) -> bytes | None:
        return self.blobs.get(digest)


class LearningSwarm:
    """A swarm whose creator, node 0, has admitted all other nodes. None runs until `start`.

    Args:
        make_task: Returns the task of a node. All models get the same initial weights.
        size: Number of nodes.

    Attributes:
        change_job: Can replace each job before it is run.
    """

    def __init__(
        self,
        make_task: Callable[[int], Task],
        size: int,
        *,
        mode: str = "sparse",
        seed: int = 0,
        limits: Limits = LAPTOP,
    ) -> None:
        self.members = [Member(number) for number in range(size)]
        self.now = 0.0
        self.change_job: Callable[[Any], Any] = lambda job: job
        self._make_task = make_task
        self._mode = mode
        self._seed = seed
        self._limits = limits
        self._numbers = {identity(number).peer: number for number in range(size)}
        self._queue: list[tuple[float, int, int, int, Any, int]] = []
        self._serial = itertools.count(1)
        self._links: dict[frozenset[int], int] = {}  # Each link has a serial number.
        self._sides: dict[int, int] = {}

    def __getitem__(self, number: int) -> Member:
        return self.members[number]

    def start(self, *numbers: int) -> None:
        """Start nodes, or restart them from their disks as after a crash."""
        self.stop(*numbers)
        for number in numbers:
            member = self[number]
            member.jobs, settings = self._make_jobs(member)
            member.core = self._make_core(member, settings)
            member.is_running = True
        self._join(numbers)

    def stop(self, *numbers: int) -> None:
        for number in numbers:
            for pair in [pair for pair in self._links if number in pair]:
                self._disconnect(pair)
            member = self[number]
            member.life += 1
            member.is_running = False
            member.tick_at = math.inf

    def partition(self, *sides: Iterable[int]) -> None:
        self._sides = {number: index for index, side in enumerate(sides) for number in side}
        for pair in [pair for pair in self._links if not self._can_reach(*pair)]:
            self._disconnect(pair)

    def heal(self) -> None:
        """End the partition, and have all nodes dial each other."""
        self._sides = {}
        self._join([member.number for member in self.members if member.is_running])

    def post(self, number: int, event: Any, delay_s: float = 0.0, link: int = 0) -> None:
        """Queue an event or a job. It is dropped if the node stops, or if `link` breaks."""
        item = (self.now + delay_s, next(self._serial), number, self[number].life, event, link)
        heapq.heappush(self._queue, item)

    def run_until(self, is_done: Callable[[], object], seconds_max: float = 300.0) -> None:
        """Run until a condition holds, which it must within some virtual time."""
        deadline = self.now + seconds_max
        while not is_done():
            assert self.now < deadline, "the condition did not come true"
            self._step()

    def run_rounds(self, rounds: int, number: int = 0) -> None:
        """Run until a node has published in this many more rounds."""
        target = self[number].rounds + rounds
        self.run_until(lambda: self[number].rounds >= target, 60.0 + 10 * rounds * CYCLE_S)

    def settle(self) -> None:
        """Pause training, and run until all running nodes have the same sum."""
        running = [member for member in self.members if member.is_running]
        for member in running:
            self.post(member.number, ev.Pause(True, ev.PauseReason.WAITING))

        def is_settled() -> bool:
            statuses = [member.status for member in running]
            is_quiet = all(status.paused and status.settled for status in statuses)
            return is_quiet and len({status.state_digest for status in statuses}) == 1

        self.run_until(is_settled)

    def _make_core(self, member: Member, *modes: object, **options: Any) -> Core:
        return make_core(
            member.number,
            limits=self._limits,
            now=self.now,
            modes=modes,
            roster=roster_of(*range(1, len(self.members))),
            memory=SavedState(ledger=member.disk.saved_ledger()),
            sequence=(member.life + int(self.now)) << START_BITS,
            **options,
        )

    def _make_jobs(self, member: Member) -> tuple[SimulatedLedgerJobs, LedgerSettings]:
        model, settings = self._make_model(member)
        return SimulatedLedgerJobs(member, model, member.disk, lambda steps: JOB_S), settings

    def _make_model(self, member: Member) -> tuple[LedgerModel, LedgerSettings]:
        torch.manual_seed(self._seed)
        task = member.task = self._make_task(member.number)
        samples = Samples(task.train_data, CPU)
        rng = np.random.default_rng([self._seed, member.number, member.life])
        log = log_of(member.number)
        if self._mode == "sparse":
            sparse = SparseLedgerModel(task, log, samples, rng, STEP_S)
            return sparse, SparseSettings(sparse.learner.code, CYCLE_S)
        assert task.scalars is not None
        spsa = SpsaModel(task.model, task.scalars, bytes(16), log)
        settings = ScalarsSettings(local_steps=5, cycle_s=CYCLE_S, batch_wait_s=0.0)
        return ZerothOrderModel(spsa, samples, rng, task, is_poisoner=False), settings

    def _join(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            others = [
                other for other in self.members if other.is_running and other.number != number
            ]
            event = ev.Join(tuple(address(other.number) for other in others))
            self.post(number, event, LATENCY_S * number)

    def _can_reach(self, first: int, second: int) -> bool:
        return self._sides.get(first) == self._sides.get(second)

    def _step(self) -> None:
        self.now, _, number, life, event, link = heapq.heappop(self._queue)
        member = self[number]
        if life != member.life or (link and link not in self._links.values()):
            return
        match event:
            case ev.Tick() if self.now < member.tick_at - 1e-6:
                return  # An earlier tick has replaced it.
            case ev.Tick():
                self.now = max(self.now, member.tick_at)
                member.tick_at = math.inf
            case fx.Hangup(peer):
                self._disconnect(frozenset((number, self._numbers[peer])))
                return
            case Request():
                event = member.jobs.done(self.change_job(event))
        if isinstance(event, ev.StepsTaken):
            member.rounds += bool(event.codes)
            member.has_dropped_round |= bool(event.strides and event.strides.dropped_rounds)
        for effect in member.core.handle(event, self.now):
            self._carry_out(member, effect)
        due = max(member.core.deadline, self.now + 1e-3)
        if due < member.tick_at:
            member.tick_at = due
            self.post(number, ev.Tick(), due - self.now)

    def _carry_out(self, member: Member, effect: Any) -> None:
        number = member.number
        match effect:
            case fx.Dial():
                self._dial(number, effect)
            case fx.Hangup(peer):
                link = self._links.get(frozenset((number, self._numbers[peer])), -1)
                self.post(number, effect, 2 * LATENCY_S, link)
            case fx.Send(peer, data):
                self._send(number, peer, data)
            case fx.SendBlob(peer, digest, first, count):
                blob = member.blobs[digest]
                for frame in blob_frames(digest, blob, _tree_of(blob), first, count):
                    self._send(number, peer, frame)
            case fx.WriteChunk(digest, size, offset, data):
                chunks = member.chunks.setdefault(digest, {})
                chunks[offset] = bytes(data)
                if sum(map(len, chunks.values())) == size:
                    member.keep(b"".join(chunk for _, chunk in sorted(chunks.items())))
                    del member.chunks[digest]
            case fx.Discard(digest):
                member.blobs.pop(digest, None)
                member.chunks.pop(digest, None)
            case fx.AppendLedger() | fx.TrimLedger():
                member.jobs.written(effect)
            case fx.Report():
                member.reports.append(effect)
            case Request():
                self.post(number, effect, member.jobs.seconds(effect))  # type: ignore[arg-type]

    def _dial(self, number: int, dial: fx.Dial) -> None:
        other = int(dial.addresses[0].split("/")[2])
        pair = frozenset((number, other))
        if not self[other].is_running or pair in self._links or not self._can_reach(number, other):
            self.post(number, ev.DialFailed(dial.peer, dial.addresses, "no answer"), LATENCY_S)
            return
        self._links[pair] = next(self._serial)
        self.post(number, ev.PeerUp(identity(other).peer, dial.addresses[0], dialed=True))
        self.post(other, ev.PeerUp(identity(number).peer, f"/sim/{number}/in", dialed=False))

    def _disconnect(self, pair: frozenset[int]) -> None:
        del self._links[pair]
        for number, other in itertools.permutations(sorted(pair)):
            self.post(number, ev.PeerDown(identity(other).peer, "closed"))

    def _send(self, sender: int, peer: PeerId, data: bytes) -> None:
        receiver = self._numbers[peer]
        if link := self._links.get(frozenset((sender, receiver))):
            self.post(receiver, ev.Frame(identity(sender).peer, data), LATENCY_S, link)
