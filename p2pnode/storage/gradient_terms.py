"""Record in the header of a run's initial weights whether its members share gradients.

Each member compares the record with its own arguments. So it can refuse a member, but it never
turns the option on.
"""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, METADATA_FILE, NEW_RUN_HINT
from p2pnode.storage.metadata import read_entries

HEADER_KEY = "share_gradients"
WHAT_GRADIENTS_REVEAL = "a gradient can reveal the samples of its batch"


@dataclass(frozen=True, slots=True, kw_only=True)
class GradientTerms:
    """The arguments of `join` that must be the same for all members that share gradients."""

    steps: int
    max_grad_norm: float | None


def terms_entries(terms: GradientTerms | None) -> dict[str, str]:
    """Return the entries with which a safetensors header holds `terms`."""
    return {} if terms is None else {HEADER_KEY: msgspec.json.encode(terms).decode()}


def check_terms(own: GradientTerms | None, directory: Path, *, is_loop: bool) -> None:
    """Raise `ConfigError` unless a member that trains has the terms of the run in `directory`."""
    run = read_terms(directory)
    if own == run:
        return
    subject = "share_gradients"
    further_hints = []
    if run is None:
        line = "this script passes share_gradients=True, but the run has begun without it"
        hint = "leave it out, or pass it at all sites, and let a member that trains start the run"
    elif own is None and is_loop:
        line = "the members of this run share their gradients, but this script has not asked to"
        hint = f"pass share_gradients=True if you trust them all: {WHAT_GRADIENTS_REVEAL}"
    elif own is None:
        line = "the members of this run share their gradients, which only scripts can do"
        hint = "train with p2pnode.join(), or only follow the run with --evaluate-only"
    elif own.steps != run.steps:
        subject = "steps"
        line = (
            f"members that share gradients take the same steps, but this one plans {own.steps:,}, "
            f"and the run has {run.steps:,}"
        )
        hint = (
            f"plan {run.steps} steps, with a sampler's num_samples, or with the same max_steps and "
            "eval_steps in all Trainers"
        )
        if own.steps > run.steps:
            further_hints.append(f"if this site is the largest, let all plan {own.steps} steps")
    else:
        subject = "max_grad_norm"
        line = (
            f"gradients are clipped at {own.max_grad_norm} here, but {run.max_grad_norm} in the run"
        )
        hint = "use the run's value"
    raise ConfigError(
        line,
        hint,
        *further_hints,
        f"to train differently, {NEW_RUN_HINT}",
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject=subject,
    )


def read_terms(directory: Path) -> GradientTerms | None:
    """Return the terms of the run in `directory`, or None unless its members share gradients."""
    # A daemon whose download has failed has only the run's header, and its own weights.
    for name in (INITIAL_WEIGHTS_FILE, METADATA_FILE):
        with suppress(OSError, ValueError, KeyError, RecursionError, msgspec.MsgspecError):
            text = read_entries(directory / name)[HEADER_KEY]
            return msgspec.json.decode(text, type=GradientTerms)
    return None
