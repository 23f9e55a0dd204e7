"""Check the arguments of `join`, before anything is started."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from numbers import Integral, Real
from pathlib import Path
from typing import Any, Literal

from torch import nn
from torch.nn.parameter import is_lazy

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.sharing import Share
from p2pnode.loop.host.validation import Evaluate
from p2pnode.loop.link.joining import TIMEOUT_S
from p2pnode.protocols.wire.limits import PLANNED_MEMBERS_MAX
from p2pnode.storage.gradient_terms import GradientTerms


@dataclass(frozen=True, slots=True, kw_only=True)
class Arguments:
    """The checked arguments of `join`.

    Attributes:
        plan_settings: The node's settings that follow from `steps` and `patience_s`.
        gradient_terms: None unless `share_gradients` is set.
        is_next_trial: See `StartNode`.
    """

    swarm: str
    plan_settings: Mapping[str, Any]
    run: str | None
    min_members: int
    continue_finished: bool
    resume_step: int | Literal["run"]
    samples: int
    invitation: str | None = field(repr=False)
    directory: Path
    config: Mapping[str, object]
    evaluate: Evaluate | None
    metadata: Mapping[str, object] | None
    share: Share
    timeout_s: float
    is_quiet: bool
    gradient_terms: GradientTerms | None = None
    is_next_trial: bool = False

    @property
    def plan(self) -> int:
        """The member's number of steps in a planned run, or else 0."""
        return int(self.plan_settings["steps"])

    @property
    def checkpoint_step(self) -> int:
        """The step of the script's own checkpoint, or 0 if it has none."""
        return 0 if self.resume_step == "run" else self.resume_step

    @property
    def trains(self) -> bool:
        """False if the member only evaluates."""
        return not self.plan_settings["evaluate_only"]


def check_types(
    *, model: object, swarm: object, run: object, evaluate: object, share: object
) -> None:
    """Raise `ConfigError` for an argument of the wrong type."""
    if not isinstance(model, nn.Module):
        raise _wrong_type("model", "a torch.nn.Module", model)
    if not isinstance(swarm, str):
        raise _wrong_type("swarm", "a name (str)", swarm)
    if not isinstance(run, str | None):
        raise _wrong_type("run", "a name (str)", run)
    if evaluate is not None and not callable(evaluate):
        raise _wrong_type("evaluate", "a function that returns a loss", evaluate)
    if not (share is None or callable(share) or _is_names(share)):
        raise _wrong_type("share", "a list of parameter names, or a function of a name", share)


def check_shapes_are_known(model: nn.Module) -> None:
    """Raise `ConfigError` for a lazy layer. A task's are initialized with its data instead."""
    for name, value in (*model.named_parameters(), *model.named_buffers()):
        if is_lazy(value):
            raise ConfigError(
                f"'{name}' belongs to a lazy layer, and has no shape yet",
                "run one forward pass before join()",
                code=ErrorCode.UNSUPPORTED_MODEL,
                subject="model",
            )


def count_samples(loader: Any) -> int:
    """Return the total length of the data sets behind `loader`, or 0 if it is unknown."""
    if isinstance(loader, Mapping):
        loader = list(loader.values())
    if isinstance(loader, list | tuple):
        return sum(map(count_samples, loader))
    try:
        return len(loader.dataset)
    except AttributeError, TypeError, NotImplementedError:  # A stream of data has no length.
        return 0


def parse_samples(samples: int | None) -> int:
    try:
        return max(0, int(samples or 0))
    except TypeError, ValueError:
        raise _wrong_type("samples", "an integer", samples) from None


def parse_config(config: Mapping[str, object] | None) -> dict[str, object]:
    try:
        return dict(config or {})
    except TypeError, ValueError:
        raise _wrong_type("config", "a dict of settings", config) from None


def parse_min_members(min_members: int) -> int:
    if not isinstance(min_members, Integral) or not 1 <= min_members <= PLANNED_MEMBERS_MAX:
        raise ConfigError(
            f"min_members must be an integer from 1 to {PLANNED_MEMBERS_MAX}, which counts this "
            f"member, got {min_members!r}",
            code=ErrorCode.INVALID_VALUE,
            subject="min_members",
        )
    return int(min_members)


