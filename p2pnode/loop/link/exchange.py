"""Exchange a training loop's updates with its node, in place and on the loop's own thread.

Peers' updates wait in an inbox for the loop's next step. The thread that answers the node needs the
learner only to hash, save or replace the sum, or if the loop is idle. It never changes the loop's
parameters, and a step does not wait for it unless the plan requires a fragment.
"""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any, Protocol

import torch

from p2pnode.ipc.calls import Publish
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.loop.host.model import LoopModel
from p2pnode.protocols.api.jobs import (
    Applied,
    Apply,
    Inspect,
    Inspected,
    MeasureLayer,
    Request,
    SaveSum,
    Terms,
    UseLayer,
)
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.signals import deferring_handlers

# Rounds get longer, as far as the plan allows, if exchanges take more of the loop's time. That
# includes its waits, or a member with a short plan would have far fewer rounds than the others.
EXCHANGE_SHARE_MAX = 0.1
ABSORBING_COST = 0.25  # Of a fragment, relative to publishing it.
RECENT_STEPS = 15  # Their median is the duration of a step, so that a validation does not count.
RECENT_EXCHANGES = 5  # Likewise, so that a garbage collection does not lengthen a round.
INBOX_UPDATES_MAX = 8


class Port(Protocol):
    """What an exchange needs of the node."""

    @property
    def terms(self) -> Terms:
        """The latest terms."""

    def publish(self, call: Publish) -> None:
        """Send a result, so that it arrives before the answer to any later request."""

    def wake(self) -> None:
        """End the loop's current or next wait."""


