"""Match the members' calls of the collective `mean`, so that all get the same result.

Calls are matched by their authors' positions, and not by counting them, so a restart shifts
nothing. A call waits for every member that can still make a matching call. If all members have
called, each computes the same result by itself, so the last caller does not wait. Otherwise the
caller with the lowest key computes it, and the others copy it.

Two callers can decide differently only if they disagree on who is absent, as in a partition.

The end of an epoch is such a call too, with a digest of the shared model in place of values. That
model is known only once all members and their updates have arrived. Until then, the call is *open*.

A member that has restarted may repeat calls. So it first looks for the result among its own past
results, and then asks another member. Only if there is none, and it has caught up, does it call.
"""

import math
import struct
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256

from p2pnode.protocols.api.events import DigestStated, MeanCalled
from p2pnode.protocols.rounds.planned.progress import (
    CALL_DIGEST_BYTES,
    CALLERS_MAX,
    EPSILON,
    LAYOUT_BYTES,
    NON_FINITE_CALLS_MAX,
    VALUE_BYTES,
    Call,
    Layout,
    ProgressRecord,
    Question,
    Result,
    Span,
    Steps,
)

SPAN_MAX = 0.1  # Of a plan. Calls that are further apart never match.
# Enough for 300 epochs with one score each. Every checkpoint holds them.
PAST_RESULTS_MAX = 1024
PAST_VALUE_BYTES_MAX = 32 << 10
UNKNOWN = Result(calls=(), values=b"", is_unanimous=True, callers=0)


@dataclass(frozen=True, slots=True)
class PastResult:
    """The result of a call that this member has made after `steps` steps of `plan`; see `Call`."""

    steps: Steps
    plan: Span
    layout: Layout
    span: Span
    result: Result


class CallLog:
    """Numbers this member's calls, and keeps their results for members that repeat them.

    Attributes:
        past: The latest results, oldest first.
    """

    def __init__(self, past: Iterable[PastResult]) -> None:
        self.past = list(past)
        self._last_steps = 0
        self._span = 1
        self._calls_at_step = Counter[str]()

    def make_call(
        self, event: MeanCalled | DigestStated, own: ProgressRecord, call_id: bytes
    ) -> Call:
        """Return the next call of the member with this record."""
        if own.steps != self._last_steps:
            span_max = math.ceil(SPAN_MAX * own.plan)
            self._span = min(span_max, abs(own.steps - self._last_steps))
            self._last_steps = own.steps
            self._calls_at_step.clear()
        self._calls_at_step[event.layout] += 1
        # Members may have made different calls before they finished.
        ordinal = 0 if own.is_finished else self._calls_at_step[event.layout]
        layout = sha256(f"{ordinal} {event.layout}".encode()).digest()[:LAYOUT_BYTES]
        if isinstance(event, MeanCalled):
            weight = pack_values([event.weight])
            return Call(call_id, layout, self._span, weight, pack_values(event.values))
        digest = event.digest or bytes(CALL_DIGEST_BYTES)
        no_weight = pack_values([0.0])
        return Call(call_id, layout, self._span, no_weight, digest, is_open=not event.digest)

    def add(self, own: ProgressRecord, call: Call, result: Result) -> None:
        """Keep the result of a call."""
        result = replace(result, calls=(), non_finite=())
        self.past.append(PastResult(own.steps, max(1, own.plan), call.layout, call.span, result))
        del self.past[:-PAST_RESULTS_MAX]
        excess = sum(len(each.result.values) for each in self.past) - PAST_VALUE_BYTES_MAX
        while excess > 0:
            excess -= len(self.past.pop(0).result.values)

    def find(self, asker: ProgressRecord, call: Call | Question) -> Result:
        """Return the result of the earlier call that a member repeats, or `UNKNOWN`."""
        for past in reversed(self.past if asker.plan else ()):
            tolerance = min(past.span / past.plan, call.span / asker.plan) / 2
            is_near = abs(past.steps / past.plan - asker.position) < tolerance
            if is_near and past.layout == call.layout:
                return past.result
        return UNKNOWN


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
    if not (other.plan and other.makes_calls):
        return False
    if own.is_finished or other.is_finished:
        return own.is_finished and other.is_finished and not other.call
    if other.call:
        return other.position < own.position - EPSILON
    return other.position < own.position + _span(own) - EPSILON


def is_before_call(other: ProgressRecord, own: ProgressRecord, result: Result) -> bool:
    """Return True if the record of a caller of `result` shows neither its call nor a later time."""
    if result in other.result or any(call.id in result.calls for call in other.call):
        return False
    return other.position <= own.position + EPSILON and may_still_call(own, other)


def find_result(call_id: bytes, call: Call, records: Iterable[ProgressRecord]) -> Result | None:
    """Return a valid result for a call, or for the question about it, if a record has any."""
    for record in records:
        for result in record.result:
            if call_id in result.calls and len(result.values) in (0, len(call.values)):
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
        callers=min(len(calls), CALLERS_MAX),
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
