"""Match the members' calls of the collective `mean`, so that all get the same result.

Calls are matched by their authors' positions, and not by counting them, so a restart shifts
nothing. A call waits for every member that can still make a matching call. The caller with the
lowest key then computes the result, which the others copy.

Two callers can decide differently only if they disagree on who is absent, as in a partition.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Sequence

from p2pnode.protocols.rounds.planned.progress import (
    NON_FINITE_CALLS_MAX,
    VALUE_BYTES,
    Call,
    ProgressRecord,
    Result,
)

# Positions this close are equal. They are ratios of integers, in floating point.
EPSILON = 1e-12


def pack_values(values: Sequence[float]) -> bytes:
    """Return the bytes for a `Call` or a `Result`."""
    return struct.pack(f">{len(values)}d", *values)


def unpack_values(data: bytes) -> tuple[float, ...]:
    """Undo `pack_values`."""
    return struct.unpack(f">{len(data) // VALUE_BYTES}d", data)


def is_match(own: ProgressRecord, other: ProgressRecord) -> bool:
    """Return True if both members wait in the same call.

    Their positions may differ by less than the distance between two calls, as after a restart that
    repeats a part of an epoch.
    """
    if not (own.call and other.call) or own.is_finished != other.is_finished:
        return False
    [ours] = own.call
    [theirs] = other.call
    if (ours.layout, len(ours.values)) != (theirs.layout, len(theirs.values)):
        return False
    tolerance = min(_span(own), _span(other))
    return own.is_finished or abs(own.position - other.position) < tolerance - EPSILON


def may_still_call(own: ProgressRecord, other: ProgressRecord) -> bool:
    """Return True if a member that has made no matching call has not passed this call either."""
    if other.is_daemon:
        return False
    if own.is_finished or other.is_finished:
        return own.is_finished and other.is_finished and not other.call
    if other.call:
        return other.position < own.position - EPSILON
    return other.position < own.position + _span(own) - EPSILON


def find_result(call: Call, records: Iterable[ProgressRecord]) -> Result | None:
    """Return a valid result for a call, if one of the records has any."""
    for record in records:
        for result in record.result:
            if call.id in result.calls and len(result.values) in (0, len(call.values)):
                return result
    return None


def decide(calls: Sequence[Call]) -> Result:
    """Return the result of matching calls.

    An invalid weight counts as 0. A value that is not finite is left out, but not its neighbors.
    """
    weighted = [call for call in calls if 0 < _weight(call) < math.inf]
    weights = [_weight(call) for call in weighted]
    rows = [unpack_values(call.values) for call in weighted]
    non_finite = [call.id for call in weighted if not _is_finite(call)]
    means = [_finite_mean(column, weights) for column in zip(*rows, strict=True)]
    return Result(
        calls=tuple(call.id for call in calls),
        values=pack_values(means),
        is_unanimous=len({call.values for call in calls}) == 1,
        non_finite=tuple(non_finite[:NON_FINITE_CALLS_MAX]),
    )


def _finite_mean(values: Sequence[float], weights: Sequence[float]) -> float:
    pairs = [pair for pair in zip(values, weights, strict=True) if math.isfinite(pair[0])]
    if not pairs:
        return math.nan
    first, _ = pairs[0]
    if all(value == first for value, _ in pairs):  # Without rounding errors.
        return first
    total = sum(weight for _, weight in pairs)
    return sum(weight / total * value for value, weight in pairs)


def _is_finite(call: Call) -> bool:
    return all(map(math.isfinite, unpack_values(call.values)))


def _weight(call: Call) -> float:
    return unpack_values(call.weight)[0]


def _span(record: ProgressRecord) -> float:
    return record.call[0].span / record.plan
