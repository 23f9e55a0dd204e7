"""The record in which a member states how far it is. Nobody can verify it.

A member's *plan* is the number of steps that it is going to take in a planned run. Its *position*
is the fraction of that plan that it has taken. In an open-ended run there are no plans, and a
member without a record is training.
"""

import math
from dataclasses import dataclass, field
from typing import Annotated

from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.api.phases import EndReason
from p2pnode.protocols.records.store import NAME_BYTES_MAX, TAG_BYTES, VERSION_MAX
from p2pnode.protocols.wire.fields import Cap, exactly
from p2pnode.protocols.wire.identity import START_BYTES, PeerId
from p2pnode.protocols.wire.limits import NEIGHBORS_MAX, STEPS_MAX
from p2pnode.protocols.wire.messages import RunKind

LEDGER_BYTES_MAX = 32
# A record has room for one call, one result that lists a full roster, and the releases.
MEAN_VALUES_MAX = 256
RELEASES_MAX = 64
VALUE_BYTES = 8
CALLERS_MAX = 256
NON_FINITE_CALLS_MAX = 16
CALL_ID_BYTES = 8
CALL_DIGEST_BYTES = 16
COPY_MS_MAX = (1 << 32) - 1
LAYOUT_BYTES = 8
START_MAX = (1 << 32) - 1
POSITION_UNITS = 1 << 40  # In a whole plan.
ACTIVITIES = tuple(Activity)
# Positions this close are equal. They are ratios of integers, in floating point.
EPSILON = 1e-12

Values = Annotated[bytes, Cap(MEAN_VALUES_MAX * VALUE_BYTES)]  # Big-endian 64-bit floats.
CallId = Annotated[bytes, exactly(CALL_ID_BYTES)]
Layout = Annotated[bytes, exactly(LAYOUT_BYTES)]
Steps = Annotated[int, Cap(STEPS_MAX)]
Span = Annotated[int, Cap(STEPS_MAX, minimum=1)]
Tag = Annotated[bytes, exactly(TAG_BYTES)]


