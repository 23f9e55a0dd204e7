"""What the members remember of earlier refits, and tell the leader of the next.

No member is special, and any may have restarted. So each adds its own memory to its first sums, and
the leader takes the mean.
"""

from dataclasses import dataclass
from typing import Self

import numpy as np

from p2pnode.protocols.refit.sums import Floats, Sums

MEMBERS_MAX = 1 << 24
SKEW_MIN = 0.3  # A total variation. Forty IID samples of ten classes have about 0.2.
_MEMORY_SCALARS = 6
_MEMORY_CLASS_ARRAYS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class Census:
    """The swarm at the last refit from which no member was missing.

    Attributes:
        weights: The number of samples of each class.
        has_drift: True if the members had measured that their data differ.
    """

    weights: Floats
    members: int
    has_drift: bool

    def distance_to(self, weights: Floats) -> float:
        """Return the total variation between its class frequencies and those of `weights`."""
        return _total_variation(self.weights, weights)


def is_skewed(counts: Floats, census: Census | None) -> bool:
    """Return True if a member's samples by class are far from the swarm's, or else from equal."""
    usual = np.ones_like(counts)
    if census is not None and len(census.weights) == len(counts):
        usual = census.weights
    return _total_variation(usual, counts) > SKEW_MIN


def _total_variation(first: Floats, second: Floats) -> float:
    one, other = (each / (each.sum() or 1.0) for each in (first, second))
    return float(np.abs(one - other).sum()) / 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Question:
    """What the leader sends for each exchange after the first.

    Attributes:
        change: Of the layer; see `totals`.
        factors: For the samples' weights, by class. They let samples stand in for absent ones.
        census: For the members to remember.
    """

    change: Floats
    factors: Floats
    census: Census

    def pack(self) -> bytes:
        """Return packed `Sums`."""
        census = self.census
        counts = [census.members, census.has_drift]
        exact = np.concatenate([counts, census.weights, self.factors], dtype=np.float32)
        return Sums(exact, self.change.ravel()).pack()

    @classmethod
    def unpack(cls, data: bytes, *, features: int, classes: int) -> Self:
        """Undo `pack`, or raise `ValueError`."""
        sums = Sums.unpack(data)
        members, has_drift = sums.exact[:2]
        weights, factors = sums.exact[2:].reshape(2, classes)
        if sums.exact.min() < 0 or members > MEMBERS_MAX or factors.min() < 1:
            raise ValueError("a count or a factor is out of range")
        return cls(
            change=sums.coarse.reshape(features + 1, classes),
            factors=factors,
            census=Census(weights=weights, members=int(members), has_drift=bool(has_drift)),
        )


@dataclass(frozen=True, slots=True)
class ClassScores:
    """A model's weighted sums on the held-out samples, by class."""

    weights: Floats
    losses: Floats
    hits: Floats

    def means(self, shares: Floats) -> tuple[float, float]:
        """Return the loss and the accuracy if the classes that have samples had these shares."""
        is_known = self.weights > 0
        factors = shares[is_known] / self.weights[is_known] / shares[is_known].sum()
        return float(factors @ self.losses[is_known]), float(factors @ self.hits[is_known])


@dataclass(frozen=True, slots=True, kw_only=True)
class Memory:
    """The memory of one member, or that of all.

    Attributes:
        scores: Those of the kept model on today's samples, or None if no member has measured them.
        label_skew: The total variation between a member's class frequencies and the census.
        misses_members: True if fewer members train than the census has counted.
        is_released: True if a person has decided that absent members are gone for good.
    """

    census: Census | None = None
    scores: ClassScores | None = None
    label_skew: float = 0.0
    misses_members: bool = False
    is_released: bool = False

    def add_to(self, totals: Sums, *, classes: int) -> Sums:
        """Return a member's sums for the first exchange."""
        nothing = np.zeros(classes, np.float32)
        census = self.census or Census(weights=nothing, members=0, has_drift=False)
        scores = self.scores or ClassScores(nothing, nothing, nothing)
        counts = [self.census is not None, census.members, census.has_drift, self.label_skew]
        flags = [self.misses_members, self.is_released]
        by_class = [census.weights, scores.weights, scores.losses, scores.hits]
        exact = np.concatenate([totals.exact, counts, flags, *by_class], dtype=np.float32)
        return Sums(exact, totals.coarse)

    @classmethod
    def take_from(cls, sums: Sums, *, classes: int) -> tuple[Self, Sums]:
        """Undo `add_to` for the sums of all members, or raise `ValueError`."""
        size = _MEMORY_SCALARS + _MEMORY_CLASS_ARRAYS * classes
        values = sums.exact[-size:].clip(min=0)
        witnesses, members, drifts, skews, misses, releases = values[:_MEMORY_SCALARS].tolist()
        weights, *scores = values[_MEMORY_SCALARS:].reshape(_MEMORY_CLASS_ARRAYS, classes)
        totals = Sums(sums.exact[:-size], sums.coarse)
        if releases:
            return cls(is_released=True), totals
        census = None
        if witnesses >= 1:
            census = Census(
                weights=weights / witnesses,
                members=min(MEMBERS_MAX, round(members / witnesses)),
                has_drift=2 * drifts >= witnesses,
            )
        memory = cls(
            census=census,
            scores=ClassScores(*scores) if scores[0].any() else None,
            label_skew=skews / max(1.0, witnesses),
            misses_members=misses > 0,
        )
        return memory, totals
