"""Bring each step's gradient to all members that train, and decide when a step has all it needs.

All members have the same plan, so a step has the same number everywhere. A member sends its
gradient directly to each of the others, and waits for theirs. No member can thus be more than one
step ahead. So each keeps its last two gradients, and sends them again over a new link.

A member does not wait for those that

* are absent, by the rules of `attendance`;
* have finished before this step;
* have stopped sharing, because their setup was refused or their data cap is nearly used up;
* wait in a collective call, while any such call waits for this member.

A member that is further behind than that at most of the others, as after a restart, takes its steps
without any gradient until it is level. Of a minority that is ahead, only the gradients are left
out. Members need not agree on a step's gradients, because the ledger averages their models.
Gradients are never stored or passed on.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

import numpy as np

from p2pnode.protocols.api.effects import GradientsGathered, RecipientsAdded, SendBulk
from p2pnode.protocols.api.events import GradientComputed
from p2pnode.protocols.api.gradients import (
    BLOCK_BYTES,
    SCALE_MAX,
    Gradient,
    GradientStatus,
    StepKind,
)
from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.learning_mode import ModeContext
from p2pnode.protocols.rounds.planned.attendance import Member
from p2pnode.protocols.rounds.planned.mean import may_still_call
from p2pnode.protocols.rounds.planned.progress import ProgressRecord
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import PeerId, display_name
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Buffer
from p2pnode.protocols.wire.messages import Message, message

STEPS_KEPT = 2
# A member sends one short part per gradient, and repeats those that it has kept over a new link.
SHORT_PARTS_MAX = 2 * STEPS_KEPT
LEAD_CLAIMED_MAX = 0.02  # Of a plan. A member that is further has stated that in its record.
_HEADER = struct.Struct(">QQII")  # The fields of `GradientPart` before its data.
_UINT32_MAX = (1 << 32) - 1


@message(36)
class GradientPart(Message):
    """The bytes of a `Gradient` from `offset` on. Only the last part is shorter than a chunk.

    An empty gradient has one part, without data.
    """

    MAY_BE_LARGE = True

    step: int
    samples: int
    compute_ms: int
    offset: int
    data: Buffer

    def pack(self) -> Iterable[Buffer]:
        return (_HEADER.pack(self.step, self.samples, self.compute_ms, self.offset), self.data)

    @classmethod
    def unpack(cls, data: memoryview, limits: Limits) -> Self:
        if not _HEADER.size <= len(data) <= _HEADER.size + CHUNK_BYTES:
            raise malformed("part of a gradient of an impossible size")
        step, samples, compute_ms, offset = _HEADER.unpack_from(data)
        return cls(step, samples, compute_ms, offset, data[_HEADER.size :])


@dataclass(slots=True)
class _Channel:
    """What has passed over the link to one member.

    Attributes:
        sent: The latest steps whose gradients it was sent, as an ordered set.
        received: Its latest gradients, by step, in the order of their arrival.
        arriving: The step to which `buffer` belongs.
        short_parts: How many it may send before this member's next step.
    """

    sent: dict[int, None] = field(default_factory=dict)
    received: dict[int, Gradient] = field(default_factory=dict)
    arriving: int = 0
    buffer: bytearray = field(default_factory=bytearray)
    short_parts: int = SHORT_PARTS_MAX

    def has_passed(self, step: int, record: ProgressRecord) -> bool:
        """Return True if the member has gone on, and this step's gradient will not come."""
        latest = next(reversed(self.received), step)
        is_plausible = latest <= record.step_at(record.position + LEAD_CLAIMED_MAX) + STEPS_KEPT
        return step not in self.received and latest > step and is_plausible


