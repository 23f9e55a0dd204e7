"""Let the size of updates follow the training, for each tensor.

The values in an entry have a fixed limit, which suits normalized data. A tensor that moves further
has a *scale*: its values are divided by 2^`shift` before they are selected and quantized, and the
decoded integers are multiplied by it. So sums stay exact. An entry states its scales by position,
so a reader needs no shapes, and an entry without any spends no byte on them.

A log's largest shift may rise by only one from an update to the next, like TCP's window in slow
start. One update therefore moves a parameter at most twice as far as its predecessor could. The
rule depends on nothing but the log, so all nodes accept the same entries. It does not stop a
series of hostile updates.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise, starmap
from typing import NamedTuple

SHIFT_MAX = 20  # The largest value is then below 2^47 units, far from the range of an int64.
SCALES_MAX = 16  # Per entry. Further tensors in its slice share the last scale.
SCALE = struct.Struct("<HB")
SCALES_BYTES = SCALES_MAX * SCALE.size


class Scale(NamedTuple):
    """A factor of 2^`shift` for the values from position `start` up to the next scale."""

    start: int
    shift: int


class Growth(NamedTuple):
    """The largest shift in a log's last complete update, and in the entries since."""

    previous: int = 0
    current: int = 0

    @property
    def shift_max(self) -> int:
        """The largest shift that the log's next entry may have."""
        return min(SHIFT_MAX, self.previous + 1)

    def after(self, shift: int, *, ends_update: bool) -> Growth:
        """Return the state after further entries whose largest shift is `shift`."""
        current = max(self.current, shift)
        return Growth(previous=current) if ends_update else Growth(self.previous, current)


def scales_within(scales: Sequence[Scale], first: int, last: int) -> tuple[Scale, ...]:
    """Return the scales of the entry for positions `first` to `last`, given each tensor's scale."""
    leading = [scale.shift for scale in scales if scale.start <= first][-1]
    inside = [Scale(start - first, shift) for start, shift in scales if first < start < last]
    steps = pairwise([Scale(0, 0), Scale(0, leading), *inside])
    needed = [scale for previous, scale in steps if scale.shift != previous.shift]
    if rest := needed[SCALES_MAX - 1 :]:
        needed[SCALES_MAX - 1 :] = [Scale(rest[0].start, largest_shift(rest))]
    return tuple(needed)


def largest_shift(scales: Sequence[Scale]) -> int:
    """Return 0 if there are no scales."""
    return max((scale.shift for scale in scales), default=0)


def pack_scales(scales: Sequence[Scale]) -> bytes:
    """Return three bytes for each scale."""
    return b"".join(starmap(SCALE.pack, scales))


@lru_cache(maxsize=256)  # Most entries of a large model have the same scales.
def unpack_scales(data: bytes, length: int) -> tuple[Scale, ...]:
    """Decode the scales of a slice of `length` parameters. Raises `ValueError`."""
    scales = tuple(starmap(Scale, SCALE.iter_unpack(data)))
    starts = [*(scale.start for scale in scales), length]
    if any(start >= end for start, end in pairwise(starts)):
        raise ValueError("scales that are out of order, or outside of their slice")
    if len(scales) > SCALES_MAX or largest_shift(scales) > SHIFT_MAX:
        raise ValueError("too many scales, or a scale above the limit")
    return scales
