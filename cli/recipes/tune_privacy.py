"""The privacy budget of `p2pnode tune`: its settings, and its messages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pnode.config.loading import load
from p2pnode.config.privacy import Private
from p2pnode.errors import ConfigError, ErrorCode

if TYPE_CHECKING:
    from p2pnode.cli.recipes.progress import ProgressDisplay
    from p2pnode.recipes.tuning.session import TuningSession

NOTICE = (
    "private training: the budget lasts for {steps:,} steps in all runs together, and protects "
    "each example, so a fact that is in several examples is protected less; other members' "
    "later training can erase what this member teaches (docs/reference/privacy.md)"
)


def resolve_budget(
    config: Mapping[str, object], directory: Path, *, steps: int | None
) -> Private | None:
    """Return the node's privacy budget, if it has one.

    Args:
        config: The settings on the command line.
        directory: The node's data directory.
        steps: The value of `--steps`, which is another name for `private.steps`.

    Raises:
        ConfigError: A setting is invalid, or the two numbers of steps differ.
    """
    private = load({**config, "data_dir": directory}).private
    if private is None or steps is None:
        return private
    given = config.get("private")
    if isinstance(given, dict) and given.get("steps", steps) != steps:
        raise ConfigError(
            f"--steps is {steps}, but private.steps is {private.steps}; give only one of them",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--steps",
        )
    return replace(private, steps=steps)


def train_privately(session: TuningSession, progress: ProgressDisplay) -> dict[str, Any]:
    """Spend the rest of the session's privacy budget, and return its state as JSON."""
    private = session.private
    assert private is not None, "the node has a privacy budget"

    def show_step() -> None:
        progress.update(
            "training", steps=private.steps, total=private.steps_max, note=private.describe()
        )

    progress.message(NOTICE.format(steps=private.steps_max))
    private.wait_for_peer(lambda: progress.update("waiting for a member to confirm the budget"))
    session.train_privately(show_step)
    progress.message(
        f"the privacy budget is spent after {private.steps:,} steps: {private.describe()}; to "
        "train more, raise both private.epsilon and --steps, and pass --continue"
    )
    return private.report()
