"""Length of a round in local steps, by measured time: handing models over and merging are to be a
small part of it.

Owns the times of one step, of handing a model over and of a merge. Nodes that learn alone for long
drift apart, and merging then undoes what each has learned. So rounds of a small model are long only
while merges don't do that: two nodes with one class each reach 0.9 with 20 steps a round, 0.6 with
80 (measured); nodes with alike data lose nothing. Rounds of a large model are always long.
"""

from __future__ import annotations

import math

from p2pnode.protocols.gossip.settings import GossipSettings

LARGE_BYTES = 8 << 20  # of a model whose exchange takes seconds (guess)
EXCHANGE_SHARE_MAX = 0.1  # of a round, for handing the model over and merging
# A merge takes so many times as long as handing a model over, while none was measured.
MERGE_GUESS = 2
FACTOR_MAX = 4.0  # times the steps that the core asks for
GROWTH = 1.5  # of that factor with each harmless merge (guess)
# By how much a merged model may be worse on our data, as a share of the highest loss; 0.01 cost 0.4
# points.
SETBACK_MAX = 0.002


class RoundLength:
    """Length of the next round.

    `step_s`, `handing_s`, `merge_s`: seconds, smoothed; 0 while none was measured.
    """

    def __init__(self) -> None:
        self.step_s = 0.0
        self.handing_s = 0.0
        self.merge_s = 0.0
        # of the last round, and the highest of any
        self._loss = math.nan
        self._highest_loss = 0.0
        self._factor = 1.0  # for small models

    def of(self, asked: int, size: int) -> int:
        """Return the steps to make where the core asks for `asked`, with a model of `size` bytes.

        Never fewer than `asked`.
        """
        is_large = size >= LARGE_BYTES
        # the core begins with short rounds for a young model; they only pay where an exchange costs
        # little
        usual = max(asked, GossipSettings().local_steps) if is_large else asked
        if not self.step_s:
            return usual
        merge_s = self.merge_s or MERGE_GUESS * self.handing_s
        wanted = (self.handing_s + merge_s) * (1 / EXCHANGE_SHARE_MAX - 1) / self.step_s
        return round(min(max(usual, wanted), usual * (FACTOR_MAX if is_large else self._factor)))

    def trained(self, steps: int, learning_s: float, handing_s: float, loss: float) -> None:
        """Note a round's times and its mean `loss`; NaN if it diverged."""
        self._loss = loss
        if steps:
            self.step_s = _smoothed(self.step_s, learning_s / steps)
            self.handing_s = _smoothed(self.handing_s, handing_s)
            self._highest_loss = max(self._highest_loss, loss)

    def merged(self, took_s: float, loss: float) -> None:
        """Note a merge's time, and the merged model's `loss` on our data."""
        self.merge_s = _smoothed(self.merge_s, took_s)
        # False if either is NaN.
        is_harmless = loss - self._loss <= SETBACK_MAX * self._highest_loss
        self._factor = min(FACTOR_MAX, self._factor * GROWTH) if is_harmless else 1.0


def _smoothed(before: float, now: float) -> float:
    return 0.8 * before + 0.2 * now if before else now
