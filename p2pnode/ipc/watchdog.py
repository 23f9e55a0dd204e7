"""Detect a training process that hangs.

The process sends heartbeats from the thread that does the work, because a process with healthy
sockets can still hang in a kernel. The parent's timeout is a large multiple of the longest silence
that it has measured (after Jacobson 1988), since killing a slow process by mistake loses its work.
Only time in which the parent was awake counts, so suspending the machine kills no process.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from p2pnode.ipc.messages import EvaluateModel, Start
from p2pnode.protocols.api.jobs import Apply, Fingerprint, Merge, Request, TakeSteps, TrainModel

# Shortest interval between beats. With steps of a millisecond, beats would be most of the work.
BEAT_S = 0.5
# A node recovers within 30 s of a hang: this timeout, plus 3 to 10 s (measured) to import torch.
MIN_TIMEOUT_S = 15.0
# Multiple of the longest silence so far. It allows for swapping and a busy machine.
TIMEOUT_FACTOR = 20.0
# The first step may have compiled the model, but on a small device every step is that slow.
FIRST_STEP_FACTOR = 4.0
# Before anything is measured: allows for compiling, cold caches and a slow disk.
UNMEASURED_TIMEOUT_S = 600.0
# For restarts. The first start has no timeout, because it may download data for hours.
MIN_START_TIMEOUT_S = 120.0
# Requests that run the user's code, with a beat after each step.
STEPWISE = (TrainModel, TakeSteps, EvaluateModel)
# Requests with a predictable duration. The others wait for a disk, and never get a short timeout.
COMPUTING = (*STEPWISE, Merge, Apply, Fingerprint)
# The parent waits in slices of this length. If a slice takes longer, the parent was suspended.
SLICE_S = 1.0

RequestType = type[Request[Any]]


class Heartbeat:
    """Sends the trainer's heartbeats.

    Args:
        send: Sends one beat, given the seconds since the previous one.

    Attributes:
        wait_for_device: Blocks until the GPU is idle, so that a beat stands for finished work.
    """

    def __init__(self, send: Callable[[float], None] = lambda seconds: None) -> None:
        self._send = send
        self.wait_for_device: Callable[[], None] = lambda: None
        self._last = time.monotonic()

    def begin(self) -> None:
        """Start the clock for a new request."""
        self._last = time.monotonic()

    @property
    def silent_s(self) -> float:
        """Seconds since the last beat."""
        return time.monotonic() - self._last

    def beat(self) -> None:
        """Send a beat unless the last one was recent. This is cheap enough for every step."""
        if time.monotonic() - self._last < BEAT_S:
            return
        self.wait_for_device()
        now = time.monotonic()
        seconds = now - self._last
        self._last = now
        self._send(seconds)


@dataclass(slots=True)
class HangDetector:
    """Learns how long each kind of request may be silent. It outlives the child process."""

    # The longest silences before a child's first beat of each kind, and before its later beats.
    _first: dict[RequestType, float] = field(default_factory=dict)
    _later: dict[RequestType, float] = field(default_factory=dict)

    def timeout_s(self, kind: RequestType, *, first: bool) -> float:
        """Return how many seconds of silence count as a hang.

        Args:
            kind: The type of the pending request.
            first: Whether the current child has yet to send a beat for this type.
        """
        is_warm = kind in STEPWISE and not first  # The slow first step is over.
        longest = self._later.get(kind, 0.0)
        if not is_warm:
            longest = max(longest, self._first.get(kind, 0.0))
        if kind is Start:
            return max(MIN_START_TIMEOUT_S, TIMEOUT_FACTOR * longest) if longest else float("inf")
        is_measured = kind in COMPUTING and (is_warm or kind in self._first)
        minimum_s = MIN_TIMEOUT_S if is_measured else UNMEASURED_TIMEOUT_S
        like_first_s = FIRST_STEP_FACTOR * self._first.get(kind, 0.0)
        return max(minimum_s, like_first_s, TIMEOUT_FACTOR * longest)

    def record(self, kind: RequestType, seconds: float, *, first: bool) -> None:
        """Record the silence before a beat or an answer."""
        longest = self._first if first else self._later
        longest[kind] = max(longest.get(kind, 0.0), seconds)
