"""The record in which a member states how far it is. Nobody can verify it.

A member's *plan* is the number of steps that it is going to take in a planned run. Its *position*
is the fraction of that plan that it has taken. In an open-ended run there are no plans, and a
member without a record is training.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX
from p2pnode.protocols.wire.fields import Cap, exactly
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import STEPS_MAX

LEDGER_BYTES_MAX = 32
# A record has room for one call, and for one result that lists a full roster.
MEAN_VALUES_MAX = 384
VALUE_BYTES = 8
CALLERS_MAX = 256
NON_FINITE_CALLS_MAX = 16
CALL_ID_BYTES = 8
LAYOUT_BYTES = 8
ACTIVITIES = tuple(Activity)

Values = Annotated[bytes, Cap(MEAN_VALUES_MAX * VALUE_BYTES)]  # Big-endian 64-bit floats.
CallId = Annotated[bytes, exactly(CALL_ID_BYTES)]


@dataclass(frozen=True, slots=True)
class Call:
    """A call of the collective `mean`, in which its author waits.

    Attributes:
        id: The first bytes of the author's key, followed by random bytes.
        layout: Calls match only if this is equal.
        span: The author's steps since its previous call.
        weight: One value.
    """

    id: CallId
    layout: Annotated[bytes, exactly(LAYOUT_BYTES)]
    span: Annotated[int, Cap(STEPS_MAX, minimum=1)]
    weight: Annotated[bytes, exactly(VALUE_BYTES)]
    values: Values = field(repr=False)


@dataclass(frozen=True, slots=True)
class Result:
    """The answer to some calls.

    Attributes:
        values: Their weighted mean, or nothing if no call had any weight.
        is_unanimous: True if they all had the same values.
        non_finite: The first of the calls with a value that was left out, such as NaN.
    """

    calls: Annotated[tuple[CallId, ...], Cap(CALLERS_MAX)]
    values: Values = field(repr=False)
    is_unanimous: bool
    non_finite: Annotated[tuple[CallId, ...], Cap(NON_FINITE_CALLS_MAX)] = ()


@dataclass(frozen=True, slots=True)
class ProgressRecord:
    """What a member states about its training.

    Attributes:
        activity: An index of `ACTIVITIES`.
        plan: 0 if it has none.
        is_finished: True if it takes no further step in this run.
        ledger: Its `shared_digest`, once it has published its last update and waits for no steps.
        is_frozen: True if that ledger no longer changes.
        has_left: True if its node has stopped.
        call: The call in which it waits, if any.
        result: The latest result that it has decided, until all callers have received it.
        dropped_steps: Those of its steps that it has discarded instead of publishing them.
        is_daemon: True if it trains a task, and so makes no calls.
        is_private: True if it has a privacy budget, and so its calls have no weight.
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)] = 0
    name: Annotated[str, Cap(NAME_BYTES_MAX)] = ""
    activity: Annotated[int, Cap(len(ACTIVITIES) - 1)] = 0
    plan: Annotated[int, Cap(STEPS_MAX)] = 0
    steps: Annotated[int, Cap(STEPS_MAX)] = 0
    is_finished: bool = False
    ledger: Annotated[bytes, Cap(LEDGER_BYTES_MAX)] = b""
    is_frozen: bool = False
    has_left: bool = False
    call: Annotated[tuple[Call, ...], Cap(1)] = ()
    result: Annotated[tuple[Result, ...], Cap(1)] = ()
    dropped_steps: Annotated[int, Cap(STEPS_MAX)] = 0
    is_daemon: bool = False
    is_private: bool = False

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one progress."""
        return b""

    @property
    def position(self) -> float:
        """It exceeds 1 if the plan was too short."""
        return self.steps / self.plan if self.plan else 0.0

    @property
    def next_position(self) -> float:
        """The position after the step that the member may be taking now."""
        return (self.steps + 1) / self.plan if self.plan else 0.0

    @property
    def is_stepping(self) -> bool:
        """True if the member has a plan, and has not finished."""
        return bool(self.plan) and not self.is_finished

    @property
    def trains(self) -> bool:
        """False for a member that publishes no updates."""
        return ACTIVITIES[self.activity] is not Activity.EVALUATING
