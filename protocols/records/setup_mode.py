"""Record the setup of a run's starter, and refuse to train with a setup that is far from it.

Each member checks only itself, at a start, and publishes no update until then. So no record can
stop a member while it publishes. A refused member states that in a record, from which the others
learn of it. It withdraws the record when it has been repaired.

A loop knows its setup only after a few steps, so members may have to wait for the starter's record.
They keep training meanwhile. If the starter does not train, or the wait is in vain, another member
states the run's setup instead. Of several such records, the first in the roster counts.
"""

import math
import struct
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Annotated, ClassVar

from p2pnode.protocols.api.effects import SetupChecked
from p2pnode.protocols.api.events import Event, SetupMeasured, StepsTaken
from p2pnode.protocols.api.model_state import SetupCheck
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.setup import RefusedMember, Setup, differ_greatly
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.encoding.classes import class_hashes, moved_class
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, exactly, malformed
from p2pnode.protocols.wire.identity import PeerId, display_name, peer_text
from p2pnode.protocols.wire.messages import CLASSES_BYTES_MAX, RecordKind, truncate_text
from p2pnode.protocols.wire.quoting import quote

# The wait for the run's setup. A planned run's starter keeps pace, but its first step may be slow.
WAIT_S = 5.0
PLANNED_WAIT_S = 300.0
WAIT_FRACTION = 0.1  # Of a plan. It exceeds a member's lead plus the steps that a loop measures.
WAIT_STEPS_MIN = 4

_FIGURES = struct.Struct(">dd")


class Statement(IntEnum):
    """What a record states about its author."""

    SETS_RUN = 0  # Its setup is the run's.
    ABSTAINS = 1  # It has started the run, but does not train.
    RATE_REFUSED = 2
    SCALE_REFUSED = 3
    PASSED = 4  # It is published only to replace an earlier record.
    CLASSES_REFUSED = 5


_REFUSALS = (Statement.RATE_REFUSED, Statement.SCALE_REFUSED, Statement.CLASSES_REFUSED)


