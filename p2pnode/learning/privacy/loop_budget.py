"""The privacy budget of a training loop that Opacus has made private.

A loop does not pass its optimizer to `join`, so the optimizer and its accountant are found through
the garbage collector. A loop whose steps cannot be counted is refused.
"""

import gc
import inspect
import math
import sys
import threading
from bisect import bisect_right
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from p2pnode.config.privacy import EPSILON_MAX, Private
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.hooks.step_hook import trains_any
from p2pnode.learning.privacy.budget import (
    CHECKPOINT_KEY,
    Budget,
    History,
    compute_epsilon,
    open_budget,
)
from p2pnode.learning.privacy.layers import check_private_layers
from p2pnode.learning.privacy.randomness import unpredictable_generator
from p2pnode.notices import notify
from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.storage.directory import BUDGET_FILE
from p2pnode.storage.runs import RunState, data_directory_of, read_runs

# Each noise level takes time to account for, so after the first 16 they are rounded down to a grid.
EXACT_MAX = 16
NOISE_GRID = 1.03
FORECAST_STEPS_MAX = 10**9
RECORDED_SHARE_MIN = 0.8  # Steps are recorded only when they are published.
UNCOUNTED = "this loop's epsilon can't be counted"
NO_OPACUS = with_hints(
    "private is set, but Opacus doesn't train all of this model",
    "call its PrivacyEngine.make_private before join",
)


class StepCounter:
    """Replaces the step hook of an Opacus optimizer, and counts the steps.

    Args:
        hook: The original hook, which reports each step to `accountant`.
        accountant: Opacus' accountant.
        next_step: The noise multiplier and the sampling rate of the next step, as far as is known.

    Attributes:
        history: All steps of the optimizer. It is replaced, never changed, so any thread may read.
        saved: The part of `history` that each data directory has, from this or an earlier `join`.
        is_due: Whether a noisy gradient is waiting for its optimizer step.
    """

    def __init__(self, hook: Any, accountant: Any, next_step: tuple[float, float]) -> None:
        self.next_step = next_step
        self._hook = hook
        self._accountant = accountant
        self.history = History()
        self.saved: dict[Path, History] = {}
        self.is_due = False
        for noise, rate, steps in accountant.history:
            self.count(noise, rate, steps)

    def __call__(self, optimizer: Any) -> None:
        self._hook(optimizer)
        noise, rate, _ = self._accountant.history[-1]
        self.next_step = (noise, rate)
        self.count(noise, rate)
        self.is_due = True

    def count(self, noise: float, rate: float, steps: int = 1) -> None:
        """Count steps with a noise multiplier and a sampling rate."""
        if len(self.history) >= EXACT_MAX and noise > 0:
            noise = NOISE_GRID ** math.floor(math.log(noise, NOISE_GRID))
        self.history = self.history + History({(float(noise), min(1.0, float(rate))): steps})


def _instances(*kinds: type) -> list[Any]:
    """Return all instances of these classes and their subclasses."""
    classes = list(kinds)
    for kind in classes:
        classes += kind.__subclasses__()
    return [item for item in gc.get_referrers(*classes) if type(item) in classes]