def parse_timeout(timeout_s: float | None, *, min_members: int) -> float:
    if timeout_s is None:
        return TIMEOUT_S if min_members == 1 else math.inf
    if not isinstance(timeout_s, Real) or math.isnan(timeout_s):
        raise _wrong_type("timeout_s", "a number of seconds, or math.inf", timeout_s)
    return float(timeout_s)


def parse_resume_step(resume_step: Any, *, plan: int) -> int | Literal["run"]:
    if resume_step is None:
        return 0 if plan else "run"
    if isinstance(resume_step, str) and resume_step == "run":
        return "run"
    if not _is_count(resume_step):
        raise _wrong_type("resume_step", 'an integer from 0, or "run"', resume_step)
    return int(resume_step)


def parse_plan(
    steps: float | None, patience_s: float | None, config: dict[str, object]
) -> dict[str, Any]:
    """Return the node's settings for these arguments. This takes `evaluate_only` from `config`."""
    is_evaluator = config.pop("evaluate_only", False) or steps is None
    if steps is None:
        steps = 0
    if steps != math.inf and not _is_count(steps):
        raise ConfigError(
            f"steps must be the number of calls of step() in the whole run, or math.inf for an "
            f"open-ended run, got {steps!r:.40}",
            code=ErrorCode.INVALID_VALUE,
            subject="steps",
        )
    if not (steps or is_evaluator):
        raise ConfigError(
            "steps is 0, so this member would not train",
            "if its data are less than one batch, set drop_last=False or lower the batch size",
            "if it only evaluates, leave out steps",
            code=ErrorCode.INVALID_VALUE,
            subject="steps",
        )
    settings: dict[str, Any] = {"steps": 0 if steps == math.inf else int(steps)}
    settings["evaluate_only"] = is_evaluator
    if patience_s is not None:
        settings["patience_s"] = patience_s
    return settings


def parse_gradient_terms(
    share_gradients: object, max_grad_norm: Any, *, plan: int, samples: int
) -> GradientTerms | None:
    """Return None unless `share_gradients` is set. `plan` is 0 unless the member trains by one."""
    if not isinstance(share_gradients, bool):  # A string such as "false" must not turn it on.
        raise _wrong_type("share_gradients", "True or False", share_gradients)
    if max_grad_norm is not None and not share_gradients:
        raise ConfigError(
            "max_grad_norm has an effect only with share_gradients=True",
            "clip in your loop instead",
            code=ErrorCode.UNUSED_SETTING,
            subject="max_grad_norm",
        )
    if not share_gradients:
        return None
    if max_grad_norm is not None and not (
        _is_number(max_grad_norm) and 0 < max_grad_norm < math.inf
    ):
        raise ConfigError(
            f"max_grad_norm must be a positive number or None, got {max_grad_norm!r:.40}",
            code=ErrorCode.INVALID_VALUE,
            subject="max_grad_norm",
        )
    if not plan:
        line = "share_gradients=True is only for members that train in a planned run"
        hint = "pass the same number as steps= at all sites"
    elif not samples:
        line = "share_gradients=True needs the number of this member's samples, as its weight"
        hint = "pass samples=len(dataset), without counting repetitions"
    else:
        norm = None if max_grad_norm is None else float(max_grad_norm)
        return GradientTerms(steps=plan, max_grad_norm=norm)
    raise ConfigError(line, hint, code=ErrorCode.CONFLICTING_SETTINGS, subject="share_gradients")


def _is_number(value: object) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


def _is_count(value: Any) -> bool:
    return _is_number(value) and float(value).is_integer() and value >= 0


def _is_names(value: object) -> bool:
    return isinstance(value, Collection) and all(isinstance(name, str) for name in value)


def _wrong_type(argument: str, expected: str, value: object) -> ConfigError:
    return ConfigError(
        f"{argument} must be {expected}, got {type(value).__name__}",
        code=ErrorCode.INVALID_VALUE,
        subject=argument,
    )
