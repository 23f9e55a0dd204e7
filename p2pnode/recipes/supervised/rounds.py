"""The state of training that all members of `p2pnode train` agree on, and how it advances.

A small model converges faster than updates travel, so members train in lock step. After each round,
each one publishes a `Report` about the shared model. When all reports describe the same weights,
`advance` gives every member the same next `Progress`. Reports carry that progress, so a member that
is late or has restarted adopts it from any peer. See docs/design/recipes.md.
"""

from __future__ import annotations

import hmac
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from hashlib import sha256
from typing import Any

PATIENCE_ROUNDS = 10
IMPROVEMENT_MIN = 0.002  # An untrained model's loss is about 1.
OVERFITTING_MAX = 0.005  # A model whose loss is within this of the lowest counts as the best.
TRAINING_ROUNDS_MAX = 300
RETURNING_ROUNDS_MAX = 20
GRADIENT_DECAY = 0.8  # Per round. Not tuned.
ROSTER_PREFIX = "with "
TAG_BYTES = 6  # A float64 holds these exactly.
# Bits of a member's tag that depend on its data. The rest depend on its peer id.
DATA_BITS = 24
# A member saves and publishes the progress that it adopts, so that must fit a record of sums.
ROSTER_MAX = 1000
ROUND_MAX = 1 << 31
VALUE_MAX = 1e50  # Above any float32.


class Phase(IntEnum):
    """What the members do in a round."""

    TRAINING = 0
    RETURNING = 1  # They move the shared model back to the best weights.
    FINISHED = 2


def tag_of(data: bytes) -> int:
    """Return a short digest that can be published as a number."""
    return int.from_bytes(sha256(data).digest()[:TAG_BYTES])


