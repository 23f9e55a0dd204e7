"""Evaluate peers' ledger checkpoints for a training loop, whose labels and loss are unknown.

A checkpoint is assessed by its outputs for a few of the loop's inputs (see `input_capture`).
During probation, it is assessed by the training loss that the loop reports. A loop that reports no
loss passes every probation.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from torch import Tensor

from p2pnode.loop.learner import LossTracker
from p2pnode.loop.sparse_steps import LoopSteps, output_regression
from p2pnode.protocols.sparse.evidence import progress_lost
from p2pnode.protocols.sparse.model import BaseSparseModel
from p2pnode.training.validation import Assessment, SumValidator, has_progress

# A checkpoint is refused if its mean absolute output exceeds a reference by this factor. The
# reference is that of the initial or the shared model, whichever is larger, and at least 1.
# Training makes logits about 10 to 100 in size. Not tuned.
ABSURD_OUTPUT_FACTOR = 1000.0


class LoopValidator(SumValidator):
    """The `SumValidator` of a training loop without a privacy budget.

    Args:
        model: The model that holds the sum.
        steps: Provides outputs and the recent loss.
        losses: Provides the loss of the untrained model.
    """

    def __init__(self, model: BaseSparseModel, steps: LoopSteps, losses: LossTracker) -> None:
        self._model = model
        self._steps = steps
        self._losses = losses

    def assess(self, values: Tensor) -> Assessment:
        model = self._model
        vectors = [model.base, model.unfiltered_parameters(), model.parameters_of(values)]
        outputs = self._steps.outputs(vectors)
        if outputs is None:
            return Assessment()
        # Outputs that are masked with infinities, for example, say nothing about the weights.
        is_usable = outputs[0].isfinite() & outputs[1].isfinite()
        initial, own, other = (output.where(is_usable, 0.0) for output in outputs)
        size = float(other.abs().mean())
        own_size = max(1.0, float(initial.abs().mean()), float(own.abs().mean()))
        if not math.isfinite(size) or size > ABSURD_OUTPUT_FACTOR * own_size:
            return Assessment(
                absurdity=f"its outputs for local data have a mean size of {size:.3g}"
            )
        if initial.equal(own):
            return Assessment()  # The shared model is untrained.
        return Assessment(output_regression(initial, own, other))

    def make_monitor(self) -> Callable[[], float]:
        untrained_loss = self._losses.first
        baseline = self._steps.loss
        if not has_progress(untrained_loss, baseline):
            return super().make_monitor()

        def measure_regression() -> float:
            loss = self._steps.loss
            return progress_lost(untrained_loss, baseline, loss) if math.isfinite(loss) else loss

        return measure_regression
