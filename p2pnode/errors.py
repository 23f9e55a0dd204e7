"""The exception hierarchy and its error codes.

An error's message is for people and may change. Programs and tests read its `code` and `subject`.
Messages never contain an invitation, because `redact` removes them.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable
from enum import StrEnum

# A test keeps this equal to `project.urls.Repository` in pyproject.toml, which is not set yet.
# Reading the package's metadata instead would slow down the start of every command.
REPOSITORY_URL = ""

NO_WINDOWS = "it runs on Linux and macOS; on Windows, install it in WSL 2 (`wsl --install`)"

# Mail and chat programs change an invitation's case and insert separators. These patterns allow
# for both.
_SEPARATORS = r"[^0-9A-Za-z\0]*"
_PREFIX = f"(?i:{_SEPARATORS.join('p2pnode')}){_SEPARATORS}"
INVITATION_START = re.compile(f"{_PREFIX}([1-9])")  # The group is the format version.
# Base58 characters directly after the prefix distinguish an invitation from "p2pnode-1".
_FOUR_BASE58 = "[1-9A-HJ-NP-Za-km-z]{4}"
# Also matches an invitation that contains a wrong character.
_INVITATION = re.compile(
    rf"((?i:p2pnode)[1-9]|{_PREFIX}[1-9](?={_FOUR_BASE58}))[^\s\"'`()\[\],;]{{16,}}"
)
_FIRST_LINE = re.compile(f"(?i:p2pnode)[1-9]{_FOUR_BASE58}|{_PREFIX}[1-9]…")
# The rest of a wrapped invitation, without separators. Prose has fewer digits and capitals.
_CONTINUATION = re.compile(r"(?:[a-z]{0,9}[1-9A-Z]){8}")


def redact(text: str) -> str:
    """Return `text` with each invitation reduced to its prefix."""
    text = _INVITATION.sub(r"\1…", text)
    for start in _FIRST_LINE.finditer(text):
        remainder = re.sub("[^0-9A-Za-z]+", "", text[start.end() :])
        if _CONTINUATION.match(remainder):
            # The end of a wrapped invitation can't be found, so drop the rest of the text.
            return f"{text[: start.start()]}p2pnode1…"
    return text


def docs_url(page: str) -> str:
    """Return the URL of a page below `docs/`. Without a repository, it is relative to a clone."""
    root = f"{REPOSITORY_URL}/blob/main/" if REPOSITORY_URL else ""
    return f"{root}docs/{page}"


def help_url(code: str) -> str:
    """Return the URL of the troubleshooting entry for an error or an alert."""
    return docs_url(f"reference/troubleshooting.md#{code}")


def did_you_mean(name: str, names: Iterable[str]) -> str:
    """Return a suggestion for a misspelled name, or an empty string if no name is close."""
    matches = difflib.get_close_matches(name, names, n=1)
    return f" (did you mean '{matches[0]}'?)" if matches else ""


def first_line(error: Exception) -> str:
    """Return the first line of an error's message, or the name of its type if it has none."""
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


