"""Present a training loop to `SparseRounds` as the source of its local steps.

A window of the loop's model is copied between two steps. The effect of ledger entries is added back
between two later steps, so the loop's progress in the meantime is preserved. The lock on the
`LoopSparseModel` is always released while waiting for the loop, which may need it too.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor, nn

from p2pnode.loop.jumps import JumpDetector
from p2pnode.loop.model import LoopModel
from p2pnode.loop.notices import notify
from p2pnode.loop.sparse_model import LoopSparseModel, Window
from p2pnode.protocols.encoding.tensors import Model, State
from p2pnode.protocols.wire.entries import FORGOTTEN_LOGS
from p2pnode.protocols.wire.identity import author_of
from p2pnode.training.privacy.loop_budget import LoopBudget

# Converts squared distances between outputs into the regression that losses would show: 0.75 by
# outputs corresponds to 0.5 by losses (measured).
OUTPUT_REGRESSION_SCALE = 2 / 3
# A language model's outputs can be far larger than the model.
OUTPUT_ROWS_MAX = 256
OUTPUT_VALUES_MAX = 1 << 18

JUMP_DISCARDED = (
    "your weights changed far more than training explains, as when a checkpoint is loaded or "
    "layers are initialized after join(); that would undo the other members' work, so this round "
    "was discarded and the swarm's model restored (to start from a checkpoint, load it before you "
    "join a new swarm; a higher learning rate costs only this round)"
)
FINAL_JUMP_NOT_PUBLISHED = (
    "your final weights changed far more than training explains, as when a checkpoint is loaded "
    "before close(); that would undo the other members' work, so the change was not published"
)

T = TypeVar("T")

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Copy:
    """A window, and the loop's step count when it was made."""

    window: Window
    steps: int