@dataclass(frozen=True, slots=True)
class SetupRecord:
    """A member's `Setup`. `figures` are its rate and its rounded scale, as 64-bit floats.

    Of its classes, it has only the `class_hashes`.
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    statement: Statement
    optimizer: Annotated[str, Cap(NAME_BYTES_MAX)]
    figures: Annotated[bytes, exactly(_FIGURES.size)]
    classes: Annotated[bytes, Cap(CLASSES_BYTES_MAX)] = b""

    @property
    def slot(self) -> bytes:
        """See `Record`. A member has one setup."""
        return b""

    @property
    def setup(self) -> Setup:
        """The decoded facts."""
        rate, input_scale = _FIGURES.unpack(self.figures)
        return Setup(optimizer=self.optimizer, rate=rate, input_scale=input_scale)


SETUP = RecordType(
    kind=RecordKind.SETUP,
    decoder=RecordDecoder(SetupRecord),
    capacity=lambda limits: limits.members_max - 1,
    per_answer=32,
    is_flooded=True,
)


@dataclass(frozen=True, slots=True)
class SetupSettings:
    """This node's part in the check.

    Attributes:
        name: An overlong name is truncated.
        is_starter: True if it has started the run.
        repeats: True if it is compared even though it has published in an earlier start.
        trains: False if it publishes no updates.
        check_setup: If False, it is never refused.
    """

    mode: ClassVar[str] = "setup"

    name: str = ""
    is_starter: bool = False
    repeats: bool = False
    trains: bool = True
    check_setup: bool = True


@dataclass(frozen=True, slots=True)
class SetupStatus:
    """The other members that were refused and have not returned, and whether this node was."""

    refused: tuple[RefusedMember, ...] = ()
    was_refused: bool = False


class SetupMode(RecordStore[SetupRecord]):
    """Applies the rules in the module docstring, and writes `ModelState.setup_check`."""

    events: frozenset[type] = frozenset({SetupMeasured, StepsTaken})

    def __init__(self, settings: SetupSettings, context: ModeContext) -> None:
        super().__init__(SETUP, context)
        self._settings = settings
        self._model = context.model
        self._setup: Setup | None = None
        self._statement: Statement | None = None  # None until the decision.
        self._waits_until = math.inf
        is_due = settings.repeats or not context.model.has_published
        self._compares = settings.trains and settings.check_setup and is_due
        if self._compares and not settings.is_starter:
            self._model.setup_check = SetupCheck.PENDING
        self.restore(context.saved.setups)
        if settings.is_starter and not settings.trains:
            self._state(Statement.ABSTAINS, context.now)

    def on_event(self, event: Event, turn: Turn) -> None:
        """Record this node's setup, or how far it has trained without a decision."""
        if self._statement is not None or not self._settings.trains:
            return
        plan = self._model.pace.plan
        match event:
            case SetupMeasured(setup, may_wait):
                self._setup = setup
                wait_s = PLANNED_WAIT_S if plan else WAIT_S
                self._waits_until = min(self._waits_until, turn.now + (wait_s if may_wait else 0))
            case StepsTaken(steps=steps) if plan and self._setup is not None:
                if steps >= max(WAIT_STEPS_MIN, WAIT_FRACTION * plan):
                    self._waits_until = turn.now
        self._decide(turn)

    def accepts(self, record: SetupRecord) -> bool:
        if not all(0 <= figure < math.inf for figure in _FIGURES.unpack(record.figures)):
            raise malformed("a setup that is negative or not finite")
        return True

    def on_received(self, record: SetupRecord, turn: Turn) -> None:
        if self._statement is None:
            if self._compares and record.statement is Statement.SETS_RUN:  # Also for a starter.
                self._model.setup_check = SetupCheck.PENDING
            self._decide(turn)
        elif record.author == self._me:  # It is from an earlier start.
            self._state(self._statement, turn.now)

    @property
    def deadline(self) -> float:
        return min(super().deadline, self._waits_until)

    def tick(self, turn: Turn) -> None:
        if turn.now >= self._waits_until:
            self._decide(turn)
        super().tick(turn)

    def save(self, state: SavedState, now: float) -> SavedState:
        return replace(state, setups=self.signed_records())

    # The decision

    def _decide(self, turn: Turn) -> None:
        setup = self._setup
        if setup is None:
            return
        run = self._run_record()
        if run is not None:
            statement = _compare(setup, run) if self._compares else Statement.PASSED
        elif self._speaks_for_run:
            statement = Statement.SETS_RUN
        elif not self._compares or setup == Setup():
            statement = Statement.PASSED
        elif turn.now >= self._waits_until:
            statement = Statement.SETS_RUN
        else:
            return

        self._waits_until = math.inf
        self._state(statement, turn.now)
        difference = ""
        if run is not None and statement in _REFUSALS:
            difference = _describe_difference(statement, setup, run)
        self._model.setup_check = SetupCheck.FAILED if difference else SetupCheck.PASSED
        turn.add(SetupChecked(difference))

    def _records(self, *statements: Statement) -> list[SetupRecord]:
        records = (each for author in sorted(self.table) for each in self.records_of(author))
        return [record for record in records if record.statement in statements]

    def _run_record(self) -> SetupRecord | None:
        ranks = {peer: rank for rank, peer in enumerate(self._context.members.members)}
        records = self._records(Statement.SETS_RUN)
        return min(records, key=lambda record: ranks.get(record.author, math.inf), default=None)

    @property
    def _speaks_for_run(self) -> bool:
        is_first = all(self._me < partner for partner in self._model.pace.partners)
        return self._settings.is_starter or (is_first and bool(self._records(Statement.ABSTAINS)))

    def _state(self, statement: Statement, now: float) -> None:
        """Publish a record, unless the others need none, or it would replace the run's setup."""
        self._statement = statement
        previous = next(iter(self.records_of(self._me)), None)
        if previous is None and statement is Statement.PASSED:
            return
        if previous is not None and previous.statement is Statement.SETS_RUN:
            return
        setup = self._setup or Setup()
        record = SetupRecord(
            author=self._me,
            number=0 if previous is None else min(previous.number + 1, VERSION_MAX),
            name=truncate_text(self._settings.name, NAME_BYTES_MAX),
            statement=statement,
            optimizer=truncate_text(setup.optimizer, NAME_BYTES_MAX),
            figures=_FIGURES.pack(setup.rate, _round_to_power_of_two(setup.input_scale)),
            classes=class_hashes(setup.classes) if statement is Statement.SETS_RUN else b"",
        )
        self.publish(record, now)

    def status(self) -> SetupStatus:
        """Return the refusals that the members have stated."""
        records = self._records(*_REFUSALS)
        if not records or (run := self._run_record()) is None:
            return SetupStatus()
        refused = (
            RefusedMember(
                id=peer_text(record.author),
                name=quote(display_name(record.name, record.author)),
                difference=_describe_difference(record.statement, record.setup, run),
            )
            for record in records
            if record.author != self._me
        )
        was_refused = any(record.author == self._me for record in records)
        return SetupStatus(tuple(refused), was_refused)


def _compare(own: Setup, record: SetupRecord) -> Statement:
    run = record.setup
    if moved_class(own.classes, record.classes):
        return Statement.CLASSES_REFUSED
    if own.optimizer == run.optimizer and differ_greatly(own.rate, run.rate):
        return Statement.RATE_REFUSED
    if differ_greatly(own.input_scale, run.input_scale):
        return Statement.SCALE_REFUSED
    return Statement.PASSED


def _describe_difference(refusal: Statement, own: Setup, run: SetupRecord) -> str:
    starter = quote(display_name(run.name, run.author))
    if refusal is Statement.CLASSES_REFUSED:
        if moved := moved_class(own.classes, run.classes):
            name, label, run_label = moved
            return (
                f"`dataset.classes` has {quote(name)!r} at position {label}, "
                f"but that of {starter}, who started the run, at position {run_label}"
            )
        return "`dataset.classes` are in another order than the run's"
    but = f"but {starter} has set the run's to"
    if refusal is Statement.RATE_REFUSED:
        return f"base learning rate is {own.rate:.3g}, {but} {run.setup.rate:.3g}"
    return (
        f"inputs have a root mean square of about {own.input_scale:.3g}, "
        f"{but} about {run.setup.input_scale:.3g}"
    )


def _round_to_power_of_two(scale: float) -> float:
    """The scale comes from local data, so peers learn only its magnitude."""
    return math.exp2(round(math.log2(scale))) if scale else 0.0
