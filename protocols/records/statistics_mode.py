"""Replicate each member's latest `Statistics` of each topic.

Statistics may exceed a frame, so their author splits them into *parts* and signs each. They take
effect once all parts have arrived; until then, the previous statistics stay. Nothing is written to
disk.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, ClassVar

from p2pnode.protocols.api.events import Event, PublishStatistics
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.records.statistics import STATISTICS_BYTES_MAX, TOPIC_BYTES_MAX, Statistics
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
TOPICS_MAX = 8  # Per author.
# The parts of all other authors: what a version vector can list beside our own. That is 7 MB.
TABLE_PARTS_MAX = RECORD_VECTOR_BYTES_MAX // RECORD_TAG_BYTES - TOPICS_MAX * PARTS_MAX


@dataclass(frozen=True, slots=True)
class StatisticsPart:
    """A slice of the encoded `Statistics` that `author` has published under `topic`.

    Attributes:
        number: Increases with each record of that author and topic.
        name: The author's name, for displays.
    """

    author: PeerId
    topic: Annotated[str, Cap(TOPIC_BYTES_MAX, minimum=1)]
    number: Annotated[int, Cap(VERSION_MAX)]
    name: Annotated[str, Cap(NAME_BYTES_MAX)]
    index: Annotated[int, Cap(PARTS_MAX - 1)]
    num_parts: Annotated[int, Cap(PARTS_MAX, minimum=1)]
    data: Annotated[bytes, Cap(PART_BYTES)] = field(repr=False)

    @property
    def slot(self) -> bytes:
        """See `Record`."""
        return bytes([self.index]) + self.topic.encode()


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
    """A member's valid statistics of one topic, which arrived at `since` on the driver's clock."""

    peer: PeerId
    topic: str
    name: str
    statistics: Statistics
    since: float


@dataclass(frozen=True, slots=True)
class StatisticsStatus:
    """The records of all members, including this node.

    Attributes:
        dropped: The number of parts for which there was no room.
    """

    records: tuple[MemberRecord, ...]
    dropped: int = 0

    def of_topic(self, topic: str) -> list[MemberRecord]:
        """Return the records of one topic, sorted by author."""
        records = (record for record in self.records if record.topic == topic)
        return sorted(records, key=lambda record: record.peer)


class StatisticsMode(RecordStore[StatisticsPart]):
    """Publishes this node's statistics, and collects those of the other members."""

    events: frozenset[type] = frozenset({PublishStatistics})

    def __init__(self, settings: StatisticsSettings, context: ModeContext) -> None:
        super().__init__(STATISTICS, context)
        self._name = truncate_text(settings.name, NAME_BYTES_MAX)
        self._complete: dict[PeerId, dict[str, MemberRecord]] = {}  # By author and topic.
        self._published: dict[str, bytes] = {}  # By topic, in this start.

    def on_event(self, event: Event, turn: Turn) -> None:
        """Replace our statistics of a topic. The caller has validated them."""
        assert isinstance(event, PublishStatistics)
        if self._published.get(event.topic) != event.data:
            self._published[event.topic] = event.data
            self._publish_topic(event.topic, turn, number_min=int(event.at))

    def accepts(self, record: StatisticsPart) -> bool:
        if record.index >= record.num_parts:
            raise malformed("part of statistics beyond their end")
        topics = {part.topic for part in self.records_of(record.author)}
        if len(topics | {record.topic}) > TOPICS_MAX:
            self.dropped += 1
            return False
        return all(
            part.number < record.number
            or (part.number, part.num_parts) == (record.number, record.num_parts)
            for part in self._parts_of(record.author, record.topic)
        )

    def on_received(self, record: StatisticsPart, turn: Turn) -> None:
        if record.author == self._me and record.topic in self._published:
            self._publish_topic(record.topic, turn)
        else:
            self._assemble(record, turn)

    def forget(self, author: PeerId) -> None:
        super().forget(author)
        self._complete.pop(author, None)

    def _parts_of(self, author: PeerId, topic: str) -> list[StatisticsPart]:
        parts = (part for part in self.records_of(author) if part.topic == topic)
        return sorted(parts, key=lambda part: part.index)

    def _publish_topic(self, topic: str, turn: Turn, *, number_min: int = 0) -> None:
        data = self._published[topic]
        above = [part.number + 1 for part in self._parts_of(self._me, topic)]
        number = min(max([number_min, *above]), VERSION_MAX)
        offsets = range(0, len(data), PART_BYTES)
        for index, offset in enumerate(offsets):
            piece = data[offset : offset + PART_BYTES]
            part = StatisticsPart(self._me, topic, number, self._name, index, len(offsets), piece)
            self.publish(part, turn.now)
        self._assemble(part, turn)

    def _assemble(self, last: StatisticsPart, turn: Turn) -> None:
        """Decode complete statistics. Invalid parts stay, so that no peer sends them again.

        Surplus parts of the previous statistics stay until then, so that the table bounds their
        memory.
        """
        parts = self._parts_of(last.author, last.topic)
        current = [part for part in parts[: last.num_parts] if part.number == last.number]
        if len(current) < last.num_parts:
            return
        for part in parts[last.num_parts :]:
            self.discard(part.author, part.slot)
        records = self._complete.setdefault(last.author, {})
        try:
            statistics = Statistics.decode(b"".join(part.data for part in current))
        except RemoteError as error:
            records.pop(last.topic, None)
            # A peer that relays a single part can't validate the statistics.
            turn.faults.append((last.author, error))
        else:
            records[last.topic] = MemberRecord(
                last.author, last.topic, last.name, statistics, turn.now
            )

    def status(self) -> StatisticsStatus:
        """Return the complete records of all current members."""
        records = (
            record
            for author, by_topic in self._complete.items()
            if author == self._me or author in self._context.members
            for record in by_topic.values()
        )
        return StatisticsStatus(tuple(records), self.dropped)