def convert_steps(steps: int, *, old_plan: int, plan: int) -> int:
    """Return the steps at the same position of another plan."""
    return min(STEPS_MAX, steps * plan // old_plan) if old_plan and plan else steps


@dataclass(frozen=True, slots=True)
class Call:
    """A collective call, such as `mean`, in which its author waits.

    Attributes:
        id: The author's tag, followed by random bytes.
        layout: Calls match only if this is equal.
        span: The author's steps since its previous call.
        weight: One value.
        values: Or a digest, which has no weight.
        is_open: True while its author has only arrived, and that digest is still to come.
    """

    id: CallId
    layout: Layout
    span: Span
    weight: Annotated[bytes, exactly(VALUE_BYTES)]
    values: Values = field(repr=False)
    is_open: bool = False


@dataclass(frozen=True, slots=True)
class Question:
    """Asks `member` for the result of a call that the author may be repeating; see `Call`."""

    id: CallId
    layout: Layout
    span: Span
    member: Tag


@dataclass(frozen=True, slots=True)
class Result:
    """The answer to some calls, or to a question.

    Attributes:
        values: Their weighted mean, or nothing if no call had any weight.
        is_unanimous: True if they all had the same values.
        callers: The number of calls behind it. 0 if the result of an earlier call is unknown.
        non_finite: The first of the calls with a value that was left out, such as NaN.
    """

    calls: Annotated[tuple[CallId, ...], Cap(CALLERS_MAX)]
    values: Values = field(repr=False)
    is_unanimous: bool
    callers: Annotated[int, Cap(CALLERS_MAX)]
    non_finite: Annotated[tuple[CallId, ...], Cap(NON_FINITE_CALLS_MAX)] = ()


@dataclass(frozen=True, slots=True)
class Release:
    """A person's decision to go on without `member`. The other fields describe it at that time."""

    member: Tag
    counted_steps: Steps
    steps: Steps
    is_catching_up: bool


@dataclass(frozen=True, slots=True)
class ProgressRecord:
    """What a member states about its training.

    Attributes:
        activity: An index of `ACTIVITIES`.
        plan: 0 if it has none.
        ledger: Its `shared_digest`, once it has published its last update and waits for no steps.
        is_frozen: True if that ledger no longer changes.
        has_left: True if its node has stopped.
        call: The call in which it waits, if any.
        result: The latest result that it has decided, until all callers have received it.
        dropped_steps: Those of its steps that it has discarded instead of publishing them.
        is_daemon: True if it trains a task, and has no script.
        is_private: True if it has a privacy budget, and so its calls have no weight.
        start: Differs after each restart.
        published_steps: The steps that its updates cover, including those that it has missed.
        missed_steps: The steps that it has skipped or discarded, because the run was past them.
        run_position_units: See `run_position`.
        question: Takes the place of `call`, until it knows that the call is no repetition.
        releases: See `attendance`.
        waives_newcomers: True if a person has decided not to wait for members that never came.
        ends_run: True if it has ended an open-ended run, which only the swarm's creator can do.
        log: The id of its current log, without the author's key; see `transit`.
        entries: The number of entries that it has published there.
        awaits_updates: True if an update is in transit to it.
        is_successor: True if it has come with the checkpoint of a member that it replaces.
        neighbors: The members to which it has sent this record, so that nobody else has to.
        copy_ms: How long its uplink takes for one copy of an update, or 0; see `routes`.
        has_stopped_sharing: True while it neither sends nor takes gradients; see `gradients`.
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)] = 0
    name: Annotated[str, Cap(NAME_BYTES_MAX)] = ""
    activity: Annotated[int, Cap(len(ACTIVITIES) - 1)] = 0
    plan: Steps = 0
    steps: Steps = 0
    end_reason: EndReason = EndReason.NONE
    ledger: Annotated[bytes, Cap(LEDGER_BYTES_MAX)] = b""
    is_frozen: bool = False
    has_left: bool = False
    call: Annotated[tuple[Call, ...], Cap(1)] = ()
    result: Annotated[tuple[Result, ...], Cap(1)] = ()
    dropped_steps: Steps = 0
    is_daemon: bool = False
    is_private: bool = False
    start: Annotated[int, Cap(START_MAX)] = 0
    published_steps: Steps = 0
    missed_steps: Steps = 0
    run_position_units: Annotated[int, Cap(POSITION_UNITS)] = 0
    question: Annotated[tuple[Question, ...], Cap(1)] = ()
    releases: Annotated[tuple[Release, ...], Cap(RELEASES_MAX)] = ()
    waives_newcomers: bool = False
    ends_run: bool = False
    log: Annotated[bytes, Cap(START_BYTES)] = b""
    entries: Steps = 0
    awaits_updates: bool = False
    is_successor: bool = False
    neighbors: Annotated[tuple[Tag, ...], Cap(NEIGHBORS_MAX)] = ()
    copy_ms: Annotated[int, Cap(COPY_MS_MAX)] = 0
    has_stopped_sharing: bool = False

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one progress."""
        return b""

    @property
    def kind(self) -> RunKind:
        """The kind of run that the member needs."""
        return RunKind.of(plan=self.plan, trains=self.trains)

    @property
    def position(self) -> float:
        """It exceeds 1 if the plan was too short."""
        return self.steps / self.plan if self.plan else 0.0

    @property
    def next_position(self) -> float:
        """The position after the step that the member may be taking now."""
        return (self.steps + 1) / self.plan if self.plan else 0.0

    @property
    def run_position(self) -> float:
        """The run's position, as the member has seen it; see `pace`."""
        return self.run_position_units / POSITION_UNITS

    @property
    def counted_steps(self) -> int:
        """The steps that the member has published itself."""
        return max(0, self.published_steps - self.missed_steps)

    def step_at(self, position: float) -> int:
        """Return the member's number of steps at a fraction of its plan."""
        return math.floor((position + EPSILON) * self.plan)

    def first_step(self, run_position: float) -> int:
        """Return the step up to which the member's steps are repeated or missed."""
        return max(self.published_steps, self.step_at(run_position))

    @property
    def is_finished(self) -> bool:
        """True if the member takes no further step in this run."""
        return self.end_reason is not EndReason.NONE

    @property
    def makes_calls(self) -> bool:
        """True if the member takes part in `mean`."""
        return not self.is_daemon and self.end_reason is not EndReason.MISSED

    @property
    def is_stepping(self) -> bool:
        """True if the member has a plan, and has not finished."""
        return bool(self.plan) and not self.is_finished

    @property
    def trains(self) -> bool:
        """False for a member that publishes no updates."""
        return ACTIVITIES[self.activity] is not Activity.EVALUATING