def find_step_counter(model: nn.Module) -> StepCounter | None:
    """Return the counter of the Opacus optimizer that trains all of `model`, if there is one.

    Unless Opacus is in secure mode, this also gives its generators random seeds.

    Raises:
        ConfigError: There is such an optimizer, but its steps cannot be counted.
    """
    if "opacus" not in sys.modules:
        return None
    from opacus.optimizers import DPOptimizer
    from opacus.utils.uniform_sampler import (
        DistributedUniformWithReplacementSampler,
        UniformWithReplacementSampler,
    )

    gc.collect()  # Drop the optimizers of a notebook's earlier cells.
    trained = {id(value) for value in model.parameters() if value.requires_grad}
    optimizers = [item for item in _instances(DPOptimizer) if trained <= set(map(id, item.params))]
    if not optimizers:
        return None
    samplers = _instances(UniformWithReplacementSampler, DistributedUniformWithReplacementSampler)
    hooks = (
        getattr(hook, "__self__", None)
        for layer in model.modules()
        for hook in layer._forward_hooks.values()
    )
    if (
        len(optimizers) > 1
        or not samplers
        or any(getattr(hook, "grad_accumulation_allowed", False) for hook in hooks)
    ):
        raise ConfigError(
            UNCOUNTED,
            "call make_private once, leave its poisson_sampling on, and train with its loader",
            code=ErrorCode.PRIVACY_UNSUPPORTED,
            subject="poisson_sampling",
        )
    [optimizer] = optimizers
    hook = optimizer.step_hook
    if not isinstance(hook, StepCounter):
        closure = inspect.getclosurevars(hook).nonlocals if inspect.isfunction(hook) else {}
        accountant = closure.get("self")
        if not (hasattr(accountant, "history") and "sample_rate" in closure):
            raise ConfigError(
                UNCOUNTED,
                "use the optimizer from PrivacyEngine.make_private unchanged",
                code=ErrorCode.PRIVACY_UNSUPPORTED,
                subject="optimizer",
            )
        next_step = (optimizer.noise_multiplier, closure["sample_rate"])
        optimizer.step_hook = hook = StepCounter(hook, accountant, next_step)
    if not optimizer.secure_mode:
        torch.seed()
        # A later `manual_seed` does not affect these.
        optimizer.generator = unpredictable_generator(optimizer.params[0].device)
        for sampler in samplers:
            sampler.generator = unpredictable_generator(torch.device("cpu"))
        notify(
            "reseeded torch and Opacus randomly, because peers that know a script's seed could "
            "subtract its noise"
        )
    return hook


def covers_plan(counter: StepCounter, private: Private, data_dir: Path, plan: int) -> bool:
    """Return True if a node's remaining budget suffices for `plan` more steps."""
    history = _recorded_steps(counter, private, data_dir) + History({counter.next_step: plan})
    return compute_epsilon(history, private.delta) <= private.epsilon


def check_spending_is_known(
    counter: StepCounter, private: Private, data_dir: Path, resume_step: int
) -> None:
    """Raise `ConfigError` if a script resumes, but its earlier steps are not accounted for."""
    recorded = _recorded_steps(counter, private, data_dir).total()
    # A member that has kept its directory may have skipped steps.
    is_member = any(run.state is RunState.SHARED for run in read_runs(data_dir))
    if private.is_remaining or recorded >= (1 if is_member else RECORDED_SHARE_MIN * resume_step):
        return
    raise ConfigError(
        f"the script resumes at step {resume_step:,}, but {data_dir} has a record of the spent "
        f"privacy budget for only {recorded:,} steps",
        f"copy {BUDGET_FILE} from the old data directory into it",
        'state what is left, as in config={"private": {"epsilon": 2, "is_remaining": True}}',
        code=ErrorCode.PRIVACY_CHANGED,
        subject="private",
    )


def _recorded_steps(counter: StepCounter, private: Private, data_dir: Path) -> History:
    stored = Budget(private, data_dir / BUDGET_FILE).history
    return stored - counter.saved.get(data_dir.resolve(), History()) + counter.history


