"""Check that a script which returns to a planned run fits where the run is, and report on that."""

import math
from collections.abc import Sequence
from contextlib import suppress

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.protocols.api.model_state import Pace
from p2pnode.protocols.records.setup_mode import WAIT_FRACTION, WAIT_STEPS_MIN
from p2pnode.protocols.rounds.planned.status import MemberProgress
from p2pnode.storage.directory import EPOCHS_FILE
from p2pnode.storage.durable import write_atomically
from p2pnode.storage.runs import FROM_CHECKPOINT_HINT, START_OVER_HINT, Run

WHOLE_PLAN_HINT = "pass the whole run's steps as steps=, and those already taken as resume_step="
SKIP_HINT = (
    "to skip those steps, resume from a recent checkpoint, or in a plain loop pass "
    'resume_step="run" and begin at swarm.steps'
)


def describe_catching_up(steps: int, first_step: int) -> str:
    """Return the note for a script that is behind the run."""
    return with_hints(
        f"this script is at step {steps:,}, but the run is at step {first_step:,}, so its steps "
        "until then are discarded while the others wait",
        SKIP_HINT,
    )


def describe_old_weights(first_step: int) -> str:
    """Return the warning for a script at step 0, whose user may expect a new run."""
    return with_hints(
        f"warning: this script starts at step 0, but continues from the run's weights at step "
        f"{first_step:,}, and its steps until then are discarded",
        START_OVER_HINT,
        "if that resumes too, as after replacing a machine, pass another name as run= everywhere",
        SKIP_HINT,
    )


def describe_changed_plan(last_plan: int, pace: Pace) -> str:
    """Return the note for a script that returns with another plan."""
    return with_hints(
        f"the plan has changed from {last_plan:,} to {pace.plan:,} steps, of which the first "
        f"{pace.first_step:,} count as taken",
        "to train for longer instead, finish the old plan, and then pass continue_finished=True",
    )


def check_whole_plan(last_plan: int, pace: Pace) -> None:
    """Raise `ConfigError` if a plan has just shrunk by about the steps that were taken."""
    removed = 1 - pace.plan / last_plan if last_plan else 0.0
    position = pace.first_step / pace.plan
    if position / 2 < removed <= position + WAIT_FRACTION:
        raise ConfigError(
            f"the plan of {pace.plan:,} steps seems to be only what remains of {last_plan:,}",
            WHOLE_PLAN_HINT,
            "if it is the whole run, with larger batches or less data, start the script again",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="steps",
        )


def reached_step(members: Sequence[MemberProgress], plan: int) -> int:
    """Return the step of `plan` up to which any member has published updates."""
    fractions = (each.published_steps / each.plan for each in members if each.plan)
    return math.floor(plan * max(fractions, default=0.0))


def check_not_ahead(resume_step: int, *, reached: int, plan: int) -> None:
    """Raise `ConfigError` if the run's weights lack much of what the script has done."""
    # A healthy member is furthest beyond its updates while it waits for the check of its setup.
    if min(resume_step, plan) <= reached + WAIT_STEPS_MIN + WAIT_FRACTION * plan:
        return
    raise ConfigError(
        f"the script resumes at step {resume_step:,}, but the members have the run's updates only "
        f"up to step {reached:,}",
        "if this checkpoint belongs to another attempt, start from an earlier one, or from none",
        FROM_CHECKPOINT_HINT,
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject="resume_step",
    )


def check_epochs(run: Run, *, epoch_steps: int) -> None:
    """Remember a plan's number of epochs, and compare that of a later plan with it.

    That tells a plan of only the remaining steps from one for larger batches. A loop without
    epochs has only `check_whole_plan`.

    Raises:
        ConfigError: The number has changed.
    """
    path = run.directory / EPOCHS_FILE
    epochs = round(run.plan / epoch_steps)
    before = epochs
    with suppress(OSError, ValueError):  # The node reports a failing disk.
        if run.earlier_plans:
            before = int(path.read_text())
        else:
            write_atomically(path, str(epochs).encode())
    if epochs != before:
        raise ConfigError(
            f"this member has planned {before:,} epochs in this run, but now {epochs:,}",
            WHOLE_PLAN_HINT,
            f"for another number of epochs: {START_OVER_HINT}",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="steps",
        )
