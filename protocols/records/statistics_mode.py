"""Replicate each member's latest `Statistics`.

Statistics may exceed a frame, so their author splits them into *parts* and signs each. They take
effect once all parts have arrived; until then, the previous statistics stay. Nothing is written to
disk.
"""

from dataclasses import dataclass, field
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, PublishStatistics
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.statistics import STATISTICS_BYTES_MAX, Statistics
from p2pnode.protocols.records.store import NAME_BYTES_MAX, VERSION_MAX, RecordStore, RecordType
from p2pnode.protocols.wire.fields import Cap, RecordDecoder, malformed
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import (
    RECORD_TAG_BYTES,
    RECORD_VECTOR_BYTES_MAX,
    RecordKind,
    truncate_text,
)

PART_BYTES = 8 * 1024
PARTS_MAX = STATISTICS_BYTES_MAX // PART_BYTES  # Per record.
# The parts of all other authors: what a version vector can list beside our own. That is 8 MB.
TABLE_PARTS_MAX = RECORD_VECTOR_BYTES_MAX // RECORD_TAG_BYTES - PARTS_MAX


@dataclass(frozen=True, slots=True)
class StatisticsPart:
    """A slice of the encoded `Statistics` that `author` has published.

    Attributes:
        number: Increases with each record of that author.
        name: The author's name, for displays.
    """

    author: PeerId
    number: Annotated[int, Cap(VERSION_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    index: Annotated[int, Cap(PARTS_MAX - 1)]
    num_parts: Annotated[int, Cap(PARTS_MAX, minimum=1)]
    data: Annotated[bytes, Cap(PART_BYTES)] = field(repr=False)

    @property
    def slot(self) -> bytes:
        """See `Record`."""
        return bytes([self.index])


STATISTICS = RecordType(
    kind=RecordKind.STATISTICS,
    decoder=RecordDecoder(StatisticsPart),
    capacity=lambda limits: TABLE_PARTS_MAX,
    per_answer=16,
)


@dataclass(frozen=True, slots=True)
class StatisticsSettings:
    """This node's name. An overlong name is truncated."""

    mode: ClassVar[str] = "statistics"

    name: str = ""


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member's valid statistics, which arrived at `since` on the driver's clock."""

    peer: PeerId
    name: str
    statistics: Statistics
    since: float


@dataclass(frozen=True, slots=True)
class StatisticsStatus:
    """The records of all members, including this node, sorted by author.

    Attributes:
        dropped: The number of parts for which there was no room.
    """

    records: tuple[MemberRecord, ...]
    dropped: int = 0


class StatisticsMode(RecordStore[StatisticsPart]):
    """Publishes this node's statistics, and collects those of the other members."""

    events: frozenset[type] = frozenset({PublishStatistics})

    def __init__(self, settings: StatisticsSettings, context: ModeContext) -> None:
        super().__init__(STATISTICS, context)
        self._name = truncate_text(settings.name, NAME_BYTES_MAX)
        self._complete: dict[PeerId, MemberRecord] = {}  # By author.
        self._published = b""  # In this start.

    def on_event(self, event: Event, turn: Turn) -> None:
        """Replace our statistics. The caller has validated them."""
        assert isinstance(event, PublishStatistics)
        if self._published != event.data:
            self._published = event.data
            self._publish_parts(turn, number_min=int(event.at))

    def accepts(self, record: StatisticsPart) -> bool:
        if record.index >= record.num_parts:
            raise malformed("part of statistics beyond their end")
        return all(
            part.number < record.number
            or (part.number, part.num_parts) == (record.number, record.num_parts)
            for part in self.records_of(record.author)
        )

    def on_received(self, record: StatisticsPart, turn: Turn) -> None:
        if record.author == self._me and self._published:
            self._publish_parts(turn)
        else:
            self._assemble(record, turn)

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._complete.pop(author, None)

    def _publish_parts(self, turn: Turn, *, number_min: int = 0) -> None:
        data = self._published
        above = [part.number + 1 for part in self.records_of(self._me)]
        number = min(max([number_min, *above]), VERSION_MAX)
        offsets = range(0, len(data), PART_BYTES)
        for index, offset in enumerate(offsets):
            piece = data[offset : offset + PART_BYTES]
            part = StatisticsPart(self._me, number, self._name, index, len(offsets), piece)
            self.publish(part, turn.now)
        self._assemble(part, turn)

    def _assemble(self, last: StatisticsPart, turn: Turn) -> None:
        """Decode complete statistics. Invalid parts stay, so that no peer sends them again.

        Surplus parts of the previous statistics stay until then, so that the table bounds their
        memory.
        """
        parts = sorted(self.records_of(last.author), key=lambda part: part.index)
        current = [part for part in parts[: last.num_parts] if part.number == last.number]
        if len(current) < last.num_parts:
            return
        for part in parts[last.num_parts :]:
            self.discard(part.author, part.slot)
        try:
            statistics = Statistics.decode(b"".join(part.data for part in current))
        except RemoteError as error:
            self._complete.pop(last.author, None)
            # A peer that relays a single part can't validate the statistics.
            turn.faults.append((last.author, error))
        else:
            self._complete[last.author] = MemberRecord(last.author, last.name, statistics, turn.now)

    def status(self) -> StatisticsStatus:
        """Return the complete records of all current members."""
        records = (
            record
            for author, record in sorted(self._complete.items())
            if author == self._me or author in self._context.members
        )
        return StatisticsStatus(tuple(records), self.dropped)