class LoopBudget:
    """The privacy budget of a training loop. Without a `counter`, it imposes no limit.

    Args:
        counter: The result of `find_step_counter`.
        model: The loop's model.
        settings: The node's settings, with the limits.
        directory: The directory of the current run.

    Attributes:
        is_private: Whether there is a counter. If so, peers may notice nothing of the loop's data
            but its noisy steps.

    Raises:
        ConfigError: The loop's privacy does not match the settings or the node's history.
    """

    def __init__(
        self,
        counter: StepCounter | None,
        model: nn.Module,
        settings: TrainerSettings,
        directory: Path,
    ) -> None:
        if counter is None and settings.private is not None:
            raise ConfigError(NO_OPACUS, code=ErrorCode.PRIVACY_UNSUPPORTED, subject="private")
        self._counter = counter
        self._model = model
        self.latest: PrivacySpent | None = None  # The last result of `spent`.
        self._lock = threading.Lock()  # Guards `_budget`, which the loop and the node both use.
        self.is_private = counter is not None
        private = (settings.private or Private(EPSILON_MAX)) if self.is_private else None
        self._budget = open_budget(private, directory, settings)
        self._data_dir = data_directory_of(directory).resolve()
        self._hooks = ExitStack()
        if counter is None or self._budget is None:
            return
        self._hooks.enter_context(register_optimizer_step_pre_hook(self._check_layers))
        self._hooks.enter_context(register_optimizer_step_post_hook(self._check_step))
        counter.is_due = False
        self._other_steps = self._budget.history - counter.saved.get(self._data_dir, History())
        if counter.history and self._other_steps and not counter.saved:
            notify(
                f"Opacus' accountant has {counter.history.total():,} steps from before join, "
                "which count twice if they are from this node's last start",
                "don't load an Opacus checkpoint, since join restores the model",
            )

    @property
    def epsilon(self) -> float | None:
        """The epsilon of all steps so far, or None if the loop is not private."""
        return self._epsilon_after(0) if self.is_private else None

    def announce_end(self, *, steps: int, plan: int) -> None:
        """Report how long the budget lasts, if it has a limit.

        Args:
            steps: The loop's steps so far.
            plan: Its number of steps in a planned run, or else 0.
        """
        if self._budget is None or (limit := self._budget.private.epsilon) == EPSILON_MAX:
            return
        further = range(1, FORECAST_STEPS_MAX)
        last_step = steps + bisect_right(further, limit, key=self._epsilon_after)
        message = f"the privacy budget of epsilon {limit:g} lasts until step {last_step:,}"
        if last_step < plan:
            needed = math.ceil(100 * self._epsilon_after(plan - steps)) / 100
            message = with_hints(
                f"warning: {message} of {plan:,}, and later steps are not published",
                f"raise the budget to epsilon {needed:g}",
                'add more noise, as from PrivacyEngine(accountant="rdp")',
            )
        notify(message)

    def check_replay(self, *, steps: int, first_step: int, plan: int) -> None:
        """Raise `ConfigError` if the budget can't cover the plan, with the steps to be discarded.

        Args:
            steps: The step at which the loop starts.
            first_step: Its steps up to this one are discarded.
            plan: Its number of steps.
        """
        if self._budget is None or steps >= first_step:
            return
        limit = self._budget.private.epsilon
        if (needed := self._epsilon_after(plan - steps)) > limit:
            raise ConfigError(
                f"the steps from {steps:,} to {first_step:,} would be discarded, but still count "
                f"toward epsilon, so the plan would need {math.ceil(100 * needed) / 100:g} "
                f"instead of {limit:g}",
                'pass resume_step="run" and start the loop at swarm.steps',
                "raise epsilon",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="resume_step",
            )

    def _epsilon_after(self, further_steps: int) -> float:
        assert self._counter is not None, "the loop is private"
        assert self._budget is not None
        further = History({self._counter.next_step: further_steps})
        history = self._other_steps + self._counter.history + further
        return min(EPSILON_MAX, compute_epsilon(history, self._budget.private.delta))

    def _check_layers(self, *_: object) -> None:
        """A script may switch a layer to training mode after `join`."""
        if self._counter is not None and self._counter.is_due:
            check_private_layers(self._model)

    def _check_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Count a step of the model that Opacus didn't make as a step without noise."""
        parameter_ids = {id(value) for value in self._model.parameters()}
        counter = self._counter
        if counter and trains_any(optimizer, parameter_ids):
            if not counter.is_due:
                if all(noise for noise, _ in counter.history):
                    notify(
                        "an optimizer has made a step without Opacus, so the model isn't private",
                        "use the optimizer from make_private",
                    )
                counter.count(noise=0, rate=1)
            counter.is_due = False

    def checkpoint(self) -> dict[str, Any]:
        """Save all steps so far, and return the state for a checkpoint. Raises DiskError."""
        self.spent()
        return {CHECKPOINT_KEY: True} if self.is_private else {}

    def close(self) -> None:
        """Stop watching optimizers."""
        self._hooks.close()

    def spent(self) -> PrivacySpent | None:
        """Save all steps so far, and return the state of the budget. Raises DiskError.

        Call this after copying the model, so that the copy has seen no uncounted step.
        """
        budget = self._budget
        if budget is None or self._counter is None:
            return None
        with self._lock:
            steps = self._counter.history
            budget.recount(self._other_steps + steps)
            spent = budget.spent(is_over=budget.epsilon > budget.private.epsilon)
            self._counter.saved[self._data_dir] = steps
        if spent.is_over and not (self.latest and self.latest.is_over):
            notify(
                f"the privacy budget of epsilon {spent.epsilon_max:g} is spent; further steps are "
                "not published, but peers' updates are still applied"
            )
        self.latest = spent
        return spent

    def allows(self) -> bool:
        """Return True if peers may get the model as it is now. Raises DiskError."""
        spent = self.spent()
        return spent is None or not spent.is_over
