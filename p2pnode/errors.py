"""The exception hierarchy and its error codes.

An error's message is for people and may change. Programs and tests read its `code` and `subject`.
Messages never contain an invitation, because `redact` removes them.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from enum import StrEnum

NO_WINDOWS = "it runs on Linux and macOS; on Windows, install it in WSL 2 (`wsl --install`)"

_BETWEEN = r"[^0-9A-Za-z\0]*"
_PREFIX = f"(?i:{_BETWEEN.join('p2pnode')}){_BETWEEN}"
BEGINNING = re.compile(f"{_PREFIX}([1-9])")  # of an invitation, as it comes by mail or from a phone
# Characters of an invitation: none follow the name of a directory "p2pnode-1".
_FOUR = "[1-9A-HJ-NP-Za-km-z]{4}"
_LIKE_AN_INVITATION = re.compile(  # also an invitation with a wrong character in it
    rf"((?i:p2pnode)[1-9]|{_PREFIX}[1-9](?={_FOUR}))[^\s\"'`()\[\],;]{{16,}}"
)
_FIRST_LINE = re.compile(f"(?i:p2pnode)[1-9]{_FOUR}|{_PREFIX}[1-9]…")
# Without separators; a sentence has fewer digits and capitals.
_MORE_LINES = re.compile(r"(?:[a-z]{0,9}[1-9A-Z]){8}")


def redact(text: str) -> str:
    """Return `text` with each invitation in it cut down to its beginning."""
    text = _LIKE_AN_INVITATION.sub(r"\1…", text)
    for first in _FIRST_LINE.finditer(text):
        # Their end can't be found.
        if _MORE_LINES.match(re.sub("[^0-9A-Za-z]+", "", text[first.end() :])):
            return f"{text[: first.start()]}p2pnode1…"
    return text


def nearest(name: str, names: Iterable[str]) -> str:
    """Return a suggestion for a misspelled name, or nothing."""
    near = difflib.get_close_matches(name, names, n=1)
    return f" (did you mean '{near[0]}'?)" if near else ""


def first_line(error: Exception) -> str:
    """Return the first line of a library's error, or its kind if it has no text."""
    return (str(error).strip().splitlines() or [type(error).__name__])[0]


class ErrorCode(StrEnum):
    """Identifies the cause of an error. The command line prints it in brackets."""

    UNCLASSIFIED = "unclassified"

    # General
    INVALID_VALUE = "invalid-value"  # A setting, flag or argument has a wrong type or range.
    UNKNOWN_NAME = "unknown-name"  # A key, or a name that is chosen from a list, does not exist.
    CONFLICTING_SETTINGS = "conflicting-settings"
    UNUSED_SETTING = "unused-setting"  # A setting would have no effect.
    MISSING_PACKAGE = "missing-package"  # An optional dependency is not installed.
    UNREADABLE_FILE = "unreadable-file"  # A file that the user named is missing or malformed.
    UNWRITABLE_FILE = "unwritable-file"
    UNSUPPORTED_PLATFORM = "unsupported-platform"
    NOT_RUNNING = "not-running"

    # Settings and invitations
    TODO_0 = "todo-0"  # Replace this line with the codes of this section.

    # Tasks and their data
    TODO_1 = "todo-1"  # Replace this line with the codes of this section.

    # Training
    TRIAL_FAILED = "trial-failed"  # The task's first training step or evaluation failed.
    UNSUITABLE_MODE = "unsuitable-mode"  # The task or model cannot learn in the chosen mode.
    UNREADABLE_CHECKPOINT = "unreadable-checkpoint"
    CHECKPOINT_MISMATCH = "checkpoint-mismatch"  # The checkpoint is of a model with other layers.
    UNUSABLE_SNAPSHOT = "unusable-snapshot"  # The compacted ledger is missing or damaged.
    CANNOT_START_TRAINER = "cannot-start-trainer"  # The calling program cannot start a Python.
    TRAINER_FAILED = "trainer-failed"
    TRAINER_STOPPED = "trainer-stopped"
    LOOP_DISCONNECTED = "loop-disconnected"
    PRIVACY_UNSUPPORTED = "privacy-unsupported"  # DP-SGD cannot train this task.
    PRIVACY_CHANGED = "privacy-changed"  # A data directory is private from the start, or never.
    UNREADABLE_PRIVACY_BUDGET = "unreadable-privacy-budget"
    OPACUS_MISUSED = "opacus-misused"  # A training loop's noisy steps cannot be counted.

    # Training loops and recipes
    TODO_3 = "todo-3"  # Replace this line with the codes of this section.

    # Data directory and storage
    TODO_4 = "todo-4"  # Replace this line with the codes of this section.

    # Node and command line
    TODO_5 = "todo-5"  # Replace this line with the codes of this section.

    # Monitoring
    TODO_6 = "todo-6"  # Replace this line with the codes of this section.

    # Network and access control
    TODO_7 = "todo-7"  # Replace this line with the codes of this section.

    # Simulations
    TODO_8 = "todo-8"  # Replace this line with the codes of this section.


class P2PNodeError(Exception):
    """Base class of the errors that p2pnode reports to its user.

    Args:
        message: What went wrong and what to do about it.
        code: The cause.
        subject: The setting, flag, field or file that the error is about, if there is one.
    """

    def __init__(
        self, message: str, *, code: ErrorCode = ErrorCode.UNCLASSIFIED, subject: str | None = None
    ) -> None:
        super().__init__(redact(message))
        self.code = code
        self.subject = None if subject is None else redact(subject)


class ConfigError(P2PNodeError):
    """The user's input is invalid. The command line exits with status 2."""


class DiskError(ConfigError):
    """The disk is full, read-only or broken. Nothing has changed, and the caller may retry."""


class NotRunning(P2PNodeError):
    """No daemon answers in a data directory."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code=ErrorCode.NOT_RUNNING)


class ControlError(P2PNodeError):
    """The daemon refused a request on its control socket."""


class NodeStartedByImport(BaseException):
    """Stops a training process from importing a file that also starts a node.

    This is not an `Exception`, because the user's code must not catch it.
    """
