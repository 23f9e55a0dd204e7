"""The errors for the starts that `decide_start` refuses."""

from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.wire.limits import PLANNED_MEMBERS_MAX
from p2pnode.storage.directory import NEW_RUN_HINT
from p2pnode.storage.runs import FROM_CHECKPOINT_HINT, Run

TRAIN_TASK_ON_HINT = f"to train on, export its model, load that in your task, and {NEW_RUN_HINT}"


def no_run_to_serve(data_dir: Path) -> ConfigError:
    """Return the error for a start with `serve` and without a finished run."""
    return ConfigError(
        f"serve is set, but {data_dir} has no finished run of this model and name to serve",
        "leave out serve, or pass on the model with `p2pnode export`",
        code=ErrorCode.NO_RUN_TO_RESUME,
        subject="serve",
    )


def no_run_to_resume(step: int | str, data_dir: Path) -> ConfigError:
    """Return the error for a script whose own checkpoint belongs to no run that can be entered."""
    return ConfigError(
        f"the script resumes at step {step:,}, but neither {data_dir} nor a member that is online "
        "has its run",
        "pass the data_dir, the run and the model of its last start",
        FROM_CHECKPOINT_HINT,
        "if this is a new machine, pass an invitation from a member that is still in the run",
        code=ErrorCode.NO_RUN_TO_RESUME,
        subject="resume_step",
    )


def too_many_members(members: int) -> ConfigError:
    """Return the error for a plan in a swarm whose members can't all be tracked."""
    return ConfigError(
        f"a planned run can have {PLANNED_MEMBERS_MAX} members, and this swarm has {members}",
        "leave out steps on all members, and end the open-ended run with `p2pnode finish`",
        "or create a swarm for fewer members",
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject="steps",
    )


def plan_changed(run: Run, plan: int, *, is_script: bool) -> ConfigError:
    """Return the error for another plan in a finished run, or together with a checkpoint."""
    change = f"has planned {run.plan:,} steps in the run '{run.label}', but now {plan:,}"
    if run.is_finished:
        line = f"this member {change}, and that run is finished"
        hints = _hints_after_end(is_script=is_script)
    else:
        line = f"this member {change}, so the step of its checkpoint is ambiguous"
        hints = _hints_for_plan(run, is_script=is_script)
    return ConfigError(line, *hints, code=ErrorCode.CONFLICTING_SETTINGS, subject="steps")


def has_ended(run: Run) -> ConfigError:
    """Return the error for `Recall`. A script catches it, and loads the model from its subject."""
    return ConfigError(
        f"the run '{run.label}' has ended",
        TRAIN_TASK_ON_HINT,
        code=ErrorCode.RUN_FINISHED,
        subject=str(run.directory),
    )


def other_kind(plan: int, *, is_script: bool) -> ConfigError:
    """Return the error for a plan in an open-ended run, or for none in a planned run."""
    if plan:
        line = "the run is open-ended, so its members have no number of steps"
        hint = "pass steps=math.inf" if is_script else "leave out --steps"
    else:
        line = "the run is planned, so this member needs a finite number of steps too"
        hint = "pass it as steps=" if is_script else "pass it with --steps"
    option = "run=" if is_script else "--run"
    return ConfigError(
        line,
        hint,
        f"or begin another run, by passing a new name as {option} at all sites",
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject="steps",
    )


def _hints_after_end(*, is_script: bool) -> list[str]:
    if not is_script:
        return [TRAIN_TASK_ON_HINT]
    return [
        "to train on from its final model, pass continue_finished=True at all sites",
        "to train from the beginning, start at step 0 with another name as run=, at all sites",
    ]


def _hints_for_plan(run: Run, *, is_script: bool) -> list[str]:
    restore = f"plan {run.plan:,} steps again: those of the whole run, not only the remaining ones"
    if not is_script:
        return [restore, f"for another plan, have all members {NEW_RUN_HINT}"]
    return [
        "for another batch size or other data, start without the checkpoint while the others wait",
        restore,
        FROM_CHECKPOINT_HINT,
    ]
