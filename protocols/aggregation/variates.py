"""Notice from the totals that members have lost their control variates.

The variates must add up to zero, so all members shed a part of theirs when one is lost; see
`sparse.drift`. Totals don't say who has gone. But the samples behind all variates should grow by
those of the new ones, and whatever is missing from that has been lost. So a departure is noticed
even if another member arrives, and so is a restart.
"""

from collections import deque

from p2pnode.protocols.aggregation.aggregator import COUNTED_POLLS
from p2pnode.protocols.aggregation.totals import Totals


class LostVariates:
    """Applies the rule in the module docstring. Members that see the same polls agree.

    Attributes:
        lost_weight: The sum of the averaging weights of all lost variates so far.
    """

    def __init__(self) -> None:
        self.lost_weight = 0.0
        # What each recent poll leads to expect now. A part may be lost, so the largest counts.
        self._expected = deque[float](maxlen=COUNTED_POLLS)

    def on_totals(self, totals: Totals) -> None:
        """Record the answers to one more poll."""
        expected = self._expected
        for index in range(len(expected)):
            expected[index] += totals.renewed
        before = max(expected, default=0.0)
        expected.append(totals.corrected)
        if before > max(expected):
            self.lost_weight += 1 - max(expected) / before

    def reset(self) -> None:
        """Record that all members have given their variates up."""
        self._expected.clear()