class ErrorCode(StrEnum):
    """Identifies the cause of an error. The command line prints it in brackets."""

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
    INVALID_ADDRESS = "invalid-address"  # Not a multiaddr, or one without a valid peer id.
    UNKNOWN_PEER = "unknown-peer"  # Neither a member's name nor a peer id.
    NOT_AN_INVITATION = "not-an-invitation"
    DAMAGED_INVITATION = "damaged-invitation"  # Truncated or mistyped.
    MALFORMED_INVITATION = "malformed-invitation"  # The checksum is right, but the content isn't.
    EXPIRED_INVITATION = "expired-invitation"
    NEWER_VERSION = "newer-version"  # An invitation or a file is from a newer p2pnode.

    # Tasks and their data
    TASK_NOT_FOUND = "task-not-found"
    TASK_NOT_IMPORTABLE = "task-not-importable"  # A lambda or a nested function.
    TASK_FAILED = "task-failed"  # The task's file or function raised an exception.
    INVALID_TASK = "invalid-task"  # The subject is the field of `Task`.
    TASK_DATA_MISMATCH = "task-data-mismatch"  # The model or the loss fails on the data.
    INVALID_SAMPLE = "invalid-sample"  # The subject is the argument that is invalid.
    REWARD_FAILED = "reward-failed"
    CANNOT_SPLIT_DATA = "cannot-split-data"
    DOWNLOAD_FAILED = "download-failed"
    DAMAGED_DOWNLOAD = "damaged-download"  # A data set's or a model's file has a wrong checksum.
    DEVICE_UNAVAILABLE = "device-unavailable"
    NOT_ENOUGH_MEMORY = "not-enough-memory"  # For the copies of the model that the mode needs.

    # Training
    TRIAL_FAILED = "trial-failed"  # The task's first training step or evaluation failed.
    UNSUITABLE_MODE = "unsuitable-mode"  # The task or model cannot learn in the chosen mode.
    UNREADABLE_CHECKPOINT = "unreadable-checkpoint"
    CHECKPOINT_MISMATCH = "checkpoint-mismatch"  # The checkpoint is of a model with other layers.
    METADATA_MISMATCH = "metadata-mismatch"  # The subject is the name of the value.
    METADATA_UNAVAILABLE = "metadata-unavailable"  # The inviting member did not send it.
    UNUSABLE_LEDGER_CHECKPOINT = "unusable-ledger-checkpoint"
    CANNOT_START_TRAINER = "cannot-start-trainer"  # The calling program cannot start a Python.
    TRAINER_FAILED = "trainer-failed"
    TRAINER_RESTARTING = "trainer-restarting"
    TRAINER_STOPPED = "trainer-stopped"
    LOOP_DISCONNECTED = "loop-disconnected"
    PRIVACY_UNSUPPORTED = "privacy-unsupported"  # DP-SGD cannot train this task.
    PRIVACY_CHANGED = "privacy-changed"  # A data directory is private from the start, or never.
    UNREADABLE_PRIVACY_BUDGET = "unreadable-privacy-budget"
    OPACUS_MISUSED = "opacus-misused"  # A training loop's noisy steps cannot be counted.

    # Training loops and recipes
    UNSUPPORTED_MODEL = "unsupported-model"  # Its parameters cannot be shared with peers.
    NODE_START_FAILED = "node-start-failed"
    JOIN_TIMED_OUT = "join-timed-out"  # The swarm's current weights did not arrive.
    JOIN_REFUSED = "join-refused"  # A member did not accept the invitation or the settings.
    MODEL_MISMATCH = "model-mismatch"  # The model's tensors differ from the swarm's.
    LOOP_REQUEST_FAILED = "loop-request-failed"
    NO_PROCESS_GROUP = "no-process-group"
    RANK_ZERO_ONLY = "rank-zero-only"
    RANKS_OUT_OF_STEP = "ranks-out-of-step"  # Only some ranks make a call that needs all.
    MISPLACED_CALL = "misplaced-call"  # A method is called in the wrong order, block or process.
    INVALID_TABLE = "invalid-table"  # The file that is passed to `p2pnode train` or `predict`.
    MISSING_COLUMN = "missing-column"  # The subject is the column.
    INVALID_CELL = "invalid-cell"  # The subject is the column.
    UNKNOWN_CLASS = "unknown-class"  # The subject is the class.
    TOO_FEW_CLASSES = "too-few-classes"
    DIFFERENT_UNITS = "different-units"  # The subject is the column.
    INVALID_DESCRIPTION = "invalid-description"  # Of a model's inputs, from a peer or a file.
    NO_TRAINED_MODEL = "no-trained-model"  # In the directory that is passed to `p2pnode predict`.

    # Data directory and storage
    UNUSABLE_DATA_DIR = "unusable-data-dir"
    DATA_DIR_IN_USE = "data-dir-in-use"
    INSECURE_PERMISSIONS = "insecure-permissions"  # Other users can access a key or its directory.
    DAMAGED_IDENTITY = "damaged-identity"
    LEDGER_MISMATCH = "ledger-mismatch"  # The saved ledger is from another swarm or task.
    DAMAGED_LEDGER = "damaged-ledger"
    DISK_FAILURE = "disk-failure"

    # Node and command line
    INVALID_REQUEST = "invalid-request"  # A malformed request on the control socket.
    REQUEST_FAILED = "request-failed"  # The daemon timed out or failed while it handled a request.
    NODE_NOT_READY = "node-not-ready"  # The node is starting or stopping.
    TRAINER_UNAVAILABLE = "trainer-unavailable"  # The training process doesn't start or respond.
    MODEL_EXCEEDS_LIMITS = "model-exceeds-limits"
    ALREADY_EXISTS = "already-exists"  # A command would overwrite a file or a directory.

    # Monitoring
    INVALID_RESPONSE = "invalid-response"  # A daemon's answer can't be read; versions may differ.
    NO_TERMINAL = "no-terminal"  # The requested output needs an interactive terminal.
    NO_NODE_DATA = "no-node-data"  # A directory holds no node, history or model to read.
    AMBIGUOUS_MEMBER = "ambiguous-member"  # Several members have the given name.
    PORT_UNAVAILABLE = "port-unavailable"  # The dashboard can't listen on its address.

    # Network and access control
    PORT_IN_USE = "port-in-use"
    CANNOT_LISTEN = "cannot-listen"  # A privileged port, or an address of another machine.
    TOO_FEW_OPEN_FILES = "too-few-open-files"
    TRANSPORT_FAILED = "transport-failed"
    WRONG_SWARM = "wrong-swarm"  # An invitation or a data directory belongs to another swarm.
    INVITATION_REQUIRED = "invitation-required"
    CANNOT_ALLOW = "cannot-allow"
    NOT_ADMITTED = "not-admitted"  # The request needs a node that is already a member.
    OPEN_SWARM = "open-swarm"  # An open swarm has no invitations or bans.
    CREATOR_ONLY = "creator-only"  # Only the swarm's creator can do that.
    NOT_CONNECTED = "not-connected"  # The request needs an up-to-date list of members.
    SWARM_FULL = "swarm-full"
    DAMAGED_SWARM_KEY = "damaged-swarm-key"

    # Simulations
    UNKNOWN_SCENARIO = "unknown-scenario"
    IMPOSSIBLE_TOPOLOGY = "impossible-topology"  # No connected graph has that size and degree.
    TASK_UNFIT_FOR_SCENARIO = "task-unfit-for-scenario"  # A scenario key needs a different task.
    INCONSISTENT_MODELS = "inconsistent-models"  # Nodes share one model, or their shapes differ.
    CLUSTER_UNREACHABLE = "cluster-unreachable"
    CLUSTER_RUN_FAILED = "cluster-run-failed"
    CLUSTER_PROCESS_LOST = "cluster-process-lost"