class Exchange:
    """Shares a learner between a loop's thread and the thread that answers the node.

    Attributes:
        share_max: See `EXCHANGE_SHARE_MAX`.
    """

    def __init__(
        self, learner: SparseLearner, loop: LoopModel, budget: LoopBudget, port: Port
    ) -> None:
        self.share_max = EXCHANGE_SHARE_MAX
        self._learner = learner
        self._rounds = learner.rounds
        self._model = learner.model
        self._loop = loop
        self._budget = budget
        self._port = port
        self._has_ended = False
        self._lock = threading.RLock()
        self._readers = 0
        self._inbox: deque[Apply] = deque()
        self._inspections: deque[tuple[Inspect, Future[Inspected]]] = deque()
        self._published: EntryRange | None = None  # The latest fragment.
        self._step_times: deque[float] = deque(maxlen=RECENT_STEPS)
        self._unreported_s = 0.0
        self._publishing_times = deque([0.0] * RECENT_EXCHANGES, maxlen=RECENT_EXCHANGES)
        self._throttled_until = 0.0
        self._stream: torch.Stream | None = None  # On which the learner was last used.
        self._queued_steps = 0  # Since the last wait for the GPU.

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Keep the other thread from the learner, whose sum has all updates in this context.

        Signal handlers wait too, because `suspend` needs the other thread.
        """
        with deferring_handlers(), self._using_learner():
            self._readers += 1
            try:
                with _own_modes(self._model.device):
                    self._absorb()
                yield
            finally:
                self._readers -= 1

    @contextmanager
    def _using_learner(self) -> Iterator[None]:
        """The lock orders only the launches of kernels, and each thread has its own GPU stream."""
        with self._lock:
            if self._model.device.type == "cuda":
                stream = torch.accelerator.current_stream(self._model.device)
                if self._stream is not None and self._stream != stream:
                    stream.wait_stream(self._stream)
                self._stream = stream
            yield

    # Called by the loop's thread

    def record_step(self, seconds: float) -> None:
        """Record how long the script has computed since its last step."""
        self._step_times.append(seconds)
        self._unreported_s += seconds
        self._queued_steps += 1

    def work(self) -> Callable[[], None] | None:
        """Return what `LoopModel.exchange` must run at this step, if anything."""
        step_s = median(self._step_times or [0.0]) or math.inf
        self._rounds.direct.step_s = step_s
        self._rounds.direct.is_throttled = time.monotonic() < self._throttled_until
        if not self._is_active or self._readers:
            return None
        return self._run if self._is_due or self._inbox or self._model.is_outdated else None

    def backlog(self) -> Callable[[], None] | None:
        """Like `work`, only to give the parameters the updates that are already in the sum."""
        has_backlog = self._model.is_attached and self._model.is_outdated
        return partial(self._run, is_round=False) if has_backlog and self._is_active else None

    @property
    def _is_due(self) -> bool:
        return self._loop.steps >= self._rounds.due_step(self._port.terms)

    @property
    def _is_active(self) -> bool:
        return not (self._loop.has_ended or self._has_ended)

    @property
    def owes_fragment(self) -> bool:
        """True if the loop must not step before it has published."""
        return self._is_active and self._rounds.owes_fragment(self._port.terms)

    def _run(self, *, is_round: bool = True) -> None:
        """Absorb the peers' updates, and publish a fragment if one is due."""
        model = self._model
        parameters = self._loop.parameters
        if parameters.have_layers_changed():
            self.end()
            return
        if is_round and self._is_due:
            self._await_steps()
        with (
            self._using_learner(),
            _own_modes(model.device),
            parameters.pinned(),
            model.between_steps(),
        ):
            if not is_round:
                return
            self._absorb()
            started = time.thread_time()
            if self._publish():
                self._throttle(time.thread_time() - started)

    def _await_steps(self) -> None:
        """Count the time of the kernels that steps have queued as theirs, not as the exchange's."""
        if self._model.device.type == "cpu" or not self._queued_steps:
            return
        started = time.monotonic()
        torch.accelerator.synchronize(self._model.device)
        waited_s = time.monotonic() - started
        for age in range(1, 1 + min(self._queued_steps, len(self._step_times))):
            self._step_times[-age] += waited_s / self._queued_steps
        self._unreported_s += waited_s
        self._queued_steps = 0

    def _throttle(self, publishing_s: float) -> None:
        self._publishing_times.append(publishing_s)
        # Measuring the peers' updates instead would let them lengthen each further round.
        cost_factor = 1 + ABSORBING_COST * len(self._port.terms.peers)
        cost_s = cost_factor * median(self._publishing_times)
        self._throttled_until = time.monotonic() + cost_s / self.share_max

    def publish_after_end(self) -> bool:
        """Publish one of the last fragments if it is due, without changing the loop's model."""
        with self.reading(), _own_modes(self._model.device), self._loop.parameters.pinned():
            return self._port.terms.is_finishing and self._publish()

    def inspect(self) -> None:
        """Score a peer's checkpoint, if the node is waiting for that."""
        with suppress(IndexError):  # Once the loop has ended, both threads call this.
            request, result = self._inspections.popleft()
            try:
                with self.reading():
                    result.set_result(self._learner.answer(request))
            except BaseException as error:
                if result.done():
                    raise  # A deferred signal handler has raised it.
                result.set_exception(RuntimeError(f"the loop was interrupted ({error!r})"))
                if not isinstance(error, Exception):
                    raise  # Ctrl-C is meant for the loop.

    def serve(self) -> None:
        """Do the node's work that runs the user's code."""
        self.inspect()
        if self._learner.refitter.is_awaited:
            with self.reading(), _own_modes(self._model.device):
                self._learner.refitter.observe()

    def end(self) -> None:
        """Leave the parameters to the script. Local progress is no longer published."""
        with deferring_handlers(), self._using_learner():
            self._has_ended = True
            self._model.materialize()
            self._learner.vote.end_correction()
        self.inspect()

    def _absorb(self) -> None:
        while self._inbox:
            self._learner.apply(self._inbox[0])
            self._inbox.popleft()

    def _publish(self) -> bool:
        """Return True if the round had a result for the node."""
        terms = self._port.terms
        if (result := self._rounds.step(terms)) is None:
            return False
        if result.codes and not result.poll:
            self._published = EntryRange(self._model.log, result.first, result.codes)
        result = replace(result, seconds=self._unreported_s, spent=self._budget.latest)
        self._port.publish(Publish(terms, result))
        self._unreported_s = 0.0
        return True

    # Called by the thread that answers the node

    def answer(self, request: Request[Any]) -> Any:
        """Carry out a request about the sum."""
        match request:
            case Apply() if self._may_wait(request):
                self._inbox.append(request)
                return Applied(self._learner.guard.verdict)
            case Inspect() if self._loop.has_stepped:  # It runs the user's code.
                inspected: Future[Inspected] = Future()
                self._inspections.append((request, inspected))
                self._port.wake()
                if self._loop.has_ended:
                    self.inspect()
                return inspected.result()
        with self.reading():
            result = self._answer_as_of_request(request)
        if self._learner.refitter.is_awaited:
            self._port.wake()
        return result

    def _answer_as_of_request(self, request: Request[Any]) -> Any:
        """Leave out a fragment that was still on its way when the node sent the request."""
        match request:
            case SaveSum(vector):
                count = sum(prefix.count for prefix in vector if prefix.log == self._model.log)
                if crossed := self._published_at(count):
                    with self._model.without(crossed):
                        return self._learner.answer(request)
            case MeasureLayer(cut=cut) | UseLayer(cut=cut) if cut is not None:
                if crossed := self._published_at(cut.position):
                    request = replace(request, cut=replace(cut, beyond=(*cut.beyond, crossed)))
        return self._learner.answer(request)

    def _may_wait(self, job: Apply) -> bool:
        """Own entries come back after an adoption, and the next fragment must follow them."""
        code = self._model.code
        jobs = [*self._inbox.copy(), job]
        size = sum(len(entries.codes) for each in jobs for entries in each.add)
        has_room = size <= INBOX_UPDATES_MAX * code.slices * code.entry_bytes
        is_of_peers = bool(job.add) and all(each.log != self._model.log for each in job.add)
        return self._model.is_attached and has_room and is_of_peers and not job.is_final

    def _published_at(self, position: int) -> EntryRange | None:
        """Return the latest fragment if it begins at this position, and is in the sum."""
        fragment = self._published
        if fragment is None or (fragment.log, fragment.first) != (self._model.log, position):
            return None
        return fragment if self._model.counts.get(fragment.log, 0) > position else None


@contextmanager
def _own_modes(device: torch.device) -> Iterator[None]:
    """A script may call `step` inside any of torch's contexts."""
    with torch.inference_mode(False), torch.no_grad(), torch.autocast(device.type, enabled=False):
        yield