class LoopSteps:
    """Keeps the local model of a `LoopSparseModel` in step with a training loop.

    Args:
        loop: The loop's model.
        model: The model that holds the sum of all entries.
        mean_loss: Returns the loop's recent mean loss. It is called inside a job.
        lock: Guards `model`. The caller holds it, except when calling `is_stale`.
        budget: Decides whether a copy may be published, and what may depend on local data.

    Attributes:
        loop: The loop's model.
        unshared: The loop's unshared tensors at the latest copy.
        loss: The loop's recent mean loss at the latest copy, or NaN if it has reported none since
            the sum was last replaced. A loss that is not finite counts as infinite.
    """

    def __init__(
        self,
        loop: LoopModel,
        model: LoopSparseModel,
        *,
        mean_loss: Callable[[], float],
        lock: threading.Lock,
        budget: LoopBudget,
    ) -> None:
        self.unshared = loop.unshared.copy()
        self.loss = math.nan
        self.model = nn.Module()  # For `Steps`. The loop keeps its buffers even if it diverges.
        self.loop = loop
        self._sparse = model
        self._mean_loss = mean_loss
        self._lock = lock
        self._budget = budget
        self._copy_forward = budget.disclosure.signal(
            partial(loop.copy_forward, batch_statistics=True)
        )
        self._jumps = JumpDetector(model.base[model.probes])
        self._window_step = loop.steps  # Of the latest window. `_copied_step` counts only rounds.
        self._round_loss = 0.0
        self._copied_step = loop.steps
        self._is_budget_spent = False
        self._round_steps = 0  # Steps between the last two copies.
        self._copied_at = -math.inf
        self._has_diverged = False
        self._must_clear_losses = False
        model.fetch = self._fetch

    @property
    def steps(self) -> int:
        """The loop's step count. It stops when the privacy budget allows no further copy."""
        return self._copied_step if self._is_budget_spent else self.loop.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self.loop.steps = steps

    @property
    def is_alone(self) -> bool:
        """True if this node has published all entries so far. It is thread-safe."""
        authors = {author_of(log) for log in list(self._sparse.counts) if log != FORGOTTEN_LOGS}
        return authors <= {author_of(self._sparse.log)}

    def is_stale(self, max_age_s: float) -> bool:
        """Return True if the latest copy is more than two rounds behind and `max_age_s` old."""
        is_behind = self.loop.steps - self._copied_step > 2 * self._round_steps
        return is_behind and time.monotonic() - self._copied_at >= max_age_s

    def advance(self, steps: int, age: int) -> None:
        """Wait until the loop has taken `steps` more steps, or has ended."""
        if not self._sparse.is_large:
            self._after_steps(steps, lambda: None)
        elif (copy := self._after_steps(steps, self._copy_for_round)) is not None:
            self._store(copy)

    def learn(self, steps: int, age: int) -> float:
        """Wait until the loop has taken `steps` more steps, and copy a window of its model.

        With 0, the copy is made after the current step. After the loop's end there is no copy.

        Returns:
            The mean loss, or 0 if the loop reports no finite loss. Divergence is detected in the
            weights.
        """
        loop = self.loop

        def copy_model() -> tuple[_Copy, State, float] | None:
            if (copy := self._copy_for_round()) is None:
                return None
            if loop.has_losses:
                recent_loss = loop.mean_loss()
                self.loss = recent_loss if math.isfinite(recent_loss) else math.inf
            recent_loss = self._mean_loss()
            if loop.has_losses:
                recent_loss = loop.mean_loss(last=max(1, loop.steps - self._copied_step))
            return copy, loop.unshared.copy(), recent_loss

        if (result := self._after_steps(steps, copy_model)) is not None:
            copy, self.unshared, loss = result
            is_stored = self._store(copy)
            self._count_round(copy.steps)
            if is_stored or not self._round_loss:  # The loss after a jump is not the peers' fault.
                self._round_loss = loss if math.isfinite(loss) else 0.0
        return self._round_loss

    def store_final(self, weights: Model) -> bool:
        """Record the progress in the loop's final weights.

        Args:
            weights: Empty if there are none.

        Returns:
            True if the progress was recorded.
        """
        model = self._sparse
        is_stored = False
        if weights:
            window = model.copy_window(weights, 0, 0 if model.is_large else len(model.base))
            is_stored = self._store(_Copy(window, self.loop.steps), is_final=True)
            if is_stored and model.is_large:
                model.keep_remainder(weights)
            self._count_round(self.loop.steps)
        model.detach()
        return is_stored

    def give_up_round(self) -> None:
        """Replace the loop's model at the next `synchronize`, instead of adding changes to it."""
        if self._sparse.has_whole_window:
            self._sparse.detach()
        else:
            self._sparse.materialize()

    def forget_losses(self) -> None:
        """Disregard the losses that the loop has reported so far: its model is being replaced."""
        self.loss = math.nan
        self._must_clear_losses = True

    def run_evaluation(self, job: Callable[[], T]) -> T | None:
        """See `LoopModel.run_evaluation`."""
        with self._unlocked():
            return self.loop.run_evaluation(job)

    def outputs(self, vectors: Sequence[Tensor]) -> list[Tensor] | None:
        """Return a sample of the outputs of flat parameter vectors, or None without inputs.

        Each has the shape (rows, units), and about `OUTPUT_VALUES_MAX` values at most. The full
        outputs of one vector are freed before those of the next are computed.
        """
        if self._copy_forward is None or not self.loop.has_inputs:
            return None
        states = map(self._sparse.split, vectors)
        try:
            with self._unlocked():
                forward = self.loop.between_steps(self._copy_forward)
                if forward is None:
                    return None
                return [_sample_outputs(forward(state)) for state in states]
        except Exception:  # A copy of a user's model may not work by itself.
            log.debug("could not compute the outputs of a copy of the model", exc_info=True)
            return None

    def synchronize(self) -> None:
        """Add the effect of the entries since the latest copy to the loop's model, until it ends.

        Raises:
            RuntimeError: The loop could not apply the change.
        """
        loop = self.loop
        model = self._sparse
        if loop.ended or (model.is_attached and not model.queued):
            return
        replacement = None if model.is_attached else model.split(model.local_parameters().clone())

        def apply() -> bool:
            if loop.ended:
                return False
            if replacement is None:
                model.round_queued(loop.parameters(), loop.half_dtypes)
                loop.add_changes(model.queued)
            else:
                loop.replace(replacement)
            return True

        with self._unlocked():
            is_applied = loop.between_steps(apply)
        if is_applied and replacement is not None:
            self.mark_synchronized()
            if self._has_diverged:
                notify("your model is no longer finite; continuing from the shared model")
            self._has_diverged = False

    def mark_synchronized(self) -> None:
        """Record that the loop holds the current local model."""
        self._sparse.attach(self.loop.half_dtypes)

    def _copy_for_round(self) -> _Copy | None:
        """A large model's fragments are fetched later, one at a time."""
        return self._copy(0, 0 if self._sparse.is_large else len(self._sparse.base))

    def _copy(self, first: int, last: int) -> _Copy | None:
        """Runs in the loop's thread."""
        if self.loop.ended:
            return None
        return _Copy(self._sparse.copy_window(self.loop.parameters(), first, last), self.loop.steps)

    def _fetch(self, first: int, last: int) -> None:
        self.synchronize()
        with self._unlocked():
            copy = self.loop.between_steps(partial(self._copy, first, last))
        if copy is not None and self._store(copy) and self._has_diverged:
            self._sparse.materialize()

    def _store(self, copy: _Copy, *, is_final: bool = False) -> bool:
        """Record the loop's progress, unless it is a jump or the privacy budget forbids it.

        Returns:
            True if the progress was recorded.
        """
        model = self._sparse
        self._is_budget_spent = not self._budget.allows()
        if self._is_budget_spent:
            return False
        is_jump = self._jumps.check(
            model.window.probes,
            copy.window.probes,
            steps=copy.steps - self._window_step,
            swarm_updates=sum(model.counts.values()) // model.code.slices,
            is_final=is_final,
        )
        self._window_step = copy.steps
        if is_jump and not self.is_alone:
            notify(FINAL_JUMP_NOT_PUBLISHED if is_final else JUMP_DISCARDED)
            self.give_up_round()
            self.forget_losses()
            return False
        if not model.is_attached:  # The loop has ended with weights that were discarded.
            return False
        model.window = copy.window
        self._has_diverged = not copy.window.is_finite
        return True

    def _count_round(self, total_steps: int) -> None:
        if not self._is_budget_spent:
            self._round_steps = total_steps - self._copied_step
            self._copied_step = total_steps
            self._copied_at = time.monotonic()

    def _after_steps(self, steps: int, job: Callable[[], T]) -> T:
        """Bring the loop's model up to date, and run `job` after `steps` more steps."""
        loop = self.loop
        at_step = loop.steps + steps
        self.synchronize()
        with self._unlocked():
            if self._must_clear_losses:
                loop.between_steps(loop.clear_losses)
                self._must_clear_losses = False
            return loop.between_steps(job, at_step=at_step)

    @contextmanager
    def _unlocked(self) -> Iterator[None]:
        self._lock.release()
        try:
            yield
        finally:
            self._lock.acquire()


