"""Measure the shared model's quality for the outlier filter, with or without `evaluate`."""

from __future__ import annotations

import math
import time
from contextlib import AbstractContextManager, nullcontext

from torch import Tensor
from torch.nn.functional import kl_div, mse_loss

from p2pnode.loop.learner import Evaluate
from p2pnode.loop.notices import notify
from p2pnode.loop.random_state import keeping_random_state
from p2pnode.loop.sparse_steps import LoopSteps
from p2pnode.protocols.api.jobs import Figures, Measure
from p2pnode.protocols.sparse.evidence import Comparison, Evidence
from p2pnode.protocols.sparse.model import BaseSparseModel
from p2pnode.tasks.range_guard import checking_ranges
from p2pnode.training.output_offset import OutputMean, shifting_output

EVALUATION_SHARE_MAX = 0.1  # Fraction of the loop's time for routine checks.
# Two models differ by an offset if a constant explains this fraction of the difference between
# their outputs. Other class frequencies gave 0.75 or more, and conflicts at most 0.2.
OFFSET_SHARE_MIN = 0.4
# A trial may memorize about this many samples. Its loss must fall by more than their share.
MEMORIZED_SAMPLES = 50
# `evaluate` returns one number, so its standard error must be guessed. This is the assumed standard
# deviation of one sample's difference in loss, relative to the mean difference. Not tuned.
RELATIVE_DEVIATION = 3.0


class LoopEvidence(Evidence):
    """The `Evidence` of a training loop without a privacy budget.

    Args:
        model: The model that holds the sum.
        steps: Gives access to the loop.
        evaluate: Returns the held-out loss of the loop's model. After an error it is not used
            again.
        samples: Number of local training samples, or 0 if it is unknown.
        time_share_max: The fraction of the time that routine checks may take.
    """

    def __init__(
        self,
        model: BaseSparseModel,
        steps: LoopSteps,
        evaluate: Evaluate | None = None,
        *,
        samples: int = 0,
        time_share_max: float = EVALUATION_SHARE_MAX,
    ) -> None:
        self._model = model
        self._steps = steps
        self._evaluate = evaluate
        self._samples = samples
        self._time_share_max = time_share_max
        self._affordable_at = -math.inf
        self._untrained_loss: float | None = None

    @property
    def can_compare(self) -> bool:
        return self._evaluate is not None

    @property
    def is_affordable(self) -> bool:
        return time.monotonic() >= self._affordable_at

    @property
    def memorization(self) -> float:
        return MEMORIZED_SAMPLES / self._samples if self._samples else 0.0

    def compare(self, own: Tensor, shared: Tensor) -> Comparison | None:
        evaluate = self._evaluate
        if evaluate is None:
            return None
        try:
            return self._steps.run_evaluation(lambda: self._compare(evaluate, own, shared))
        except RuntimeError as error:
            self._evaluate = None
            cause = error.__cause__ or error
            notify(
                f"evaluate() failed ({type(cause).__name__}: {cause}); "
                "until close(), only the reported losses are used"
            )
            return None

    def differ_by_offset(self, first: Tensor, second: Tensor) -> bool:
        outputs = self._steps.outputs([first, second])
        if outputs is None:
            return False
        before, after = (output.nan_to_num(0.0, 0.0, 0.0) for output in outputs)
        shifted = before + (after - before).mean(0)
        distance = _divergence if after.shape[1] > 1 else mse_loss
        return bool(distance(shifted, after) < (1 - OFFSET_SHARE_MIN) * distance(before, after))

    def _compare(self, evaluate: Evaluate, own: Tensor, shared: Tensor) -> Comparison:
        """Runs in the loop's thread."""
        started = time.monotonic()
        loop = self._steps.loop
        module = loop.model

        def loss_of(parameters: Tensor, context: AbstractContextManager[object]) -> float:
            state = self._model.split(parameters)
            # All models get the same random batches.
            with (
                loop.holding(state),
                keeping_random_state(module),
                context,
                checking_ranges(loop.device),
            ):
                loss = evaluate()
            return float(loss.detach() if isinstance(loss, Tensor) else loss)

        if self._untrained_loss is None:
            self._untrained_loss = loss_of(self._model.base, nullcontext())
        own_output = OutputMean(module)
        shared_output = OutputMean(module)
        own_loss = loss_of(own, own_output)
        shared_loss = loss_of(shared, shared_output)
        adjusted_loss = shared_loss
        if shared_loss > own_loss:
            shifted_loss = loss_of(shared, shifting_output(shared_output, to=own_output))
            adjusted_loss = min(shared_loss, shifted_loss)
        self._affordable_at = started + (time.monotonic() - started) / self._time_share_max
        return Comparison(
            figures=Figures(Measure.VALIDATION_LOSS, own_loss, shared_loss),
            untrained_loss=self._untrained_loss,
            own_loss=own_loss,
            shared_loss=shared_loss,
            adjusted_loss=adjusted_loss,
            standard_error=self._guess_standard_error(adjusted_loss - own_loss),
        )

    def _guess_standard_error(self, difference: float) -> float:
        """A site with few training samples has even fewer for validation."""
        if not self._samples or not math.isfinite(difference):
            return 0.0
        return RELATIVE_DEVIATION * abs(difference) / math.sqrt(self._samples)


def _divergence(logits: Tensor, target: Tensor) -> Tensor:
    """Return the Kullback-Leibler divergence between the predictions of two sets of logits."""
    return kl_div(logits.log_softmax(1), target.log_softmax(1), reduction="sum", log_target=True)