class GradientExchange:
    """Applies the rules in the module docstring. Call `update` after each change.

    Args:
        size: The bytes of a gradient, or 0 unless this member's user has asked to share them.
        context: The mode's context.
    """

    def __init__(self, size: int, context: ModeContext) -> None:
        self._size = size
        self._context = context
        self._channels: dict[PeerId, _Channel] = {}
        self._kept: dict[int, tuple[bytes, ...]] = {}  # This member's latest frames, by step.
        self._computed: GradientComputed | None = None  # While the loop waits.
        self._recipients: dict[PeerId, str] = {}
        self._counts = GradientStatus()

    # Changes

    def on_computed(self, event: GradientComputed) -> None:
        """Begin a step. Exactly one `GradientsGathered` follows, unless it is canceled."""
        assert self._size, "only a member that has asked for it shares gradients"
        self._computed = replace(event, data=self._validated(event.data))
        for channel in self._channels.values():
            channel.short_parts = min(SHORT_PARTS_MAX, channel.short_parts + 1)

    def cancel(self) -> None:
        """Record that the loop no longer waits."""
        self._computed = None

    def on_part(self, link: Link, part: GradientPart, now: float) -> bool:
        """Store a part of a member's gradient. Return True if that has completed it.

        Raises:
            RemoteError: The member floods this one with parts that cost it next to no bandwidth.
        """
        channel = self._channels.setdefault(link.peer, _Channel())
        if len(part.data) < CHUNK_BYTES:
            if not channel.short_parts:
                link.charge(now, self._context.limits)
            channel.short_parts = max(0, channel.short_parts - 1)
        if part.offset and part.step in channel.received:  # The rest of a malformed gradient.
            return False
        if not part.offset or part.step != channel.arriving:
            channel.arriving = part.step
            channel.buffer.clear()
        length = min(CHUNK_BYTES, self._size - len(channel.buffer))
        if part.offset == len(channel.buffer) and len(part.data) == length:
            channel.buffer += part.data
            if len(channel.buffer) < self._size:
                return False
            data = self._validated(bytes(channel.buffer))
        elif part.data or part.offset:
            data = b""
            self._count_invalid()
        else:
            data = self._validated(b"")
        channel.buffer.clear()
        gradient = Gradient(data=data, samples=part.samples, compute_ms=part.compute_ms)
        remember(channel.received, part.step, gradient, STEPS_KEPT)
        return True

    def on_peer_lost(self, peer: PeerId) -> None:
        """Forget a link. Both sides send their gradients again over the next."""
        self._channels.pop(peer, None)

    def _validated(self, data: bytes) -> bytes:
        """Return nothing for a gradient that must be left out."""
        if not data:
            self._counts = replace(self._counts, skipped=self._counts.skipped + 1)
            return b""
        scales = np.frombuffer(data, "<f4", count=len(data) // BLOCK_BYTES)
        if np.abs(scales).max() <= SCALE_MAX:  # False for NaN.
            return data
        self._count_invalid()
        return b""

    def _count_invalid(self) -> None:
        self._counts = replace(self._counts, invalid=self._counts.invalid + 1)

    # Decisions

    def update(
        self, own: ProgressRecord, expected: Sequence[Member], turn: Turn, *, first_step: int
    ) -> None:
        """Send what the `expected` members lack, and end the loop's wait if that is due.

        Steps before `first_step` don't count; see `Pacing`.
        """
        computed = self._computed
        is_counted = own.is_stepping and own.steps >= first_step and not own.has_stopped_sharing
        if computed is not None and computed.step not in self._kept:
            self._keep(computed.step, self._own_gradient(computed) if is_counted else Gradient())
        elif (own.call or own.is_finished) and own.steps and own.steps - 1 not in self._kept:
            self._keep(own.steps - 1, Gradient())  # The others would wait for it after a restart.
        if not own.has_stopped_sharing:
            self._send(expected, turn)

        if computed is None:
            return
        if not is_counted:
            kind = StepKind.OWN if self._context.server.bulk else StepKind.CAPPED
            self._answer(GradientsGathered(kind), turn)
        elif self._has_missed(computed.step, expected):
            self._counts = replace(self._counts, missed_steps=self._counts.missed_steps + 1)
            self._answer(GradientsGathered(StepKind.MISSED), turn)
        elif not self.awaited(own, expected):
            self._counts = replace(self._counts, shared_steps=self._counts.shared_steps + 1)
            gradients = self._gather(computed, expected)
            self._answer(
                GradientsGathered(StepKind.SHARED, gradients, has_own=bool(computed.data)), turn
            )

    def awaited(self, own: ProgressRecord, expected: Sequence[Member]) -> list[Member]:
        """Return the members for whose gradients the loop is waiting."""
        if self._computed is None:
            return []
        step = self._computed.step
        is_called = any(each.record.call and may_still_call(each.record, own) for each in expected)

        def will_send(record: ProgressRecord) -> bool:
            if record.is_finished:  # A record can overtake its author's last gradient.
                return record.steps > step and record.author in self._context.active
            return record.steps > step or not (record.call and is_called)

        return [
            member
            for member in _sharing(expected)
            if will_send(member.record) and step not in self._channel_of(member).received
            if not self._channel_of(member).has_passed(step, member.record)
        ]

    def is_arriving(self, member: Member) -> bool:
        """Return True if a part of the member's next gradient has arrived."""
        return bool(self._channel_of(member).buffer)

    def _channel_of(self, member: Member) -> _Channel:
        return self._channels.get(member.record.author) or _Channel()

    def _has_missed(self, step: int, expected: Sequence[Member]) -> bool:
        others = _sharing(expected)
        ahead = sum(self._channel_of(each).has_passed(step, each.record) for each in others)
        return 2 * ahead > len(others)

    def _own_gradient(self, computed: GradientComputed) -> Gradient:
        compute_ms = min(computed.compute_ms, _UINT32_MAX)
        return Gradient(data=computed.data, samples=self._context.samples, compute_ms=compute_ms)

    def _gather(
        self, computed: GradientComputed, expected: Sequence[Member]
    ) -> tuple[Gradient, ...]:
        """All members add them in the same order, so that they round alike."""
        gradients = {self._context.identity.peer: self._own_gradient(computed)}
        for member in _sharing(expected):
            if (gradient := self._channel_of(member).received.get(computed.step)) is not None:
                gradients[member.record.author] = gradient
        in_order = (gradients[author] for author in sorted(gradients))
        valid = [gradient for gradient in in_order if gradient.data and gradient.samples]
        return tuple(valid[: self._context.limits.peers_max + 1])

    def _answer(self, result: GradientsGathered, turn: Turn) -> None:
        self._computed = None
        turn.add(result)

    # Sending

    def _keep(self, step: int, gradient: Gradient) -> None:
        data = memoryview(gradient.data)
        parts = (
            GradientPart(
                step,
                gradient.samples,
                gradient.compute_ms,
                offset,
                data[offset : offset + CHUNK_BYTES],
            )
            for offset in range(0, max(1, len(data)), CHUNK_BYTES)
        )
        remember(self._kept, step, tuple(map(encode, parts)), STEPS_KEPT)

    def _send(self, expected: Sequence[Member], turn: Turn) -> None:
        recipients = [
            member.record
            for member in _sharing(expected)
            if member.record.is_stepping and member.record.author in self._context.active
        ]
        due = [
            (record, step)
            for record in recipients
            for step in self._kept
            if step >= record.steps
            and step not in self._channels.setdefault(record.author, _Channel()).sent
        ]
        self._announce([record for record, _ in due], turn)
        for record, step in due:
            remember(self._channels[record.author].sent, step, None, STEPS_KEPT)
            turn.add(SendBulk(record.author, self._kept[step]))

    def _announce(self, recipients: Sequence[ProgressRecord], turn: Turn) -> None:
        new = {
            record.author: display_name(record.name, record.author)
            for record in recipients
            if record.author not in self._recipients
        }
        for author, name in new.items():
            remember(self._recipients, author, name, self._context.limits.members_max)
        if new:
            turn.add(RecipientsAdded(tuple(sorted(new.values()))))

    def status(self) -> GradientStatus | None:
        """Return the counts, or None unless this member shares gradients."""
        return self._counts if self._size else None


def _sharing(members: Iterable[Member]) -> list[Member]:
    return [
        member
        for member in members
        if member.record.plan and member.record.trains and not member.record.has_stopped_sharing
    ]
