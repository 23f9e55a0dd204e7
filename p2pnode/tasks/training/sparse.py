"""Run a task as a training loop in `sparse` mode: take steps, and call `LocalRounds.step`.

The loop returns after a few steps, so that the node's other requests are answered in between.
"""

import math
import time
from dataclasses import replace
from typing import Any

from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.protocols.api.jobs import Request, StepsTaken, TakeSteps
from p2pnode.protocols.sparse.sync_interval import PLANNED_ROUNDS, ROUND_STEPS
from p2pnode.tasks.training.host import TaskHost

# Peers' updates are applied between the parts of a round. A whole round of delay costs a third of
# the speed-up. A part is long enough to be worth a request.
ROUND_PARTS = 5
PART_STEPS_MIN = 2
PART_S_MIN = 0.02


class SparseTaskLearner(SparseLearner):
    """A `SparseLearner` that also answers `TakeSteps`."""

    host: TaskHost
    _is_timed = True
    _has_begun = False
    _was_joining = False  # In the latest job.

    def use_virtual_time(self, *, step_s: float) -> None:
        """Assume this duration of a step, instead of measuring it."""
        self._is_timed = False
        self.rounds.direct.step_s = step_s

    def answer(self, request: Request[Any]) -> Any:
        if isinstance(request, TakeSteps):
            return self.train(request)
        with self.model.between_steps():
            return super().answer(request)

    def train(self, job: TakeSteps) -> StepsTaken:
        """Take the next few steps, and publish a fragment if one is due.

        Raises:
            ValueError: `job.first` is not the next position of the log.
        """
        job = self._filling_cycle(job)
        host = self.host
        rounds = self.rounds
        self.model.follow_log(job.log)
        if job.first != self.model.position:
            raise ValueError(f"entry {job.first} is not the next one of this node's log")
        with self.model.between_steps():
            self._follow_statistics(job.statistics or self.pooled_statistics)
            self.resumption.resume(is_replayed=True)
            self._drop_early_progress(job)
        steps = self.steps_for(job)
        if not job.is_finishing:
            host.local.skip_to(rounds.first_counted_step(job))

        started = time.perf_counter()
        first_step = host.steps
        host.advance(steps, age=self.authors.swarm.age(host.steps, job.authors))
        if steps and self._is_timed:
            rounds.direct.step_s = (time.perf_counter() - started) / steps
        if host.steps > first_step and host.local.is_exhausted:
            rounds.direct.owe_all_slices()
        with self.model.between_steps():
            result = rounds.end_round(job) if host.has_failed() else rounds.step(job)
        result = result or replace(rounds.report(job), is_waiting=not steps)
        return replace(result, seconds=time.perf_counter() - started)

    def steps_for(self, job: TakeSteps) -> int:
        """Return the number of steps that `train` would take now."""
        job = self._filling_cycle(job)
        rounds = self.rounds
        taken = self.host.steps
        if not self._has_begun:  # A checkpoint may have set the steps.
            self._has_begun = True
            rounds.restart()
        if rounds.has_finished or taken < rounds.first_counted_step(job):
            return 0
        ends = [rounds.due_step(job), job.steps_max, taken + self._part_steps(job)]
        if taken < (earliest := rounds.direct.earliest_step(job)):
            ends.append(earliest)  # The links may be ready by then.
        return int(max(0, min(ends) - taken))

    def _drop_early_progress(self, job: TakeSteps) -> None:
        """Discard a newcomer's steps from before it had the swarm's model.

        They repeat what the swarm has learned first, so they would overshoot. A loop never takes
        such steps, because `join` waits for the model.
        """
        if self._was_joining and job.count and not self.model.is_alone:
            self.rounds.discard_progress()
        self._was_joining = not (job.count or job.plan or self.authors.published_steps)

    def _filling_cycle(self, job: TakeSteps) -> TakeSteps:
        fitting = min(ROUND_STEPS, int(job.cycle_s / self.rounds.direct.step_s))
        return replace(job, round_steps=max(fitting, job.round_steps or ROUND_STEPS))

    def _part_steps(self, job: TakeSteps) -> int:
        worthwhile = int(PART_S_MIN / self.rounds.direct.step_s) if self._is_timed else 0
        if job.aggregated is not None:  # A poll waits for the end of these steps.
            return max(PART_STEPS_MIN, min(ROUND_STEPS, worthwhile))
        if job.count and not (job.peers or job.links):
            return ROUND_STEPS
        round_steps = min(ROUND_STEPS, job.plan / PLANNED_ROUNDS or job.round_steps)
        return max(PART_STEPS_MIN, worthwhile, math.ceil(round_steps / ROUND_PARTS))
