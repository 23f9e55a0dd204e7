"""Keep a device from training while it is cut off from the members that it has trained with.

Alone, it would forget their data within seconds, and pass that on when it returns. Only samples on
which the model is far worse justify one burst, unless the others' data are known to differ.
"""

from collections.abc import Callable

from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.resting.bursts import Reading
from p2pnode.protocols.resting.plateau import PLATEAU_STEPS_MIN
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.rounds.status import LedgerStatus

NEWS_FACTOR = 3.0  # Of the test loss. Other samples of the same kind can double it.
CHANCE_LOSS = 10.0  # In nats: the total of a few samples that a classifier gets wrong.


def is_cut_off(status: CoreStatus, own_id: str) -> bool:
    """Return True if other members have trained the model, and no peer is connected."""
    if status.active_count:
        return False
    ledger = status.of(LedgerStatus)
    progress = status.of(ProgressStatus)
    others = [member for member in progress.members if member.id != own_id] if progress else []
    return (ledger is not None and ledger.authors > 1) or any(member.steps for member in others)


class Isolation:
    """Applies the rule in the module docstring.

    Args:
        is_cut_off: See the function of that name.
        is_classifier: True if the loss is in nats.

    Attributes:
        holds: True while the device must not train.
    """

    def __init__(self, is_cut_off: Callable[[], bool], *, is_classifier: bool) -> None:
        self.holds = False
        self._is_cut_off = is_cut_off
        self._chance_loss = CHANCE_LOSS * is_classifier
        self._is_released = False
        self._usual_loss: float | None = None

    def follow(self, steps: int) -> None:
        """Update `holds`. Early in its first burst, a device has more to gain than to lose."""
        is_alone = steps >= PLATEAU_STEPS_MIN and self._is_cut_off()
        self._is_released &= is_alone
        self.holds = is_alone and not self._is_released

    def is_news(self, reading: Reading, *, would_forget: bool) -> bool:
        """Record an evaluation, and return True if it justifies a burst without peers."""
        if self._usual_loss is None or not self.holds:
            self._usual_loss = reading.loss
        margin = (NEWS_FACTOR - 1) * abs(self._usual_loss)
        margin += self._chance_loss / max(1, reading.samples)
        return not would_forget and reading.loss > self._usual_loss + margin

    def release(self) -> None:
        """Let a device that is cut off train until `end_burst`."""
        self._is_released |= self.holds
        self.holds = False

    def end_burst(self) -> None:
        """Record that the device needs no training."""
        self._is_released = False
