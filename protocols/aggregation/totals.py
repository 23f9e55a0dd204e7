"""What some members state about themselves, in a form that adds up.

Members' weights and the vote on drift need the other members' headers, which no longer reach
everyone. Totals take their place. They are unverified, like headers, so any decoded value is safe
to compute with.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from p2pnode.protocols.api.jobs import Aggregated
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.limits import STEPS_MAX

_FORMAT = struct.Struct(">5H9f")
TOTALS_BYTES = _FORMAT.size
_COUNTS = 5
COUNT_MAX = 0xFFFF
AMOUNT_MAX = 2.0**100
# Means can't be medians here. So a member states at most this multiple of the last mean, and one
# broken member hardly moves the next.
MEAN_RATIO_MAX = 4.0


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over the members that have answered a poll.

    Attributes:
        members: All of them, even those that only relay.
        contributors: Those that train, and whose rounds count.
        unsatisfied: The contributors that train for their own sake; see `waking`.
        late: The members whose answer came too late, or lacked one that they had waited for.
        votes: Those that vote to correct drift.
        samples: Of the contributors.
        stepping: The samples of the members whose progress is in the part.
        per_step: The sum of their samples divided by their steps.
        stating: The samples of the members that have made a header yet.
        total_steps: The sum of that header's field times their samples, like `stride`.
        corrected: The samples of the members that correct drift.
        gradient_scale: The sum of their scales times their samples.
        interval_s: The longest time between two rounds that any link or data cap needs.
    """

    members: int = 0
    contributors: int = 0
    unsatisfied: int = 0
    late: int = 0
    votes: int = 0
    samples: float = 0.0
    stepping: float = 0.0
    per_step: float = 0.0
    stating: float = 0.0
    total_steps: float = 0.0
    stride: float = 0.0
    corrected: float = 0.0
    gradient_scale: float = 0.0
    interval_s: float = 0.0

    def __add__(self, other: Totals) -> Totals:
        sums = {name: getattr(self, name) + getattr(other, name) for name in self.__match_args__}
        return Totals(**sums | {"interval_s": max(self.interval_s, other.interval_s)})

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
    def stated_in(header: UpdateHeader, previous: Totals, *, has_progress: bool) -> Totals:
        """Return what one member's latest header adds, given the totals of the last round."""
        samples = header.samples
        stepping = samples if has_progress and header.steps and not header.is_empty else 0
        corrected = samples if header.is_corrected else 0
        usual = previous.header
        return Totals(
            votes=header.votes,
            stepping=stepping,
            per_step=stepping / max(1, header.steps),
            stating=samples,
            total_steps=samples * header.total_steps,
            stride=samples * _bounded(header.stride, usual.stride),
            corrected=corrected,
            gradient_scale=corrected * _bounded(header.gradient_scale, usual.gradient_scale),
        )

    @property
    def header(self) -> UpdateHeader:
        """What the members would state if they were one. Its steps are their harmonic mean."""
        return UpdateHeader(
            samples=round(min(STEPS_MAX, self.samples)),
            steps=round(min(STEPS_MAX, _mean(self.stepping, self.per_step))),
            total_steps=round(min(STEPS_MAX, _mean(self.total_steps, self.stating))),
            gradient_scale=_mean(self.gradient_scale, self.corrected),
            votes=self.votes > 0,
            is_corrected=2 * self.corrected > self.stating,
            stride=_mean(self.stride, self.stating),
        )

    def for_trainer(self, poll: int) -> Aggregated:
        """Return the part of a trainer's terms that describes these members."""
        header = self.header
        return Aggregated(
            poll=poll,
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


def _bounded(value: float, mean: float) -> float:
    return min(value, MEAN_RATIO_MAX * mean) if mean else value
