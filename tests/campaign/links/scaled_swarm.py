"""Real cores and real learners with a small model, under the conditions of a large model.

The bandwidth, the ledger's memory and the chunks of a checkpoint shrink with the model. Signatures
and control messages keep their sizes, so they take a larger part of a slow link than in reality.
"""

import itertools
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from unittest.mock import patch

from p2pnode.protocols.api.events import Pause
from p2pnode.protocols.ledger.settings import SUM_BYTES, LedgerSettings
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from p2pnode.protocols.transfer import blob_server, fetch, link_speed, transfers
from p2pnode.protocols.wire import merkle
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.simulations.training.ledger_jobs import SimulatedLedgerJobs
from p2pnode.tasks.task import Task
from tests.support.members import BYTES_PER_MBIT, Member, scaled_limits
from tests.support.swarm import Swarm

ROUND_S = 3.0
STEP_S = 0.95 * ROUND_S / ROUND_STEPS  # The other jobs take the rest of a round.
CHUNK_BYTES = 1 << 12


@contextmanager
def _small_chunks() -> Iterator[None]:
    """A checkpoint of one chunk would time out on a slow link, and could not be resumed."""
    with ExitStack() as stack:
        for module in (merkle, blob_server, fetch, link_speed, transfers):
            stack.enter_context(patch.object(module, "CHUNK_BYTES", CHUNK_BYTES))
        yield


def _thinned(step: Callable[[int], float], stride: int) -> Callable[[int], float]:
    calls = itertools.count()
    loss = 0.0

    def step_or_skip(age: int) -> float:
        nonlocal loss
        if not next(calls) % stride:
            loss = step(age)
        return loss

    return step_or_skip


class _ThinnedMember(Member):
    def make_jobs(self) -> tuple[SimulatedLedgerJobs, LedgerSettings]:
        model, settings = self.make_model()
        step = _thinned(model.local.step, self.swarm.stride)
        model.local.step = step  # type: ignore[method-assign, assignment]
        jobs = SimulatedLedgerJobs(self, model, self.disk, lambda steps: steps * STEP_S)
        return jobs, replace(settings, cycle_s=ROUND_S)


class ScaledSwarm(Swarm):
    """Trains in rounds of `ROUND_S`. Advance it only with `run`.

    Args:
        make_task: Returns the task of a member.
        size: Number of members.
        parameters: The size of the large model that the task's model stands for.
        seed: Chooses the initial weights and the order of the samples.
        stride: Only one step in this many computes a gradient, to save CPU time.
    """

    def __init__(
        self,
        make_task: Callable[[int], Task],
        size: int,
        *,
        parameters: int,
        seed: int,
        stride: int = 1,
    ) -> None:
        self.code = SparseCode(sum(each.numel() for each in make_task(0).model.parameters()))
        self.checkpoint_bytes = SUM_BYTES * self.code.parameters
        self._scale = parameters // self.code.parameters
        self.stride = stride
        self._limits = scaled_limits(parameters, self._scale)
        super().__init__(
            _ThinnedMember(make_task, seed=seed, limits=self._limits) for _ in range(size)
        )

    def set_link(self, number: int, mbit_per_s: float) -> None:
        """Give a member the link that the large model would have. Call this before `start`."""
        bytes_per_s = mbit_per_s * BYTES_PER_MBIT / self._scale
        self.throttle(number, bytes_per_s)
        # Frames do not shrink, so one frame from each peer takes seconds instead of milliseconds.
        frames_s = (len(self.members) - 1) * LAPTOP.frame_bytes_max / bytes_per_s
        patience_s = max(self._limits.ask_patience_s, LAPTOP.ask_patience_s + frames_s)
        self._limits = replace(self._limits, ask_patience_s=patience_s)
        for member in self.members:
            member.options["limits"] = self._limits

    def pause(self, *numbers: int, is_paused: bool = True) -> None:
        """Stop or resume the training of some members."""
        for number in numbers:
            self.post(number, Pause(is_paused))

    def updates(self, author: int, *, at: int) -> float:
        """Return how many of one member's updates are in the ledger of another."""
        return self.entries(author, at=at) / self.code.slices

    def run(self, seconds: float) -> None:
        """Advance the virtual time."""
        with _small_chunks():
            super().run(seconds)
