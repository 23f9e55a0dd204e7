"""Present a training loop to `SparseRounds` as the source of its local steps.

The loop's model is copied into the `SparseModel` between two steps. The effect of ledger entries
is added back between two later steps, so the loop's progress in the meantime is preserved. The
lock on the `SparseModel` is always released while waiting for the loop, which may need it too.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor

from p2pnode.loop.jumps import JumpDetector
from p2pnode.loop.model import LoopModel
from p2pnode.loop.notices import notify
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.sparse.model import SparseModel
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


class LoopSteps:
    """Keeps the local model of a `SparseModel` in step with a training loop.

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
        model: SparseModel,
        *,
        mean_loss: Callable[[], float],
        lock: threading.Lock,
        budget: LoopBudget,
    ) -> None:
        self.unshared = loop.unshared.copy()
        self.loss = math.nan
        self.model = model.model
        self.loop = loop
        self._sparse = model
        self._mean_loss = mean_loss
        self._lock = lock
        self._budget = budget
        self._copy_forward = budget.disclosure.signal(
            partial(loop.copy_forward, batch_statistics=True)
        )
        self._synchronized = model.local.clone()  # The local model as the loop last had it.
        self._jumps = JumpDetector(model.base)
        self._round_loss = 0.0
        self._copied_step = loop.steps
        self._is_budget_spent = False
        self._round_steps = 0  # Steps between the last two copies.
        self._copied_at = -math.inf
        self._must_replace = False
        self._must_clear_losses = False

    @property
    def steps(self) -> int:
        """The loop's step count. It stops when the privacy budget allows no further copy."""
        return self._copied_step if self._is_budget_spent else self.loop.steps

    @steps.setter
    def steps(self, steps: int) -> None:
        self.loop.steps = steps

    @property
    def is_alone(self) -> bool:
        """True if this node has published all entries so far. Any thread may ask."""
        authors = {author_of(log) for log in list(self._sparse.counts) if log != FORGOTTEN_LOGS}
        return authors <= {author_of(self._sparse.log)}

    def is_stale(self, max_age_s: float) -> bool:
        """Return True if the latest copy is more than two rounds behind and `max_age_s` old."""
        is_behind = self.loop.steps - self._copied_step > 2 * self._round_steps
        return is_behind and time.monotonic() - self._copied_at >= max_age_s

    def advance(self, steps: int, age: int) -> None:
        """Wait until the loop has taken `steps` more steps, or has ended."""
        self._after_steps(steps, lambda: None)

    def learn(self, steps: int, age: int) -> float:
        """Wait until the loop has taken `steps` more steps, and copy its model.

        With 0, the copy is made after the current step. After the loop's end there is no copy.

        Returns:
            The mean loss, or 0 if the loop reports no finite loss. Divergence is detected in the
            weights.
        """
        loop = self.loop

        def copy_model() -> tuple[State, State, int, float] | None:
            if loop.ended:
                return None
            if loop.has_losses:
                recent_loss = loop.mean_loss()
                self.loss = recent_loss if math.isfinite(recent_loss) else math.inf
            recent_loss = self._mean_loss()
            if loop.has_losses:
                recent_loss = loop.mean_loss(last=max(1, loop.steps - self._copied_step))
            return loop.copy(), loop.unshared.copy(), loop.steps, recent_loss

        if (copy := self._after_steps(steps, copy_model)) is not None:
            weights, self.unshared, total_steps, loss = copy
            is_stored = self.store_copy(weights, total_steps)
            if is_stored or not self._round_loss:  # The loss after a jump is not the peers' fault.
                self._round_loss = loss if math.isfinite(loss) else 0.0
        return self._round_loss

    def store_copy(self, weights: State, total_steps: int) -> bool:
        """Take over the loop's progress, unless it is a jump or the privacy budget forbids it.

        Returns:
            True if the progress was taken over.
        """
        self._is_budget_spent = not self._budget.allows()
        if self._is_budget_spent:
            return False
        self._round_steps = total_steps - self._copied_step
        self._copied_step = total_steps
        self._copied_at = time.monotonic()
        copied = flatten(self._sparse, weights)
        if self._is_jump(copied) and not self.is_alone:
            notify(FINAL_JUMP_NOT_PUBLISHED if self.loop.ended else JUMP_DISCARDED)
            self.give_up_round()
            self.forget_losses()
            return False
        # The loop lacks what half precision has rounded away, and entries from after its end.
        residual = self._sparse.local - self._synchronized
        self._synchronized = copied
        torch.add(self._synchronized, residual, out=self._sparse.local)
        return True

    def give_up_round(self) -> None:
        """Replace the loop's model at the next `synchronize`, instead of adding a change to it."""
        self._must_replace = True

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
        states = (unflatten(self._sparse, vector) for vector in vectors)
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
        if loop.ended:
            return
        local = self._rounded_local_model()
        if self._must_replace:
            change = partial(loop.replace, unflatten(self._sparse, local))
        elif not torch.equal(local, self._synchronized):
            change = partial(loop.add, unflatten(self._sparse, local - self._synchronized))
        else:
            return

        def apply() -> bool:
            change()
            return not loop.ended

        with self._unlocked():
            is_applied = loop.between_steps(apply)
        if not is_applied:
            return
        loop.commit()
        if self._must_replace and not self._synchronized.isfinite().all():
            notify("your model is no longer finite; continuing from the shared model")
        self._must_replace = False
        self._synchronized = local

    def mark_synchronized(self) -> None:
        """Record that the loop holds the current local model."""
        self._synchronized = self._rounded_local_model()

    def _is_jump(self, copied: Tensor) -> bool:
        return self._jumps.check(
            self._synchronized,
            copied,
            steps=self._round_steps,
            swarm_updates=sum(self._sparse.counts.values()) // self._sparse.code.slices,
            is_final=self.loop.ended,
        )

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

    def _rounded_local_model(self) -> Tensor:
        """Return a flat copy of the local model, rounded to the loop's precision."""
        dtypes = self.loop.half_dtypes
        parts = [
            value.to(dtypes.get(name)).float().reshape(-1)
            for name, value in self._sparse.live.items()
        ]
        return torch.cat(parts)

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
    """Return True if all values are finite."""
    return all(bool(value.isfinite().all()) for value in state.values())


def flatten(model: SparseModel, state: State) -> Tensor:
    """Join the named tensors of `model` into a flat parameter vector."""
    return torch.cat([state[name].reshape(-1) for name in model.live])


def unflatten(model: SparseModel, vector: Tensor) -> State:
    """Split a flat parameter vector of `model` into copies of its named tensors."""
    state = State()
    offset = 0
    for name, value in model.live.items():
        state[name] = vector[offset : offset + value.numel()].view(value.shape).clone()
        offset += value.numel()
    return state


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
