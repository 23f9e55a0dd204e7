"""Score models for a training loop: with its `evaluate`, or else by their outputs.

A loop's labels and loss function are unknown. So without `evaluate`, a score has only the outputs
for a few of the loop's inputs; see `input_capture`.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial

import torch
from torch import Tensor, nn

from p2pnode.learning.random_state import keeping_random_state
from p2pnode.learning.score import Score, Validation, score_in_turn
from p2pnode.loop.host.model import LoopModel
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import Model

EVALUATION_SHARE_MAX = 0.1  # Fraction of the loop's time for routine checks.
# A language model's outputs can be far larger than the model.
OUTPUT_ROWS_MAX = 256
OUTPUT_VALUES_MAX = 1 << 18

Evaluate = Callable[[], float | Tensor]  # Returns the held-out loss of the loop's model.

log = logging.getLogger(__name__)


def score_with(evaluate: Evaluate, module: nn.Module) -> Score:
    """Score the weights that `module` holds. Consecutive calls get the same random batches."""
    with keeping_random_state(module):
        loss = evaluate()
    return Score(loss=float(loss.detach() if isinstance(loss, Tensor) else loss))


class LoopValidation(Validation):
    """The `Validation` of a training loop without a privacy budget.

    Args:
        loop: The loop's model.
        evaluate: The user's function. After an error it is not used again.
        waiting: Returns a context in which the loop's thread can't be blocked by the caller.

    Attributes:
        time_share_max: The fraction of the time that routine checks may take.
    """

    def __init__(
        self,
        loop: LoopModel,
        evaluate: Evaluate | None,
        waiting: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self.time_share_max = EVALUATION_SHARE_MAX
        self._loop = loop
        self._evaluate = evaluate
        self._waiting = waiting
        self._first_step = loop.steps
        self._affordable_at = -math.inf

    @property
    def has_losses(self) -> bool:
        return self._evaluate is not None

    @property
    def is_affordable(self) -> bool:
        return time.monotonic() >= self._affordable_at

    def record_training_loss(self, loss: float) -> None:
        """Record the mean of the loop's recent losses."""
        if math.isnan(self.first_training_loss):
            self.first_training_loss = loss
        self.recent_training_loss = loss if math.isfinite(loss) else math.inf

    def score(self, models: Sequence[Model], *, matches_offset: bool = False) -> list[Score] | None:
        with self._waiting():
            losses = self._score_losses(models, matches_offset=matches_offset)
            return losses or self.score_outputs(models)

    def _score_losses(self, models: Sequence[Model], *, matches_offset: bool) -> list[Score] | None:
        loop = self._loop
        # Before the first step, `evaluate` may refer to names that the script has yet to define.
        if self._evaluate is None or loop.steps == self._first_step:
            return None
        measure = partial(score_with, self._evaluate, loop.model)

        def job() -> list[Score]:
            started = time.monotonic()
            scores = score_in_turn(
                loop.model,
                models,
                holding=loop.holding,
                measure=measure,
                matches_offset=matches_offset,
            )
            self._affordable_at = started + (time.monotonic() - started) / self.time_share_max
            return scores

        try:
            return loop.jobs.run_evaluation(job)
        except RuntimeError as error:
            self._evaluate = None
            cause = error.__cause__ or error
            notify(
                f"evaluate() failed ({type(cause).__name__}: {cause}); "
                "only the reported losses are used"
            )
            return None

    def score_outputs(self, models: Sequence[Model]) -> list[Score] | None:
        """Like `score`, without `evaluate`. Only one model's full outputs exist at a time."""
        loop = self._loop
        if not loop.has_inputs:
            return None
        try:
            forward = loop.jobs.between_steps(loop.copy_forward)
            if forward is None:
                return None
            return [Score(outputs=_sample_outputs(forward(weights))) for weights in models]
        except Exception:  # A copy of a user's model may not work by itself.
            log.debug("could not compute the outputs of a copy of the model", exc_info=True)
            return None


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
