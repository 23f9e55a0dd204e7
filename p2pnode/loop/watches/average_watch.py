"""Stop a script that averages its local weights, from which each site would save another model.

p2pnode never gets such an `AveragedModel`, so it asks the garbage collector, a few times in a run.
"""

import gc

from torch import nn
from torch.optim.swa_utils import AveragedModel

from p2pnode.errors import ConfigError, ErrorCode

FIRST_STEP = 16  # It looks after this step, and whenever the steps have doubled.
# Updates beyond one for each time that the model has had the shared weights.
SPARE_UPDATES = 8


class AverageWatch:
    """Watches the averages of `model` that are no part of it."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._steps = 0
        self._first_counts: dict[int, int] = {}  # By id. An average may come from a checkpoint.

    def on_step(self, *, shared_loads: int) -> None:
        """Count a step, or raise `ConfigError`."""
        self._steps += 1
        if self._steps < FIRST_STEP or self._steps.bit_count() > 1:
            return
        for average in self._find_averages():
            count = int(average.n_averaged)
            updates = count - self._first_counts.setdefault(id(average), count)
            if updates > 2 * shared_loads + SPARE_UPDATES:  # Another member may be a thread.
                raise ConfigError(
                    "an AveragedModel is updated from this member's local weights, so each site "
                    "would save another model, and a worse one",
                    "update it after each swarm.epoch(), which ends with the shared weights",
                    "if training needs it as a teacher, make it a frozen part of the model",
                    code=ErrorCode.UNSUPPORTED_MODEL,
                    subject="AveragedModel",
                )

    def _find_averages(self) -> list[AveragedModel]:
        shapes = [value.shape for value in self._model.parameters()]
        kinds = (AveragedModel, *AveragedModel.__subclasses__())
        return [
            each
            for each in gc.get_referrers(*kinds)
            if type(each) in kinds and [value.shape for value in each.parameters()] == shapes
        ]
