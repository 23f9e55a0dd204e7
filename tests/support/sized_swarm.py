"""Real cores with updates and checkpoints of a large model's sizes, but without a learner.

The last member has the poor link.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

from p2pnode.protocols.api import jobs
from p2pnode.protocols.ledger.settings import SUM_BYTES, SparseSettings, adapt_limits
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS, count_fragments, fragment_entries
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.simulations.environment.disk import pack_ledger_checkpoint, unpack_ledger_checkpoint
from p2pnode.simulations.training.ledger_jobs import APPLY_S
from tests.support.learning_swarm import CYCLE_S, Member
from tests.support.ledger_swarm import sparse_entry
from tests.support.shaped_swarm import ShapedSwarm

BYTES_PER_MBIT = 125_000
IN_STEP_UPDATES = 3  # A member is in step if it lacks at most this many of each other's updates.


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


class _Jobs:
    """Stands in for `SimulatedLedgerJobs`. Every checkpoint is found good."""

    def __init__(self, member: Member, swarm: SizedSwarm) -> None:
        self._member = member
        self._swarm = swarm
        self._has_progress = False  # It has taken the steps of a fragment, and awaits the links.

    def seconds(self, job: object) -> float:
        swarm = self._swarm
        if not isinstance(job, jobs.TakeSteps):
            return APPLY_S
        if not (job.count and self._has_progress):
            return swarm.round_s / swarm.fragments
        return swarm.round_s / ROUND_STEPS if job.compute_s == math.inf else 0.0

    def written(self, effect: object) -> None:
        """Nothing is stored, so a restarted member begins anew."""

    def done(self, job: object) -> object:
        match job:
            case jobs.TakeSteps():
                return self._train(job)
            case jobs.Apply():
                return jobs.Applied()
            case jobs.Fingerprint():
                return jobs.Fingerprinted(bytes(16))
            case jobs.SaveSum(vector):
                values = bytes(SUM_BYTES * self._swarm.code.parameters)
                data = pack_ledger_checkpoint(vector, values)
                return jobs.SumSaved(self._member.keep(data), len(data))
            case jobs.Inspect(digest):
                vector, _ = unpack_ledger_checkpoint(self._member.blobs[digest])
                return jobs.Inspected(vector, jobs.Verdict.GOOD)
            case jobs.Adopt():
                return jobs.Adopted()
        raise AssertionError(f"unexpected job {job}")

    def _train(self, job: jobs.TakeSteps) -> jobs.StepsTaken:
        swarm = self._swarm
        self._has_progress = not job.count or job.compute_s == math.inf
        if self._has_progress:
            return jobs.StepsTaken(job.first, b"", 1.0, is_partial=job.count > 0)
        count = fragment_entries(swarm.code, job.first, swarm.fragments)
        swarm.published[self._member.number] += count
        codes = count * sparse_entry(swarm.code, header=UpdateHeader(interval_s=job.interval_s))
        is_partial = (job.first + count) % swarm.code.slices > 0
        return jobs.StepsTaken(job.first, codes, 1.0, is_partial=is_partial)


class SizedSwarm(ShapedSwarm):
    """Divides the model, the ledger's memory and the bandwidth by `scale`, to save CPU time.

    Attributes:
        published: The entries that each member has produced.
        download_s: The time that a checkpoint needs on the last member's idle link.
    """

    def __init__(
        self, size: int, *, parameters: int, scale: int, round_s: float, mbit_per_s: float
    ) -> None:
        super().__init__(None, size, limits=scaled_limits(parameters, scale))
        self.code = SparseCode(parameters // scale)
        self.fragments = count_fragments(parameters, plan=0)
        self.round_s = round_s
        self.last = size - 1
        self.published = Counter[int]()
        self.download_s = SUM_BYTES * parameters / (mbit_per_s * BYTES_PER_MBIT)
        self.throttle(self.last, mbit_per_s * BYTES_PER_MBIT / scale)

    @property
    def is_in_step(self) -> bool:
        """True if the last member is connected, and has nearly all updates of the others."""
        lags = (
            self.entries(each, at=each) - self.entries(each, at=self.last)
            for each in range(self.last)
        )
        is_connected = self.last not in self._stalled and any(
            self.last in pair for pair in self._links
        )
        return is_connected and max(lags) <= IN_STEP_UPDATES * self.code.slices

    @property
    def checkpoints(self) -> int:
        return sum(member.status.adoptions for member in self.members)

    def catch_up(self, seconds_max: int) -> float:
        """Return how long it takes until the last member is in step, or infinity."""
        for second in range(seconds_max):
            if self.is_in_step:
                return second
            self.run(1)
        return math.inf

    def time_in_step(self, seconds: int) -> float:
        """Run, and return the fraction of that time for which the last member was in step."""
        in_step = 0
        for _ in range(seconds):
            self.run(1)
            in_step += self.is_in_step
        return in_step / seconds

    def _make_jobs(self, member: Member) -> tuple[Any, SparseSettings]:
        return _Jobs(member, self), SparseSettings(self.code.name, CYCLE_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """How the last member has fared.

    Attributes:
        catch_up_s: From when its link was up until it was in step.
        checkpoints: Adopted by all members.
        in_step: The fraction of the time afterward.
        arrived: Its updates that have reached the first member in that time, per round.
        dropped: Its whole updates that it has given up for a checkpoint.
    """

    catch_up_s: float
    checkpoints: int
    in_step: float
    arrived: float
    dropped: int


def late_join(swarm: SizedSwarm, *, rounds: int) -> Recovery:
    """Start the last member once it needs a checkpoint, and watch it for some rounds in step."""
    swarm.start(*range(swarm.last))
    swarm.run(20 * swarm.round_s)
    assert swarm[0].status.compactions
    swarm.start(swarm.last)
    return _recover(swarm, rounds)


def outage(swarm: SizedSwarm, seconds: float, *, is_silent: bool) -> Recovery:
    """Interrupt the last member's link once."""
    swarm.start(*range(swarm.last + 1))
    swarm.run(20)
    swarm.interrupt(swarm.last, seconds, is_silent=is_silent)
    swarm.run(seconds)
    return _recover(swarm, rounds=20)


def flapping(swarm: SizedSwarm, *, periods: int) -> float:
    """Cut the last member's link for 10 s in every 120 s. Return its fraction of time in step."""
    swarm.start(*range(swarm.last + 1))
    swarm.run(20)
    in_step = 0.0
    for _ in range(periods):
        swarm.interrupt(swarm.last, 10, is_silent=False)
        in_step += swarm.time_in_step(120) / periods
    return in_step


def _recover(swarm: SizedSwarm, rounds: int) -> Recovery:
    catch_up_s = swarm.catch_up(120 + int(3 * swarm.download_s))
    before = swarm.entries(swarm.last, at=0)
    in_step = swarm.time_in_step(round(rounds * swarm.round_s))
    after = swarm.entries(swarm.last, at=0)
    dropped = swarm.published[swarm.last] - swarm.entries(swarm.last, at=swarm.last)
    return Recovery(
        catch_up_s=catch_up_s,
        checkpoints=swarm.checkpoints,
        in_step=in_step,
        arrived=(after - before) / swarm.code.slices / rounds,
        dropped=dropped // swarm.code.slices,
    )
