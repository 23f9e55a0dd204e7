"""What some members state about themselves, in a form that adds up.

Members' weights and the vote on drift need the other members' headers, which no longer reach
everyone. Totals take their place. They are unverified, like headers, so any decoded value is safe
to compute with.
"""

import struct
from dataclasses import dataclass
from typing import Any

from p2pnode.protocols.api.jobs import Aggregated
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.sparse.summary import SCALE_RATIO_MAX
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.limits import STEPS_MAX

_FORMAT = struct.Struct(">6H11f")
TOTALS_BYTES = _FORMAT.size
_COUNTS = 6
COUNT_MAX = 0xFFFF
AMOUNT_MAX = 2.0**100
# Medians don't add up. But if each member states at most twice the last mean, a few broken members
# can't make the mean grow without bound (Huber 1964, by iteration).
# A malicious member can.
MEAN_RATIO_MAX = 2.0


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over the members that have answered a poll.

    Attributes:
        members: All of them, even those that only relay.
        contributors: Those that train, and whose rounds count.
        unsatisfied: The contributors that train for their own sake; see `waking`.
        late: The members whose answer came too late, or lacked one that they had waited for.
        votes: Those that vote to correct drift.
        headers: Those that have made a header yet.
        weight: The averaging weights with which the updates in the part were made.
        contributed: The samples of those updates' members.
        samples: Of the contributors.
        stating: The samples in the headers.
        per_step: The sum of those samples divided by the steps of a round.
        total_steps: The sum of that field of the headers, like `stride`.
        corrected: The samples of the members that correct drift.
        renewed: The samples of those of them that have begun a new control variate since they last
            answered.
        gradient_scale: The sum of the corrected members' scales times their samples.
        interval_s: The longest time between two rounds that any link or data cap needs.
    """

    members: int = 0
    contributors: int = 0
    unsatisfied: int = 0
    late: int = 0
    votes: int = 0
    headers: int = 0
    weight: float = 0.0
    contributed: float = 0.0
    samples: float = 0.0
    stating: float = 0.0
    per_step: float = 0.0
    total_steps: float = 0.0
    stride: float = 0.0
    corrected: float = 0.0
    renewed: float = 0.0
    gradient_scale: float = 0.0
    interval_s: float = 0.0

    def __add__(self, other: Totals) -> Totals:
        sums: dict[str, Any] = {
            name: getattr(self, name) + getattr(other, name) for name in self.__match_args__
        }
        sums["interval_s"] = max(self.interval_s, other.interval_s)
        return Totals(**sums)

    def pack(self) -> bytes:
        """Encode the totals, which saturate."""
        values = [getattr(self, name) for name in self.__match_args__]
        counts = (min(COUNT_MAX, count) for count in values[:_COUNTS])
        return _FORMAT.pack(*counts, *(min(AMOUNT_MAX, amount) for amount in values[_COUNTS:]))

    @staticmethod
    def unpack(data: bytes) -> Totals:
        """Invert `pack`, or raise `RemoteError`."""
        values = _FORMAT.unpack(data) if len(data) == TOTALS_BYTES else ()
        if not values or not all(0 <= value <= AMOUNT_MAX for value in values):
            raise malformed("totals of the wrong size, or out of range")
        return Totals(*values)

    @staticmethod
    def stated_in(header: UpdateHeader, previous: Totals) -> Totals:
        """Return what one member's latest header adds, given the totals of the last round."""
        samples = header.samples
        corrected = samples if header.is_corrected else 0
        usual = previous.header
        scale = _bounded(header.gradient_scale, SCALE_RATIO_MAX * usual.gradient_scale)
        return Totals(
            votes=header.votes,
            headers=1,
            stating=samples,
            per_step=samples / max(1, header.steps),
            total_steps=_bounded(header.total_steps, MEAN_RATIO_MAX * usual.total_steps),
            stride=_bounded(header.stride, MEAN_RATIO_MAX * usual.stride),
            corrected=corrected,
            gradient_scale=corrected * (scale or usual.gradient_scale),
        )

    @property
    def header(self) -> UpdateHeader:
        """What the members would state if they were one. Its steps are their harmonic mean."""
        return UpdateHeader(
            samples=round(min(STEPS_MAX, self.samples)),
            steps=round(min(STEPS_MAX, _mean(self.stating, self.per_step))),
            total_steps=round(min(STEPS_MAX, _mean(self.total_steps, self.headers))),
            gradient_scale=_mean(self.gradient_scale, self.corrected),
            votes=self.votes > 0,
            is_corrected=2 * self.corrected > self.stating,
            stride=_mean(self.stride, self.headers),
        )

    def weight_of(self, samples: int) -> float:
        """Return the averaging weight of a member with this many samples."""
        return min(1.0, max(1, samples) / max(1.0, self.samples)) if self.contributors > 1 else 1.0

    def for_trainer(self) -> Aggregated:
        """Return the part of a trainer's terms that describes these members."""
        header = self.header
        return Aggregated(
            members=self.contributors,
            samples=header.samples,
            steps=header.steps,
            total_steps=header.total_steps,
            gradient_scale=header.gradient_scale,
            stride=header.stride,
            votes=header.votes,
        )


def _mean(total: float, weight: float) -> float:
    return min(AMOUNT_MAX, total / weight) if weight else 0.0


def _bounded(value: float, bound: float) -> float:
    """A bound is 0 until there is a mean."""
    return min(value, bound) if bound else value