class P2PNodeError(Exception):
    """Base class of the errors that p2pnode reports to its user.

    Args:
        message: What went wrong and what to do about it.
        code: The cause.
        subject: The setting, flag, field or file that the error is about, if there is one.

    Attributes:
        code: An `ErrorCode`. Programs should check this instead of the message.
        subject: The name of what the error is about, or None.

    Example:
        ```python
        try:
            swarm = p2pnode.join(model, invitation=invitation)
        except p2pnode.P2PNodeError as error:
            if error.code is p2pnode.ErrorCode.EXPIRED_INVITATION:
                sys.exit("Ask for a new invitation.")
            raise
        ```
    """

    def __init__(self, message: str, *, code: ErrorCode, subject: str | None = None) -> None:
        super().__init__(redact(message))
        self.code = code
        self.subject = None if subject is None else redact(subject)
        self.add_note(f"See {help_url(code)}")  # Appears in tracebacks, but not in `str(error)`.

    def __reduce__(self) -> tuple[object, ...]:
        # The default calls `__init__` without the keyword arguments. Ray and multiprocessing use
        # this method to pass an error to another process.
        return _new_error, (type(self), self.args), self.__dict__


def _new_error(cls: type[P2PNodeError], args: tuple[object, ...]) -> P2PNodeError:
    return cls.__new__(cls, *args)


class ConfigError(P2PNodeError):
    """The user's input is invalid. The command line exits with status 2."""


class TransportError(P2PNodeError):
    """The network transport could not be started."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code=ErrorCode.TRANSPORT_FAILED)


class DiskError(P2PNodeError):
    """The disk is full, read-only or broken. Nothing has changed, and the caller may retry."""

    def __init__(
        self, message: str, *, code: ErrorCode = ErrorCode.DISK_FAILURE, subject: str | None = None
    ) -> None:
        super().__init__(message, code=code, subject=subject)


class NotRunning(P2PNodeError):
    """No daemon answers in a data directory, a swarm is closed, or a node is not running."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code=ErrorCode.NOT_RUNNING)


class ControlError(P2PNodeError):
    """The daemon refused a request on its control socket."""


class NodeStartedByImport(BaseException):
    """Stops a training process from importing a file that also starts a node.

    This is not an `Exception`, because the user's code must not catch it.
    """


def invalid_sample(name: str, problem: str) -> ConfigError:
    """Return the error for the argument `name` of `add_sample` or `predict`."""
    return ConfigError(f"invalid {name}: {problem}", code=ErrorCode.INVALID_SAMPLE, subject=name)
