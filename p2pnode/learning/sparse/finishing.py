"""After the last step, publish the remainder until it is small or stops shrinking.

See "End of training" in ALGORITHM.md.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from p2pnode.learning.windowed_model import WindowedModel
from p2pnode.protocols.api.jobs import (
    TrainLocally,
)
from p2pnode.protocols.encoding.streamed import is_finite
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.pace import (
    REMAINDER_TARGET,
)

# Replaces `REMAINDER_TARGET` if the last updates hit the limit on values. Such a remainder is no
# noise: a regression in dollars that lacked a tenth of its weights had five times the loss.
CLIPPED_REMAINDER_TARGET = 0.002
REMAINDER_MAX = 0.1  # A larger remainder is reported.


class Phase(Enum):
    TRAINING = auto()
    FINISHING = auto()  # Rounds make no steps, and publish the remainder.
    LAST_UPDATE = auto()  # The next update that begins is the last.
    FINISHED = auto()


class Finishing:
    """How far a member is with its last updates. Other threads use it inside `Host.exclusive`.

    Attributes:
        final_weights: The argument of `request`, until the next round begins to finish.
    """

    def __init__(self, model: WindowedModel) -> None:
        self.phase = Phase.TRAINING
        self.final_weights: Model | None = None
        self._model = model
        self._previous_remainder = math.inf
        self._remainder_target = REMAINDER_TARGET

    @property
    def is_training(self) -> bool:
        return self.phase is Phase.TRAINING

    def is_due(self, job: TrainLocally) -> bool:
        """Return True if this job is the first that takes no steps."""
        return self.is_training and (job.is_finishing or self.final_weights is not None)

    def request(self, weights: Model) -> None:
        """Take no further steps, and publish until the remainder is small or stops shrinking.

        Args:
            weights: The final weights of a host that is no longer active. They are not copied, so
                call `release_final_weights` before they change. If they are empty or not finite,
                only the progress up to the last round is published.
        """
        self.final_weights = weights if is_finite(weights) else {}

    def release_final_weights(self) -> None:
        """Release the weights of `request`, unless a round has read them already."""
        if self.final_weights:
            self.final_weights = {}

    def give_up(self) -> None:
        """Publish nothing more."""
        self.phase = Phase.FINISHED
        self.final_weights = None

    def cut_short(self) -> None:
        """After `request`, make the next update the last, however much remains."""
        if self.phase is Phase.FINISHING:
            self.phase = Phase.LAST_UPDATE

    def check_remainder(self) -> None:
        """Make the next update the last, unless further updates are needed and would help."""
        if self.phase is not Phase.FINISHING:
            return
        remainder, learned = self._model.distances()
        if not remainder:
            self.phase = Phase.FINISHED
        elif self._model.is_clipped:
            self._remainder_target = CLIPPED_REMAINDER_TARGET
        elif not self._remainder_target * learned < remainder < self._previous_remainder:
            self.phase = Phase.LAST_UPDATE
        self._previous_remainder = remainder

    def is_remainder_large(self) -> bool:
        """Return True if the last updates had no room for much of the local progress."""
        remainder, learned = self._model.distances()
        return remainder > REMAINDER_MAX * learned
