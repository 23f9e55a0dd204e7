"""What a member's script is given, and the clock that imitates and times its machine."""

import time
from collections.abc import Callable, Iterator, MutableSequence
from dataclasses import dataclass
from functools import wraps
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

import p2pnode
from benchmarks.common.data import Pairs
from benchmarks.workloads.recipe import Recipe
from p2pnode import Swarm

if TYPE_CHECKING:
    from p2pnode.loop.methods.epochs import Epoch


class Preempted(BaseException):
    """Ends a script as a scheduler's signal would. That is no failure of the run."""


class Clock:
    """Pads a member's steps, and separates its own time from the time in calls of p2pnode.

    It knows nothing about other members. Times are those of `time.monotonic`.

    Args:
        step_s: The least own time per step.
        validation_s: The time that a validation takes in addition.

    Attributes:
        steps: Number of steps so far.
        own_s: Their total duration, with all else that the script did between them, such as
            validating and saving.
        joining_at: When the first timed call began. That call must be `join`.
        joined_at: When it returned.
        stepped_at: When the last step ended.
        closed_at: When the last timed call returned.
    """

    def __init__(self, step_s: float, validation_s: float = 0.0) -> None:
        self.steps = 0
        self.own_s = 0.0
        self.joining_at = 0.0
        self.joined_at = 0.0
        self.stepped_at = 0.0
        self.closed_at = 0.0
        self._step_s = step_s
        self._validation_s = validation_s
        self._padding_s = step_s  # Of the current step.
        self._step_began_at = 0.0  # Postponed by the timed calls since then.

    def timed[**P, T](self, function: Callable[P, T]) -> Callable[P, T]:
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

    def timed_epoch[T](self, epoch: Epoch[T]) -> Iterator[T]:
        """Yield the batches. Only the start and the end of an epoch are p2pnode's time."""
        batches = iter(epoch)
        advance = self.timed(lambda: list(islice(batches, 1)))
        yield from advance()
        yield from islice(batches, len(epoch) - 1)
        advance()

    def timed_callback[T](self, callback: T) -> T:
        """Time the hooks of a framework's callback, and pad all optimizer steps of this process."""
        register_optimizer_step_post_hook(lambda *_: self.end_step())
        for name in vars(type(callback)):
            if name.startswith("on_"):
                setattr(callback, name, self.timed(getattr(callback, name)))
        return callback

    def end_validation(self) -> None:
        """Sleep for a validation, which counts toward the next step's own time."""
        time.sleep(self._validation_s)
        self._padding_s = self._step_s + self._validation_s

    def end_step(self) -> None:
        """Sleep for the rest of the step."""
        time.sleep(max(0.0, self._step_began_at + self._padding_s - time.monotonic()))
        self._padding_s = self._step_s
        self.stepped_at = time.monotonic()
        self.steps += 1
        self.own_s += self.stepped_at - self._step_began_at
        self._step_began_at = self.stepped_at


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """How a site starts its script, and what then goes wrong in it.

    Attributes:
        resume_at: The fraction of the plan at which the loop starts, or "run" for the run's.
        stop_at: The fraction of the plan at which the script leaves its loop.
        serves: Whether it only stays online, so that others can fetch the final model.
        change_recipe: Returns the recipe that this site uses by mistake.
        event: Is called before the step at the fraction `event_at` of the plan.
    """

    resume_at: float | Literal["run"] = 0.0
    stop_at: float = 1.0
    serves: bool = False
    change_recipe: Callable[[Recipe], Recipe] = lambda recipe: recipe
    event: Callable[[nn.Module, Member], object] | None = None
    event_at: float = 0.0


@dataclass(slots=True, kw_only=True)
class Member:
    """The argument of a script's `train`.

    Attributes:
        seed: Of this member's batches.
        arguments: For `join` or a callback: where the node is, and how it finds the others.
        directory: For the script's own files.
        progress: The fraction of its plan that each site has reached. All processes share it.
        closes: False if only a part of the run is measured, and so not its end.
        dropped_rounds: So far. Only plain loops count them.
    """

    index: int
    seed: int
    recipe: Recipe
    initial_weights: dict[str, Tensor]
    training: Pairs
    validation: Pairs | None
    arguments: dict[str, Any]
    directory: Path
    clock: Clock
    start: Start
    progress: MutableSequence[float]
    closes: bool = True
    dropped_rounds: int = 0

    @property
    def plan(self) -> int:
        return self.recipe.plan(self.training)

    def join(self, model: nn.Module, *, steps: float) -> Swarm:
        """Call `p2pnode.join` for a plain loop."""
        resume_at = self.start.resume_at
        return self.clock.timed(p2pnode.join)(
            model,
            steps=steps,
            resume_step="run" if resume_at == "run" else round(resume_at * self.plan),
            samples=len(self.training[0]) if self.recipe.epoch_steps else None,
            **self.arguments,
        )

    def step(self, swarm: Swarm, take_step: Callable[[], Tensor]) -> None:
        """Take one step of a plain loop, as slowly as this machine would."""
        if self.start.event and swarm.steps == round(self.start.event_at * self.plan):
            self.start.event(swarm.model, self)
        if self.arguments.get("share_gradients"):  # The optimizer's step then waits for others.
            self.clock.end_step()
            loss = self.clock.timed(take_step)()
        else:
            loss = take_step()
            self.clock.end_step()
        self.clock.timed(swarm.step)(loss)
        self.progress[self.index] = swarm.steps / self.plan

    def close(self, swarm: Swarm) -> None:
        """End a plain loop."""
        if self.clock.steps:
            self.dropped_rounds = swarm.status().strides.dropped_rounds
        if not self.closes:
            raise Preempted
        self.clock.timed(swarm.close)()