def member_tag(peer_id: str, data_digest: bytes, *, secret: bytes) -> int:
    """Return a `Report.member`, which changes with the member's data.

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
        roster: The `Report.member` of those that took part in the last round.
        loss: The pooled validation loss before this round.
        best_loss: The lowest such loss since the roster has changed.
        best_model: The `Report.model` that had this loss.
        improved_at: The last round before which the loss had fallen by `IMPROVEMENT_MIN`.
        improved_loss: The loss at that time.
        gradient_square: A moving average of the members' `Report.gradient_square`.
    """

    round: int = 0
    phase: Phase = Phase.TRAINING
    phase_start: int = 0
    roster: frozenset[int] = frozenset()
    loss: float = 0.0
    best_loss: float = 0.0
    best_model: int = 0
    improved_at: int = 0
    improved_loss: float = 0.0
    gradient_square: float = 0.0

    def to_values(self) -> dict[str, list[float]]:
        """Return the arrays that `from_values` reads. `Swarm.sums` needs their shapes fixed."""
        counters = [self.round, self.phase, self.phase_start, self.best_model, self.improved_at]
        losses = [self.loss, self.best_loss, self.improved_loss]
        return {
            "progress": [*map(float, counters), *losses, self.gradient_square],
            **{f"{ROSTER_PREFIX}{member:x}": [1.0] for member in sorted(self.roster)},
        }

    @classmethod
    def from_values(cls, values: Mapping[str, Any]) -> Progress:
        """Read a peer's arrays. Raises `KeyError`, `TypeError` or `ValueError`."""
        *counters, loss, best_loss, improved_loss, gradient_square = map(float, values["progress"])
        round_number, phase, phase_start, best_model, improved_at = map(int, counters)
        tags = [key.removeprefix(ROSTER_PREFIX) for key in values if key.startswith(ROSTER_PREFIX)]
        if len(tags) > ROSTER_MAX or any(len(tag) > 2 * TAG_BYTES for tag in tags):
            raise ValueError("the roster is too large")
        if not all(0 <= value <= VALUE_MAX for value in values["progress"]):
            raise ValueError("a value is out of range")
        if not max(phase_start, improved_at) <= round_number <= ROUND_MAX:
            raise ValueError("a round is out of range")
        return cls(
            round=round_number,
            phase=Phase(phase),
            phase_start=phase_start,
            roster=frozenset(int(tag, 16) for tag in tags),
            loss=loss,
            best_loss=best_loss,
            best_model=best_model,
            improved_at=improved_at,
            improved_loss=improved_loss,
            gradient_square=gradient_square,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """One member's evaluation of the shared model, after its update of `progress.round`.

    Attributes:
        member: A tag of the member and of its data.
        model: A tag of the evaluated weights.
        loss_sum: The sum of the losses of `count` validation examples.
        gradient_square: See `Optimization`.
        has_left: True if nobody should wait for this member.
    """

    progress: Progress
    member: int
    model: int
    loss_sum: float
    count: int
    gradient_square: float = 0.0
    has_left: bool = False

    def to_values(self) -> dict[str, list[float]]:
        """Return the sums to publish."""
        tags = [float(self.member), float(self.model), float(self.has_left)]
        return {
            "validation loss": [self.loss_sum],
            "squared gradient": [self.gradient_square],
            "tags": tags,
            **self.progress.to_values(),
        }

    @classmethod
    def from_values(cls, values: Mapping[str, Any], count: int) -> Report | None:
        """Read a peer's sums, or return None if they are malformed."""
        try:
            member, model, has_left = map(int, values["tags"])
            [loss_sum] = map(float, values["validation loss"])
            [gradient_square] = map(float, values["squared gradient"])
            progress = Progress.from_values(values)
        except (KeyError, TypeError, ValueError):
            return None
        if not (0 <= gradient_square <= VALUE_MAX and 0 <= loss_sum <= VALUE_MAX * count):
            return None
        if not all(0 <= tag < 1 << 8 * TAG_BYTES for tag in (member, model)):
            return None
        return cls(
            progress=progress,
            member=member,
            model=model,
            loss_sum=loss_sum,
            count=count,
            gradient_square=gradient_square,
            has_left=bool(has_left),
        )


def advance(reports: Sequence[Report]) -> Progress:
    """Return the progress after the reports of all members on one model, in any order.

    Finished training stays finished until a member with new data reports.
    """
    first = min(reports, key=lambda report: report.member)
    old = first.progress
    roster = frozenset(report.member for report in reports)
    if old.phase is Phase.FINISHED and roster <= old.roster:
        return old
    count = sum(report.count for report in reports)
    loss = math.fsum(report.loss_sum for report in reports) / max(1, count)
    square = _pool_squares(reports, old.gradient_square)
    new = replace(old, round=old.round + 1, loss=loss, roster=roster, gradient_square=square)
    is_new_roster = roster != old.roster  # Losses on other data can't be compared.
    if is_new_roster:
        new = replace(new, phase=Phase.TRAINING, phase_start=new.round)
    if is_new_roster or loss < old.best_loss:
        new = replace(new, best_loss=loss, best_model=first.model)
    if is_new_roster or loss <= old.improved_loss - IMPROVEMENT_MIN:
        new = replace(new, improved_at=new.round, improved_loss=loss)
    phase = _next_phase(new)
    return new if phase is new.phase else replace(new, phase=phase, phase_start=new.round)


def _pool_squares(reports: Sequence[Report], old: float) -> float:
    """A member that has just started has no gradient yet."""
    known = [(max(1, each.count), each.gradient_square) for each in reports if each.gradient_square]
    if not known:
        return old
    total = math.fsum(count * square for count, square in known)
    mean = total / sum(count for count, _ in known)
    return mean + GRADIENT_DECAY * (old - mean) if old else mean


def _next_phase(progress: Progress) -> Phase:
    rounds = progress.round - progress.phase_start
    is_improving = progress.round - progress.improved_at < PATIENCE_ROUNDS
    if progress.phase is Phase.TRAINING and is_improving and rounds < TRAINING_ROUNDS_MAX:
        return Phase.TRAINING
    if progress.loss <= progress.best_loss + OVERFITTING_MAX:
        return Phase.FINISHED
    is_stuck = progress.phase is Phase.RETURNING and rounds >= RETURNING_ROUNDS_MAX
    return Phase.FINISHED if is_stuck else Phase.RETURNING
