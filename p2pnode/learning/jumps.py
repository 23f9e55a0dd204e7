"""Recognize a change of a training loop's weights that its optimizer did not make.

The usual causes are `load_state_dict` with an old checkpoint, and layers that are initialized
again. If such a *jump* were published, it would undo the work of all members.

A higher learning rate looks the same at first. So the round after a jump is always accepted, and
its speed counts as normal from then on. A schedule with warm restarts thus loses at most one round.

Peers' updates can raise the loss, above all when many arrive at once, and the optimizer then takes
long steps. So a movement that is not far longer than those updates' *push* is a recovery, unless it
also undoes what was learned before them.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass

from torch import Tensor

# A jump is this many times longer than any recent round's movement. Not tuned.
JUMP_FACTOR = 4.0
HISTORY_ROUNDS = 8
HISTORY_ROUNDS_MIN = 3  # The first rounds of a warm-up differ by large factors.
PUSH_ROUNDS = 2  # A push that comes late in a round has its effect in the next.
# Shorter movements, relative to the distance from the initial weights, do little harm. Not tuned.
JUMP_SHARE_MIN = 0.15
# Without a history, a jump undoes this fraction of what the swarm has learned. Not tuned.
UNDONE_SHARE_MIN = 0.25
SWARM_UPDATES_MIN = 8  # One round on other data may undo that much of fewer updates.


@dataclass(frozen=True, slots=True)
class _Movement:
    distance: float
    steps: int

    def reach(self, steps: int) -> float:
        """Return how far this many steps could move the weights at the same speed."""
        return self.distance * max(1.0, steps / self.steps)


@dataclass(frozen=True, slots=True)
class _Push:
    start: Tensor
    distance: float


class JumpDetector:
    """Compares each movement of a loop's weights with the earlier movements.

    Args:
        initial: The initial weights of the swarm. All flat vectors may be a sample of the weights.
        fragments: The number of movements in a round.
    """

    def __init__(self, initial: Tensor, *, fragments: int) -> None:
        self._initial = initial
        self._recent: deque[_Movement] = deque(maxlen=HISTORY_ROUNDS)
        self._pushes: deque[_Push] = deque(maxlen=PUSH_ROUNDS * fragments)
        self._previous: Tensor | None = None  # The weights at the previous copy.
        self._longest_after_jump = _Movement(0.0, steps=1)
        self._has_just_jumped = False

    def check(
        self, before: Tensor, after: Tensor, *, steps: int, swarm_updates: int, is_final: bool
    ) -> bool:
        """Record a movement, and return True if it is a jump. Divergence is not a jump.

        Args:
            before: The flat weights at the previous copy, plus the peers' updates since then.
            after: The flat weights now.
            steps: Number of optimizer steps in between.
            swarm_updates: Number of updates in the shared model.
            is_final: Whether the loop has ended. It may still hold the weights of the last jump.
        """
        movement = _Movement(float(after.dist(before)), steps)
        if not math.isfinite(movement.distance):
            return False
        self._record_push(before, steps=steps)
        if self._is_recovery(movement, after) or (self._has_just_jumped and not is_final):
            is_jump = False
        elif len(self._recent) >= HISTORY_ROUNDS_MIN:
            is_jump = self._is_too_far(movement, before)
        else:
            is_jump = swarm_updates >= SWARM_UPDATES_MIN and self._undoes_progress(before, after)

        self._previous = (before if is_jump else after).clone()
        if is_jump:
            self._has_just_jumped = True
        elif steps > 0:
            self._record(movement)
        return is_jump

    def forget_speed(self) -> None:
        """Discard the recent movements, because the next ones may be much longer."""
        self._recent.clear()

    def _record_push(self, before: Tensor, *, steps: int) -> None:
        if self._previous is not None:
            push = _Push(self._previous, float(before.dist(self._previous)))
            if steps or push.distance:
                self._pushes.append(push)

    def _is_recovery(self, movement: _Movement, after: Tensor) -> bool:
        return any(
            movement.distance <= JUMP_FACTOR * push.distance
            and not self._undoes_progress(push.start, after)
            for push in self._pushes
        )

    def _is_too_far(self, movement: _Movement, before: Tensor) -> bool:
        known = [*self._recent, self._longest_after_jump]
        if movement.distance <= JUMP_FACTOR * max(other.reach(movement.steps) for other in known):
            return False
        return movement.distance > JUMP_SHARE_MIN * float(before.dist(self._initial))

    def _undoes_progress(self, before: Tensor, after: Tensor) -> bool:
        learned = before - self._initial
        return bool((before - after).dot(learned) > UNDONE_SHARE_MIN * learned.dot(learned))

    def _record(self, movement: _Movement) -> None:
        self._recent.append(movement)
        if self._has_just_jumped and movement.distance > self._longest_after_jump.distance:
            self._longest_after_jump = movement
        self._has_just_jumped = False
