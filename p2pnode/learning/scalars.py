"""The learner for `scalars` mode: gradients along random directions, from two losses each.

Parameters change only through the sum of entries, so they are identical on all nodes.
"""

import math
import time
from collections.abc import Callable, Mapping
from threading import Event
from typing import Any, Protocol

from p2pnode.errors import with_hints
from p2pnode.learning.files.checkpoint_file import LEDGER_STATE_KEY, CheckpointFile
from p2pnode.learning.files.packing import Json, Tensors
from p2pnode.learning.files.sum_store import SumStore
from p2pnode.learning.host import Host
from p2pnode.learning.ledger import LedgerLearner
from p2pnode.protocols.api.jobs import Apply, Request, StepsTaken, TakeSteps
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.spsa.forecast import ENTRIES_PER_PEER_MAX
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange

UPDATE_ENTRIES = 64  # For `guard`, whose checks should cost less than these gradients.
# A starting member can't count the authors yet, so its forecast is too small. Without a warm-up, a
# large swarm overshoots at its start.
WARMUP_ENTRIES = 200
TIES_MAX = 100  # In a row, before they are reported.
COARSE_REWARD = with_hints(
    "the reward seldom changes with the model", "use a finer-grained reward, or a larger batch_size"
)


class LossError(Exception):
    """The loss of a batch can't be computed. The message is for the user."""


class BatchLosses(Protocol):
    """Training data for a learner that needs losses instead of steps.

    Attributes:
        saved_state: The result of `state_dict` in a previous process, if there was one.
    """

    saved_state: Mapping[str, Any] | None

    def next_batch(self, position: int) -> Callable[[], float]:
        """Return a function that computes the model's current loss on the batch for an entry.

        Both may raise `LossError`.
        """

    def state_dict(self, position: int) -> Mapping[str, Any] | None:
        """Return the place in the order of batches, given the position of the next entry."""


class ScalarsLearner(LedgerLearner):
    """Makes this node's entries, one projected gradient per batch.

    It writes the parameters itself, so its host must have no thread of its own.

    Args:
        host: Scores sums on local data.
        model: The model and its sum.
        store: Holds ledger checkpoints.
        batches: The training data.
        interrupt: Ends a round early, as does a gradient that is not finite.
        count_step: Advances the host's number of steps.
    """

    uses_gradients = False
    model: SpsaModel

    def __init__(
        self,
        host: Host,
        model: SpsaModel,
        store: SumStore,
        batches: BatchLosses,
        interrupt: Event,
        count_step: Callable[[], None],
    ) -> None:
        super().__init__(host, model, store, update_entries=UPDATE_ENTRIES)
        self.code = model.config.code
        self._batches = batches
        self._interrupt = interrupt
        self._ties = 0
        self._count_step = count_step

    def steps_for(self, job: TakeSteps) -> int:
        return int(max(0, min(job.count, job.steps_max - self.host.steps)))

    def answer(self, request: Request[Any]) -> Any:
        if not isinstance(request, TakeSteps):
            return super().answer(request)
        self.model.follow_log(request.log)
        return self.train(request)

    def train(self, job: TakeSteps) -> StepsTaken:
        started = time.perf_counter()
        assert self._num_entries == job.first, "all earlier entries must be in the sum"
        # Members that start together have links before they know of any author.
        peers = max(job.authors - 1, job.links if job.first < ENTRIES_PER_PEER_MAX else 0)
        self.model.forecast.limit(peers)
        codes = b""
        losses = []
        trouble = ""
        steps = self.steps_for(job)
        for position in range(job.first, job.first + steps):
            try:
                gradient, loss = self.measure(position)
            except LossError as error:
                trouble = str(error)
                break  # The earlier entries are in the sum, so they must still be returned.
            if not math.isfinite(gradient):
                break
            self._ties = 0 if gradient else self._ties + 1
            self._count_step()
            age = sum(self.model.counts.values())
            warmup = (position + 1) / WARMUP_ENTRIES
            code = self.model.config.encode(gradient, age, factor_max=warmup)
            self.model.add_own(EntryRange(self.model.log, position, code), peers)
            codes += code
            losses.append(loss)
            if self._interrupt.is_set():
                break
        self.model.materialize()

        if self._ties >= TIES_MAX and codes:
            trouble = COARSE_REWARD
        return StepsTaken(
            first=job.first,
            codes=codes,
            loss=sum(losses) / len(losses) if losses else math.nan,
            seconds=time.perf_counter() - started,
            steps=self.host.steps,
            published_steps=self.host.steps,
            is_waiting=job.count > 0 and not steps,
            trouble=trouble,
            verdict=self.guard.on_round(is_withheld=False),
        )

    def apply(self, job: Apply) -> None:
        super().apply(job)
        self.model.forecast.settle(sum(len(span.codes) for span in job.add) // self.model.width)

    def measure(self, position: int) -> tuple[float, float]:
        """Return a projected gradient and the mean of its two losses.

        The parameters stay perturbed until the model is materialized. Simulated attackers override
        this.
        """
        batch_loss = self._batches.next_batch(position)
        losses = []

        def compute_loss() -> float:
            losses.append(batch_loss())
            return losses[-1]

        gradient = self.model.probe(position, compute_loss)
        return gradient, sum(losses) / 2

    def shared_weights(self) -> Model | None:
        return self.guard.kept

    def save_state(self, tensors: Tensors) -> dict[str, Json]:
        return {LEDGER_STATE_KEY: self._batches.state_dict(self._num_entries)}

    def load_state(self, file: CheckpointFile) -> None:
        self._batches.saved_state = file.state.get(LEDGER_STATE_KEY)

    @property
    def _num_entries(self) -> int:
        return self.model.counts.get(self.model.log, 0)
