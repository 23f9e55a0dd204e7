"""Pass jobs from the learner's thread to the thread of a training loop.

Only the loop's own thread touches the model. The learner submits a job with `between_steps`, and
waits until the loop has run it. Once the loop has ended, jobs run in the caller's thread.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from itertools import pairwise
from typing import Any, TypeVar

from p2pnode.learning.host import HostIdle, JobError

# A loop is idle after this long without a step, and after twice the duration of its slow steps.
IDLE_S = 1.0  # Not tuned.
RECENT_STEPS = 32

T = TypeVar("T")


class StepClock:
    """The times of a loop's recent steps. Any thread may read them."""

    def __init__(self) -> None:
        self._step_times: deque[float] = deque(maxlen=RECENT_STEPS)

    def on_step(self) -> None:
        self._step_times.append(time.monotonic())

    @property
    def last_step_at(self) -> float:
        """The monotonic time of the latest step, or minus infinity."""
        return self._step_times[-1] if self._step_times else -math.inf

    @property
    def step_s(self) -> float:
        """The mean time between the recent steps, or infinity before there are two."""
        times = self._step_times.copy()
        return (times[-1] - times[0]) / (len(times) - 1) if len(times) > 1 else math.inf

    @property
    def has_paused(self) -> bool:
        """A slow loop must not count, or its steps would only ever apply the peers' updates."""
        times = self._step_times.copy()
        # The longest interval may be an earlier pause.
        intervals = sorted(end - start for start, end in pairwise(times))[:-1]
        slow_step_s = max(intervals, default=0.0)
        return time.monotonic() - self.last_step_at > max(IDLE_S, 2 * slow_step_s)


class Mailbox:
    """Holds at most one job.

    Args:
        before_job: Called before each job that has waited.

    Attributes:
        has_ended: True once the loop has left the swarm.
        is_idle: See `Host.is_idle`.
        is_evaluating: True while a job of `evaluate` is running.
        job_s: The CPU time that jobs have taken from the loop's thread.
        interrupt: While this is set, a waiting job runs at the next step, even if it is not due.
    """

    def __init__(self, before_job: Callable[[], None]) -> None:
        self.clock = StepClock()
        self.has_ended = False
        self.is_idle = False
        self.is_evaluating = False
        self.job_s = 0.0
        self.interrupt = threading.Event()
        self._before_job = before_job
        self._lock = threading.Lock()  # Guards `_job` and `_job_step`.
        self._job: tuple[Callable[[], Any], Future[Any]] | None = None
        self._job_step = math.inf

    # Called by the learner's thread

    def between_steps(self, job: Callable[[], T], at_step: float = 0) -> T:
        """Run `job` in the loop's thread, after step `at_step` or later, and return its result.

        Raises:
            JobError: The job failed or was interrupted.
        """
        if self.has_ended:  # From now on, several threads may call this.
            return job()
        return self._submit(job, at_step).result()

    def unless_idle(self, job: Callable[[], T], at_step: float = 0) -> T:
        """Like `between_steps`, but raise `HostIdle` if the loop takes no step for a while."""
        if self.has_ended:
            return job()
        result = self._submit(job, at_step)
        while wait([result], IDLE_S).not_done:
            with self._lock:
                if self._job is not None and self.clock.has_paused:
                    self._job = None
                    self.is_idle = True
                    raise HostIdle
        return result.result()

    def run_evaluation(self, job: Callable[[], T]) -> T | None:
        """Run `job`, which calls the user's code, in the loop's thread and in no other.

        Returns:
            The job's result, or None if the loop has ended.

        Raises:
            JobError: The job failed or was interrupted.
        """
        return self.between_steps(lambda: None if self.has_ended else self.evaluate(job))

    def _submit(self, job: Callable[[], T], at_step: float) -> Future[T]:
        result: Future[T] = Future()
        with self._lock:
            self._job = (job, result)
            self._job_step = at_step
        if self.has_ended:  # It has ended just now, and there will be no further step.
            self.run()
        return result

    # Called by the loop's thread

    def on_step(self) -> None:
        self.clock.on_step()
        self.is_idle = False

    def is_due(self, steps: int) -> bool:
        """Return True if a job is waiting that may run after this many steps."""
        return self._job is not None and (steps >= self._job_step or self.interrupt.is_set())

    def keep_if_due(self, steps: int) -> bool:
        """Like `is_due`, but withdraw a job that needs further steps, so that others get a turn."""
        with self._lock:
            if self._job is not None and not self.is_due(steps):
                self._job[1].set_exception(HostIdle())
                self._job = None
            return self._job is not None

    def run(self) -> None:
        """Run the waiting job, if there is one."""
        with self._lock:
            waiting = self._job
            self._job = None
            self._job_step = math.inf
        if waiting is None:
            return
        self.is_idle = False
        job, result = waiting
        started = time.thread_time()
        try:
            self._before_job()
            value = job()
            self.job_s += time.thread_time() - started
            result.set_result(value)
        except BaseException as error:
            failure = JobError(f"the loop was interrupted ({error!r})")
            failure.__cause__ = error
            result.set_exception(failure)
            if not isinstance(error, Exception):
                raise  # Ctrl-C is meant for the loop.

    def evaluate(self, job: Callable[[], T]) -> T:
        """Run `job`, which calls the user's code, at once."""
        self.is_evaluating = True
        try:
            return job()
        finally:
            self.is_evaluating = False

    def end(self) -> None:
        """Run the waiting job. Later jobs don't wait for the loop."""
        self.has_ended = True
        self.run()
