"""What a member's script is given, and the clock that imitates and times its machine."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import wraps
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from benchmarks.common.data import Pairs
from benchmarks.epochs.workloads import Workload

if TYPE_CHECKING:
    from p2pnode.loop.epochs import Epoch

P = ParamSpec("P")
T = TypeVar("T")


class Clock:
    """Pads a member's steps, and separates its own time from the time in calls of p2pnode.

    It knows nothing about other members. Times are those of `time.monotonic`.

    Args:
        step_s: The least own time per step.

    Attributes:
        steps: Number of steps so far.
        own_s: Their total duration, with all else that the script did between them, such as
            validating and saving.
        joining_at: When the first timed call began. That call must be `join`.
        joined_at: When it returned.
        stepped_at: When the last step ended.
        closed_at: When the last timed call returned.
    """

    def __init__(self, step_s: float) -> None:
        self.steps = 0
        self.own_s = 0.0
        self.joining_at = 0.0
        self.joined_at = 0.0
        self.stepped_at = 0.0
        self.closed_at = 0.0
        self._step_s = step_s
        self._step_began_at = 0.0  # Postponed by the timed calls since then.

    def timed(self, function: Callable[P, T]) -> Callable[P, T]:
        """Return a function whose duration does not count as the member's own time."""

        @wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            began_at = time.monotonic()
            result = function(*args, **kwargs)
            self.closed_at = time.monotonic()
            self._step_began_at += self.closed_at - began_at
            if not self.joined_at:
                self.joining_at = began_at
                self.joined_at = self.closed_at
                self._step_began_at = self.closed_at
            return result

        return wrapper

    def timed_epoch(self, epoch: Epoch[T]) -> Iterator[T]:
        """Yield the batches. Only the start and the end of an epoch are p2pnode's time."""
        batches = iter(epoch)
        advance = self.timed(lambda: list(islice(batches, 1)))
        yield from advance()
        yield from islice(batches, len(epoch) - 1)
        advance()

    def timed_callback(self, callback: T) -> T:
        """Time the hooks that the class of a framework's callback defines."""
        for name in vars(type(callback)):
            if name.startswith("on_"):
                setattr(callback, name, self.timed(getattr(callback, name)))
        return callback

    def end_step(self) -> None:
        """Sleep for the rest of the step."""
        time.sleep(max(0.0, self._step_began_at + self._step_s - time.monotonic()))
        self.stepped_at = time.monotonic()
        self.steps += 1
        self.own_s += self.stepped_at - self._step_began_at
        self._step_began_at = self.stepped_at


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """The argument of a script's `train`.

    Attributes:
        validation: None if the script does not validate.
        arguments: For `join` or a callback: where the node is, and how it finds the others.
        directory: For the script's own files.
        stops_at: The fraction of the epochs that a plain script takes.
    """

    workload: Workload
    training: Pairs
    validation: Pairs | None
    arguments: dict[str, Any]
    directory: Path
    clock: Clock
    stops_at: float = 1.0
