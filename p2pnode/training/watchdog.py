"""Heartbeats of the training process, and how long its parent waits for the next.

Owns when work counts as hanging. The beats come from the thread that works, never from another: a
process whose sockets are fine can still hang in a kernel. Must never take a slow step for a dead
process: the allowed silence follows from the silences measured here. It is counted in time that the
parent was awake, so a machine that slept, or a parent that was stopped, ends no child.

Idea: deadlines from measured round trips (Jacobson 1988), with a large factor, since ending a
process by mistake costs its work.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from p2pnode.training.messages import (
    Apply,
    EvaluateModel,
    Fingerprint,
    Merge,
    Request,
    Start,
    Train,
    TrainLocally,
)

# At least so long between two beats: with a step of a millisecond they'd be most of the work.
BEAT_S = 0.5
# A node goes on within 30 s of a hang: this, and a start with its import of torch, measured 3 to 10
# s.
PATIENCE_S_MIN = 15.0
# Times the longest silence so far: swapping, a busy machine or a long batch delay a step so much
# (guess).
PATIENCE_FACTOR = 20.0
# For the first beat of each kind of work, while nothing was measured: compiling, caches, a slow
# disk (guess).
FIRST_S = 600.0
# For a later start of a task, or 20 times the slowest: the first may download for hours, and isn't
# bounded.
START_S_MIN = 120.0
# Requests that run the user's code, with a beat after each step.
STEPWISE = (Train, TrainLocally, EvaluateModel)
# Requests that compute, so that once their time is known a silence is a hang; others wait for a
# disk, and get FIRST_S at least.
COMPUTING = (*STEPWISE, Merge, Apply, Fingerprint)
# The parent counts its waiting in such slices: a longer one was sleep, not the child's silence.
SLICE_S = 1.0

Kind = type[Request[Any]]


class Heartbeat:
    """Sender of beats in the trainer.

    `tell` sends the seconds that have passed since the last beat.

    `wait_for_device`: returns when the device has finished its queue, so that a beat stands for
    finished work.
    """

    def __init__(
        self,
        tell: Callable[[float], None] = lambda seconds: None,
        wait_for_device: Callable[[], None] = lambda: None,
    ) -> None:
        self._tell = tell
        self.wait_for_device = wait_for_device
        self._last = time.monotonic()

    def begin(self) -> None:
        """Start the clock for a new request."""
        self._last = time.monotonic()

    @property
    def silent_s(self) -> float:
        """Seconds since the last beat."""
        return time.monotonic() - self._last

    def beat(self) -> None:
        """Send a beat if the last is older than `BEAT_S`.

        Cheap enough to be called after every step.
        """
        if time.monotonic() - self._last < BEAT_S:
            return
        self.wait_for_device()
        now = time.monotonic()
        seconds = now - self._last
        self._last = now
        self._tell(seconds)


@dataclass(slots=True)
class HangDetector:
    """Detector of hangs in the parent: how long each kind of work may be silent.

    Kept when a child is replaced.
    """

    # Longest silence before a child's first beat of a kind.
    _first: dict[Kind, float] = field(default_factory=dict)
    _later: dict[Kind, float] = field(default_factory=dict)  # and before any other

    def seconds(self, kind: Kind, *, first: bool) -> float:
        """Return the most seconds of silence for a request of this `kind`.

        `first`: this child has sent no such beat yet.
        """
        longest = max(
            self._later.get(kind, 0.0),
            self._first.get(kind, 0.0) if first or kind not in STEPWISE else 0.0,
        )
        if kind is Start:
            return max(START_S_MIN, PATIENCE_FACTOR * longest) if longest else float("inf")
        known = kind in COMPUTING and (
            kind in self._first if first or kind not in STEPWISE else True
        )
        return max(PATIENCE_S_MIN if known else FIRST_S, PATIENCE_FACTOR * longest)

    def note(self, kind: Kind, seconds: float, *, first: bool) -> None:
        """Note the seconds of silence before a beat, or before the answer."""
        longest = self._first if first else self._later
        longest[kind] = max(longest.get(kind, 0.0), seconds)
