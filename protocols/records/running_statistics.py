"""Pool the members' running statistics, such as BatchNorm's, and decide when they are frozen.

A member publishes the means and variances that its training has measured, in parts that are
independent of each other. All members compute the shared model's statistics from the same records.

Halfway through a planned run, each member publishes a *final* record. Once those have arrived, the
layers are *frozen*: training normalizes with the pooled statistics, and nobody measures any more.
Only then is the members' mean loss the loss on all data, so that drift can be corrected.

An open-ended run has no half. There, a member publishes its final record once it has lasting drift,
or sees another's, and all freeze once every current record is final. So a lone creator and a swarm
with IID data go on measuring, until a member with other data arrives, or a device's data change.

A freeze is for good. A frozen layer is an affine map, and the weights around it adapt to later
members and data, as they do in a model without normalization.

In a mode without a ledger, a member measures after each merge, and nothing is frozen. It only
serves its model with the pooled statistics, and only if the model is not far behind. In an open
swarm it needs three records, so that no stranger can move the median alone.

Source: Zhong et al. 2023, "Making Batch Normalization Great in Federated Deep Learning", arXiv
2303.06530.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high
from typing import Annotated, ClassVar

import numpy as np
from numpy.typing import NDArray

from p2pnode.protocols.api.effects import StatisticsPooled
from p2pnode.protocols.api.events import Event, Merged, Pause, PauseReason, StepsTaken
from p2pnode.protocols.api.jobs import Drift, PooledStatistics
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.store import VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, malformed
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import RECORD_TAG_BYTES, RECORD_VECTOR_BYTES_MAX, RecordKind

# Of the plan. Both an earlier and a later freeze cost accuracy, and a model that is still
# learning fast can diverge if it is frozen.
FREEZE_AT = 0.5
# No record is published in this part of a plan, so that its first refit finds the same statistics
# at all members. The fitted layer would otherwise learn to tell the members apart.
QUIET_PART = (0.22, 0.29)
# At PyTorch's default momentum, statistics then hold only 4 % of their initial values.
FREEZE_STEPS_MIN = 30
FINALS_MIN = 2  # Of an open-ended run, so that no member freezes the others at its own values.
# In a planned run, final records are awaited until the ledger has grown by this factor.
FREEZE_DELAY = 1.2
# A record is stale once the ledger has grown by this factor, and newer ones exist.
STALE_GROWTH = 1.25
# A member publishes again once the ledger has grown by this factor, or it has published this much.
REFRESH_GROWTH = 1.1
UPDATE_BYTES_PER_RECORD_BYTE = 5
NUMBERS_PER_STEP = 64  # Leaves numbers for the merges that follow the last step.
OPEN_AUTHORS_MIN = 3
STALE_STEPS = 200  # Without a merge, in a mode without a ledger.
OUTDATED_GROWTH = 2  # Statistics of models that are this many times as old don't fit.

CHANNEL_BYTES = 8  # A mean and a variance; see `PooledStatistics`.
PART_BYTES = 1024 * CHANNEL_BYTES
TABLE_PARTS_MAX = RECORD_VECTOR_BYTES_MAX // RECORD_TAG_BYTES
AUTHORS_MAX = 32  # Of each part. A sample of this size stands for a larger swarm.
PARTS_MAX = 128  # ResNet-50 needs 26.
CHANNELS_MAX = PARTS_MAX * PART_BYTES // CHANNEL_BYTES


@dataclass(frozen=True, slots=True)
class MeasuredPart:
    """A slice of the running statistics that `author` has measured.

    Attributes:
        number: The number of entries in its ledger at that time, or else its model's age times
            `NUMBERS_PER_STEP`.
        is_final: True if it was measured for the freeze.
    """

    author: PeerId
    index: Annotated[int, Cap(PARTS_MAX - 1)]
    number: Annotated[int, Cap(VERSION_MAX)]
    is_final: bool
    values: Annotated[bytes, Cap(PART_BYTES)] = field(repr=False)

    @property
    def slot(self) -> bytes:
        """See `Record`."""
        return bytes([self.index])

    @property
    def rank(self) -> tuple[bool, int, PeerId]:
        """A full table keeps the highest, so that all members keep the same."""
        return self.is_final, self.number, self.author

    def is_fresh(self, entries: int) -> bool:
        """Return True if it still counts in a ledger with this many entries."""
        return self.is_final or STALE_GROWTH * self.number >= entries


RUNNING_STATISTICS = RecordType(
    kind=RecordKind.RUNNING_STATISTICS,
    decoder=RecordDecoder(MeasuredPart),
    capacity=lambda limits: TABLE_PARTS_MAX,
    per_answer=32,
)


@dataclass(frozen=True, slots=True)
class RunningStatisticsSettings:
    """Settings of `RunningStatisticsMode`.

    Attributes:
        channels: The number of channels whose running statistics are shared, up to `CHANNELS_MAX`.
        has_ledger: False in a mode that exchanges models.
    """

    mode: ClassVar[str] = "running_statistics"

    channels: int = 1
    has_ledger: bool = True


def pool(measurements: Sequence[bytes]) -> bytes:
    """Return the statistics of all members' data, in the format of `PooledStatistics`.

    This is the law of total variance, with medians for the means over members, so that a minority
    can't corrupt the result. Equal measurements are returned unchanged.
    """
    values = np.stack([_unpack(each) for each in measurements]).astype(np.float64)
    means = values[..., 0]
    variances = values[..., 1]
    mean = np.median(means, axis=0)
    variance = np.median(variances + (means - mean) ** 2, axis=0).clip(max=np.finfo("f4").max)
    return np.stack([mean, variance], axis=1).astype("<f4").tobytes()


class RunningStatisticsMode(RecordStore[MeasuredPart]):
    """Publishes this node's running statistics, and keeps `ModelState.statistics` up to date."""

    events: frozenset[type] = frozenset({StepsTaken, Merged, Pause})

    def __init__(self, settings: RunningStatisticsSettings, context: ModeContext) -> None:
        super().__init__(RUNNING_STATISTICS, context)
        self._model = context.model
        self._has_ledger = settings.has_ledger
        self._announced: PooledStatistics | None = None  # The trainer may have a checkpoint's.
        self._size_bytes = settings.channels * CHANNEL_BYTES
        self._num_parts = math.ceil(self._size_bytes / PART_BYTES)
        self._authors_max = min(AUTHORS_MAX, TABLE_PARTS_MAX // self._num_parts - 1)
        self._unpublished = b""
        self._number = 0  # Of this node's last record.
        self._update_bytes = 0  # Published since then.
        # For each part, the records that were pooled last, and the result.
        self._pooled: list[tuple[list[MeasuredPart], bytes]] = [([], b"")] * self._num_parts
        self._seen: object = None  # `_circumstances` at the last update, unless records have come.
        self.restore(context.saved.statistics)
        self._update(context.now)

    def on_event(self, event: Event, turn: Turn) -> None:
        """Publish the statistics of a round if they are due."""
        match event:
            case StepsTaken():
                self._update_bytes += len(event.codes)
                if event.statistics and _is_valid(event.statistics):
                    self._unpublished = event.statistics
                    is_final = event.may_freeze and self._is_final_due(event)
                    if is_final or (self._is_record_due and not self._is_quiet(event.steps)):
                        self._publish_own(turn.now, is_final=is_final)
            case Merged(statistics=values) if values and _is_valid(values):
                self._update_bytes += event.size
                self._unpublished = values
                if self._is_record_due:
                    self._publish_own(turn.now)
            case Pause(paused=True) if event.reason is not PauseReason.WAITING:
                self._publish_own(turn.now)
        self._update(turn.now)
        self._announce(turn)

    def accepts(self, record: MeasuredPart) -> bool:
        size = min(PART_BYTES, self._size_bytes - record.index * PART_BYTES)
        if not size or len(record.values) != size or not _is_valid(record.values):
            raise malformed("running statistics of the wrong size, or out of range")
        if record.is_final and not self._has_ledger:
            raise malformed("final running statistics in a mode that never freezes them")
        better = sum(part.rank > record.rank for part in self._parts(record.index))
        return better < self._authors_max and not self._model.pace.is_frozen

    def on_received(self, record: MeasuredPart, turn: Turn) -> None:
        self._drop_surplus(record.index)

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._seen = None

    @property
    def deadline(self) -> float:
        return super().deadline if self._seen == self._circumstances else self._context.now

    def tick(self, turn: Turn) -> None:
        if self._seen != self._circumstances:
            self._update(turn.now)
        self._announce(turn)
        super().tick(turn)

    def _announce(self, turn: Turn) -> None:
        """With a ledger, its jobs carry the statistics."""
        model = self._model
        if not self._has_ledger and model.statistics != self._announced:
            self._announced = model.statistics
            turn.add(StatisticsPooled(model.statistics))

    def save(self, state: SavedState, now: float) -> SavedState:
        return replace(state, statistics=self.signed_records())

    # This node's record

    @property
    def _position(self) -> int:
        """The `MeasuredPart.number` of a measurement that is taken now."""
        model = self._model
        return min(VERSION_MAX, model.entries if self._has_ledger else model.age * NUMBERS_PER_STEP)

    @property
    def _is_record_due(self) -> bool:
        is_cheap = self._update_bytes >= UPDATE_BYTES_PER_RECORD_BYTE * self._size_bytes
        return is_cheap or self._position >= REFRESH_GROWTH * self._number

    def _is_quiet(self, steps: int) -> bool:
        first, last = QUIET_PART
        plan = self._model.pace.plan
        return self._number > 0 and first * plan <= steps < last * plan

    def _is_final_due(self, event: StepsTaken) -> bool:
        pace = self._model.pace
        if not pace.plan:
            # One record is enough, because an odd member is the only one to measure its drift.
            is_wanted = event.drift is Drift.AWAITS_FREEZE or bool(self._finals(0))
            return is_wanted and event.steps >= FREEZE_STEPS_MIN
        if not pace.partners:
            return False  # A member that trains alone has nothing to gain from the freeze.
        return event.steps >= max(FREEZE_AT * pace.plan, FREEZE_STEPS_MIN) or self._has_quorum(0)

    def _publish_own(self, now: float, *, is_final: bool = False) -> None:
        """Publish the latest measurement, unless the freeze has overtaken it."""
        values = self._unpublished
        self._unpublished = b""
        own = self.records_of(self._me)
        has_final = any(part.is_final for part in own)
        if not values or self._is_too_late(has_final=has_final):
            return
        is_final |= has_final
        number = min(max([self._position, *(part.number + 1 for part in own)]), VERSION_MAX)
        for index in range(self._num_parts):
            piece = values[index * PART_BYTES : (index + 1) * PART_BYTES]
            self.publish(MeasuredPart(self._me, index, number, is_final, piece), now)
            self._drop_surplus(index)
        self._number = number
        self._update_bytes = 0

    def _is_too_late(self, *, has_final: bool) -> bool:
        if self._model.statistics.is_frozen:
            return True
        if not self._model.pace.plan:
            return False  # A final record is renewed, because the others' may never come.
        return has_final or self._is_overdue(0)

    # The table

    def _parts(self, index: int) -> list[MeasuredPart]:
        slot = bytes([index])
        return [slots[slot].record for slots in self.table.values() if slot in slots]

    def _finals(self, index: int) -> list[MeasuredPart]:
        return [part for part in self._parts(index) if part.is_final]

    def _drop_surplus(self, index: int) -> None:
        for part in sorted(self._parts(index), key=lambda part: part.rank)[: -self._authors_max]:
            self.discard(part.author, part.slot)
        self._seen = None

    # The shared model's statistics

    @property
    def _circumstances(self) -> object:
        """All that `_update` depends on, besides the records."""
        pace = self._model.pace
        return self._position, pace.partners, pace.has_stopped, pace.have_all_stopped

    def _update(self, now: float) -> None:
        model = self._model
        if model.pace.has_stopped:
            self._publish_own(now)
        self._seen = self._circumstances
        indices = range(self._num_parts)
        is_frozen = model.statistics.is_frozen or all(map(self._is_complete, indices))
        chosen = [self._choose(index) for index in indices]
        if not all(chosen):
            if not (self._has_ledger or model.pace.is_frozen):
                model.statistics = PooledStatistics()
            return
        for index, parts in enumerate(chosen):
            if parts != self._pooled[index][0]:
                self._pooled[index] = parts, pool([part.values for part in parts])
        # A member that trains alone has newer statistics than its record.
        is_alone = all(part.author == self._me for parts in chosen for part in parts)
        is_needed = is_frozen or model.pace.has_stopped or model.pace.partners or not is_alone
        may_keep_model = model.pace.plan and model.statistics.values  # That needs them too.
        values = b"".join(each for _, each in self._pooled) if is_needed or may_keep_model else b""
        statistics = PooledStatistics(values, is_frozen)
        if statistics != model.statistics:
            model.statistics = statistics

    def _choose(self, index: int) -> list[MeasuredPart]:
        """Return the records to pool. They are the same for all with the same table and ledger."""
        parts = self._parts(index)
        if not self._has_ledger:
            return self._choose_by_age(parts)
        # A number beyond the ledger would make all other records stale.
        newest = min(self._model.entries, max((part.number for part in parts), default=0))
        fresh = [part for part in parts if part.is_fresh(newest)]
        finals = self._finals(index)
        return finals if 2 * len(finals) >= len(fresh) else fresh

    def _choose_by_age(self, parts: Sequence[MeasuredPart]) -> list[MeasuredPart]:
        """All that have stopped choose the same. A minority can't make the others stale."""
        usual = median_high([part.number for part in parts] or [0])
        fresh = [part for part in parts if part.is_fresh(usual)]
        newest = max((part.number for part in parts), default=0)
        lead_max = min((STALE_GROWTH - 1) * newest, STALE_STEPS * NUMBERS_PER_STEP)
        if self._position - newest > lead_max:  # This member trains on alone.
            return []
        is_too_old = OUTDATED_GROWTH * self._position < usual
        if is_too_old and not self._model.pace.have_all_stopped:
            return []
        is_enough = len(fresh) >= OPEN_AUTHORS_MIN or not self._context.members.is_open
        return fresh if is_enough else []

    @property
    def _expected(self) -> int:
        """The number of final records that make a part complete in a planned run."""
        return min(self._authors_max, 1 + len(self._model.pace.partners))

    def _has_quorum(self, index: int) -> bool:
        return 2 * len(self._finals(index)) >= self._expected

    def _is_overdue(self, index: int) -> bool:
        numbers = [part.number for part in self._finals(index)]
        return self._has_quorum(index) and self._model.entries > FREEZE_DELAY * median_high(numbers)

    def _is_complete(self, index: int) -> bool:
        finals = len(self._finals(index))
        if self._model.pace.plan:
            return finals >= self._expected or self._is_overdue(index)
        # A member that trains renews its record before that becomes stale.
        current = sum(part.is_fresh(self._model.entries) for part in self._parts(index))
        return finals >= max(FINALS_MIN, current)


def _unpack(values: bytes) -> NDArray[np.float32]:
    return np.frombuffer(values, dtype="<f4").reshape(-1, 2)


def _is_valid(values: bytes) -> bool:
    array = _unpack(values)
    return bool(np.isfinite(array).all() and (array[:, 1] >= 0).all())