def output_regression(initial: Tensor, own: Tensor, other: Tensor) -> float:
    """Estimate the fraction of a model's progress that another model loses, from their outputs."""
    progress = (initial - own).norm().clamp(min=1e-9)
    return OUTPUT_REGRESSION_SCALE * float((other - own).norm() / progress) ** 2


def is_finite(state: State) -> bool:
    return all(bool(value.isfinite().all()) for value in state.values())


def _sample_outputs(outputs: object) -> Tensor:
    """Return a part of a model's main output: the logits if they are named, or else the first."""
    if isinstance(outputs, Mapping):
        outputs = outputs.get("logits", next(iter(outputs.values())))
    while isinstance(outputs, tuple | list):
        outputs = outputs[0]
    if not isinstance(outputs, Tensor):
        raise TypeError(f"expected a tensor as the model's output, got {type(outputs).__name__}")
    values = outputs.detach() if outputs.dim() > 1 else outputs.detach().reshape(-1, 1)
    # By index, because `reshape` would copy all outputs unless they are contiguous.
    row_shape = values.shape[:-1]
    row_stride = math.ceil(row_shape.numel() / OUTPUT_ROWS_MAX)
    rows = torch.arange(0, row_shape.numel(), row_stride, device=values.device)
    unit_stride = math.ceil(len(rows) * values.shape[-1] / OUTPUT_VALUES_MAX)
    return values[..., ::unit_stride][torch.unravel_index(rows, row_shape)].float()
