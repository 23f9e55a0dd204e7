"""Filter the values that depend on local data, before anything acts on them.

A trainer reports exact losses and counts, because the node shows them to its owner. Whatever
peers can notice must use only values that have passed through a `Disclosure`: messages, but also
the pace and length of rounds, and refused merges.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TypeVar

from p2pnode.config.privacy import coarse
from p2pnode.protocols.api.jobs import Ignored, Measure, PrivacySpent, Trained, TrainedLocally

T = TypeVar("T")
Round = TypeVar("Round", Trained, TrainedLocally)


class Disclosure:
    """What a differentially private node may act on: only a coarse number of samples."""

    is_private = True

    def signal(self, value: T) -> T | None:
        """Return a value that depends on local data if peers may notice it, or else None."""
        return None

    def sample_count(self, count: int) -> int:
        """Return the number of samples that peers may know. 0 means unknown and stays 0."""
        return coarse(count) if count else 0

    def round(self, result: Round) -> Round:
        """Return the result of a round as the protocols may see it."""
        # NaN means that there is no update, which peers notice anyway.
        loss = 0.0 if math.isfinite(result.loss) else math.nan
        if isinstance(result, TrainedLocally):
            # Verdicts and warnings rest on local data, so a private trainer has none.
            result = replace(result, probation=None, warning=None, ignored=_covered_ignored(result))
        return replace(result, loss=loss, samples=self.sample_count(result.samples), trouble="")


class FullDisclosure(Disclosure):
    """What a node without a privacy budget may act on: everything."""

    is_private = False

    def signal(self, value: T) -> T | None:
        return value

    def sample_count(self, count: int) -> int:
        return count

    def round(self, result: Round) -> Round:
        return result


def _covered_ignored(result: TrainedLocally) -> Ignored | None:
    """Return the ignored members if the privacy budget covers the evidence against them.

    The size of an update is relative to this node's own progress. That is a function of its noisy
    steps, but a custom loop may go on making steps after the budget is spent.
    """
    ignored = result.ignored
    if ignored is None or result.spent is None or result.spent.is_over:
        return None
    return ignored if ignored.figures.measure is Measure.UPDATE_SIZE else None


def disclosure_for(spent: PrivacySpent | None) -> Disclosure:
    """Return the filter for a trainer whose `Ready` message has this privacy budget."""
    return FullDisclosure() if spent is None else Disclosure()
