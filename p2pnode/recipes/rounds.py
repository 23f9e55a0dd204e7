"""The state of training that all members of `p2pnode train` agree on, and how it advances.

A small model converges faster than updates travel, so members train in lock step. After each round,
each one publishes a `RoundReport` about the shared model. When all reports describe the same
weights, `advance` gives every member the same next `Progress`. Reports carry that progress, so a
member that is late or has restarted adopts it from any peer. See docs/design/recipes.md.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from hashlib import sha256
from typing import Annotated

import msgspec

TRAINING_ROUNDS = 40  # The learning rate falls to zero over these.
# A model whose loss exceeds the lowest by less than this counts as the best. Not tuned.
OVERFITTING_SHARE_MAX = 0.01
OVERFITTING_MAX = 0.001  # An untrained model's loss is about 1.
RETURNING_ROUNDS_MAX = 20
TAG_BYTES = 6
# Bits of a member's tag that depend on its data. The rest depend on its peer id.
DATA_BITS = 24
# A member saves and publishes the progress that it adopts, so that must fit into a report.
ROSTER_MAX = 512
ROUND_MAX = 1 << 31
VALUE_MAX = 1e50  # Above any float32.

# The limits apply when a peer's report is decoded.
Tag = Annotated[int, msgspec.Meta(ge=0, lt=1 << 8 * TAG_BYTES)]
Count = Annotated[int, msgspec.Meta(ge=0, le=ROUND_MAX)]
Value = Annotated[float, msgspec.Meta(ge=0, le=VALUE_MAX)]


class SchedulePhase(IntEnum):
    """What the members do in a round."""

    TRAINING = 0
    RETURNING = 1  # They move the shared model back to the best weights.
    FINISHED = 2


def tag_of(data: bytes) -> int:
    """Return a short digest."""
    return int.from_bytes(sha256(data).digest()[:TAG_BYTES])


def member_tag(peer_id: str, data_digest: bytes, *, secret: bytes) -> int:
    """Return a `RoundReport.member`, which changes with the member's data.

    Peers don't know `secret`, so they can't use the tag to test guesses about the data.
    """
    keyed = hmac.digest(secret, b"p2pnode train data " + data_digest, "sha256")
    return tag_of(peer_id.encode()) ^ (tag_of(keyed) % (1 << DATA_BITS))


def count_departed(old: Progress, new: Progress) -> int:
    """Return how many members of the old roster have left, even if others have replaced them."""
    before = {member >> DATA_BITS for member in old.roster}
    return len(before - {member >> DATA_BITS for member in new.roster})


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """Where the swarm's training stands.

    Attributes:
        round: The number of rounds that have begun.
        phase_start: The round with which the phase has begun.
        roster: The `RoundReport.member` of those that took part in the last round.
        loss: The pooled validation loss before this round.
        best_loss: The lowest such loss since the roster has changed.
        best_model: The `RoundReport.model` that had this loss.
    """

    round: Count = 0
    phase: SchedulePhase = SchedulePhase.TRAINING
    phase_start: Count = 0
    roster: Annotated[frozenset[Tag], msgspec.Meta(max_length=ROSTER_MAX)] = frozenset()
    loss: Value = 0.0
    best_loss: Value = 0.0
    best_model: Tag = 0

    @property
    def rate(self) -> float:
        """The factor for the learning rate in this round of training."""
        return max(0.0, 1 - (self.round - self.phase_start) / TRAINING_ROUNDS)

    @property
    def is_overfitted(self) -> bool:
        """True if an earlier model was clearly better."""
        return self.loss > (1 + OVERFITTING_SHARE_MAX) * self.best_loss + OVERFITTING_MAX


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundReport:
    """One member's evaluation of the shared model, after its update of `progress.round`.

    Attributes:
        member: A tag of the member and of its data.
        model: A tag of the evaluated weights.
        loss_sum: The sum of the losses of `count` validation examples.
    """

    progress: Progress
    member: Tag
    model: Tag
    loss_sum: Value
    count: Count

    def encode(self) -> bytes:
        """Return the `detail` for `Swarm.report_progress`."""
        return msgspec.msgpack.encode(self, order="deterministic")

    @staticmethod
    def decode(detail: bytes) -> RoundReport | None:
        """Read a peer's report, or return None if there is no valid one."""
        try:
            report = msgspec.msgpack.decode(detail, type=RoundReport)
        except (msgspec.DecodeError, ValueError, RecursionError):
            return None
        progress = report.progress
        is_in_order = progress.phase_start <= progress.round
        return report if is_in_order and report.loss_sum <= VALUE_MAX * report.count else None


def advance(reports: Sequence[RoundReport]) -> Progress:
    """Return the progress after the reports of all members on one model, in any order.

    Finished training stays finished until a member with new data reports.
    """
    first = min(reports, key=lambda report: report.member)
    old = first.progress
    roster = frozenset(report.member for report in reports)
    if old.phase is SchedulePhase.FINISHED and roster <= old.roster:
        return old
    count = sum(report.count for report in reports)
    loss = math.fsum(report.loss_sum for report in reports) / max(1, count)
    new = replace(old, round=old.round + 1, loss=loss, roster=roster)
    is_new_roster = roster != old.roster  # Losses on other data can't be compared.
    if is_new_roster:
        new = replace(new, phase=SchedulePhase.TRAINING, phase_start=new.round)
    if is_new_roster or loss < old.best_loss:
        new = replace(new, best_loss=loss, best_model=first.model)
    phase = _next_phase(new)
    return new if phase is new.phase else replace(new, phase=phase, phase_start=new.round)


def _next_phase(progress: Progress) -> SchedulePhase:
    rounds = progress.round - progress.phase_start
    if progress.phase is SchedulePhase.TRAINING and rounds < TRAINING_ROUNDS:
        return SchedulePhase.TRAINING
    if not progress.is_overfitted:
        return SchedulePhase.FINISHED
    is_stuck = progress.phase is SchedulePhase.RETURNING and rounds >= RETURNING_ROUNDS_MAX
    return SchedulePhase.FINISHED if is_stuck else SchedulePhase.RETURNING
