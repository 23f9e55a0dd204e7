"""The exception hierarchy and its error codes.

An error's message is for people and may change. Programs and tests read its `code` and `subject`.
Messages never contain an invitation, because `redact` removes them.
"""

import difflib
import re
from collections.abc import Iterable
from enum import StrEnum

HINT_SEPARATOR = "\n  hint: "
_HINT_OPENINGS = ("or ", "then ", "then, ", "if ", "unless ", "otherwise", "to ", "for ")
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


def did_you_mean(name: str, names: Iterable[str]) -> str:
    """Return a suggestion for a misspelled name, or an empty string if no name is close."""
    matches = difflib.get_close_matches(name, names, n=1)
    return f" (did you mean '{matches[0]}'?)" if matches else ""


def with_hints(line: str, *hints: str) -> str:
    """Return a message: what has happened, and then a line for each thing to do about it.

    A further step begins with "then". Any other hint is an alternative to those before it, and
    begins with "or", unless it states its own condition.
    """
    lines = HINT_SEPARATOR.join([line, *hints]).split(HINT_SEPARATOR)
    marked = (each if each.startswith(_HINT_OPENINGS) else f"or {each}" for each in lines[2:])
    return HINT_SEPARATOR.join([*lines[:2], *marked])


def split_hints(message: str) -> tuple[str, tuple[str, ...]]:
    """Return arguments from which `with_hints` makes `message`."""
    line, *hints = message.split(HINT_SEPARATOR)
    return line, tuple(hints)


def first_line(error: Exception) -> str:
    """Return the first line of an error's message, or the name of its type if it has none."""
    lines = str(error).strip().splitlines()
    return lines[0] if lines else type(error).__name__


class ErrorCode(StrEnum):
    """The kind of an error, for programs. The command line prints it in brackets."""

    # Settings, flags and arguments
    INVALID_VALUE = "invalid-value"  # A setting, flag or argument has a wrong type or range.
    INVALID_ADDRESS = "invalid-address"  # Not a multiaddr, or one without a valid peer id.
    UNKNOWN_NAME = "unknown-name"  # A key, or a name that is chosen from a list, does not exist.
    CONFLICTING_SETTINGS = "conflicting-settings"  # With each other, the run or the task.
    UNUSED_SETTING = "unused-setting"  # A setting would have no effect.
    MISPLACED_CALL = "misplaced-call"  # A call in the wrong order, block, process or rank.

    # This machine
    UNSUPPORTED_PLATFORM = "unsupported-platform"  # Nodes need Linux or macOS.
    MISSING_PACKAGE = "missing-package"  # An optional dependency is not installed.
    DEVICE_UNAVAILABLE = "device-unavailable"  # PyTorch can't find the requested device.
    NOT_ENOUGH_MEMORY = "not-enough-memory"  # For the copies of the model that the mode needs.
    CANNOT_LISTEN = "cannot-listen"  # The port is in use or privileged, or the address is foreign.
    TOO_FEW_OPEN_FILES = "too-few-open-files"  # The process can't open enough connections.
    TRANSPORT_FAILED = "transport-failed"  # The network stack did not start.
    DOWNLOAD_FAILED = "download-failed"  # A data set did not arrive, or has a wrong checksum.
    CLUSTER_FAILED = "cluster-failed"  # A Ray cluster is unreachable, or has lost a simulation.

    # Files
    UNREADABLE_FILE = "unreadable-file"  # A file that the user named is missing or malformed.
    UNWRITABLE_FILE = "unwritable-file"  # An output file can't be written.
    ALREADY_EXISTS = "already-exists"  # A command would overwrite a file or a directory.
    UNUSABLE_DATA_DIR = "unusable-data-dir"  # It can't be created or opened.
    DATA_DIR_IN_USE = "data-dir-in-use"  # Another process has locked it.
    NO_NODE_DATA = "no-node-data"  # A directory holds no node, history or model to read.
    INSECURE_PERMISSIONS = "insecure-permissions"  # Other users can access a key or its directory.
    DAMAGED_FILE = "damaged-file"  # A key, checkpoint, ledger or privacy budget can't be read.
    NEWER_VERSION = "newer-version"  # An invitation or a file is from a newer p2pnode.
    OLDER_VERSION = "older-version"  # A setting or a scenario key is from an older p2pnode.
    DISK_FAILURE = "disk-failure"  # The disk is full, read-only or broken.

    # Membership
    INVALID_INVITATION = "invalid-invitation"  # Truncated, mistyped, or no invitation at all.
    EXPIRED_INVITATION = "expired-invitation"  # By this machine's clock.
    INVITATION_REQUIRED = "invitation-required"  # An address alone admits nobody.
    WRONG_SWARM = "wrong-swarm"  # An invitation or a data directory belongs to another swarm.
    NOT_ADMITTED = "not-admitted"  # The request needs a node that is already a member.
    NOT_CONNECTED = "not-connected"  # The request needs an up-to-date list of members.
    CREATOR_ONLY = "creator-only"  # Only the swarm's creator can do that.
    UNKNOWN_PEER = "unknown-peer"  # Neither a peer id nor the name of exactly one member.
    SWARM_FULL = "swarm-full"  # It has 1,024 members, or as many bans.

    # Joining a run
    NODE_START_FAILED = "node-start-failed"  # A training loop's node exited during its start.
    JOIN_TIMED_OUT = "join-timed-out"  # The run's weights, or `min_members`, did not arrive.
    JOIN_REFUSED = "join-refused"  # A member did not accept the invitation or the settings.
    MODEL_MISMATCH = "model-mismatch"  # The model's tensors differ from the run's.
    SETUP_MISMATCH = "setup-mismatch"  # The rate, input scale or class order is unlike the run's.
    CHECKPOINT_MISMATCH = "checkpoint-mismatch"  # What is saved belongs to another model or run.
    RUN_FINISHED = "run-finished"  # The run takes no further step.
    NO_RUN_TO_RESUME = "no-run-to-resume"  # `resume_step` or `serve` needs an earlier run.
    METADATA_MISMATCH = "metadata-mismatch"  # The subject is the name of the value.
    METADATA_UNAVAILABLE = "metadata-unavailable"  # No member has sent it.

    # Models, tasks and their data
    UNSUPPORTED_MODEL = "unsupported-model"  # Its parameters cannot be shared with peers.
    MODEL_EXCEEDS_LIMITS = "model-exceeds-limits"  # It is larger than the setting `limits` allows.
    UNSUITABLE_MODE = "unsuitable-mode"  # The task or model cannot learn in the chosen mode.
    TASK_NOT_FOUND = "task-not-found"  # A wrong file, module or function name.
    INVALID_TASK = "invalid-task"  # The function, or the field of `Task` that is the subject.
    TASK_FAILED = "task-failed"  # The task's file or one of its functions raised an exception.
    TASK_DATA_MISMATCH = "task-data-mismatch"  # The model or the loss fails on the data.
    TRIAL_FAILED = "trial-failed"  # The task's first training step or evaluation failed.
    INVALID_SAMPLE = "invalid-sample"  # The subject is the argument that is invalid.
    CANNOT_SPLIT_DATA = "cannot-split-data"  # Too few samples, owners or classes for the nodes.
    INVALID_TABLE = "invalid-table"  # The subject is the file, the column or the class.
    AMBIGUOUS_TABLE = "ambiguous-table"  # The subject is the option that decides.
    DIFFERENT_UNITS = "different-units"  # The subject is the column.
    INVALID_DESCRIPTION = "invalid-description"  # Of a model's inputs, from a peer or a file.
    PRIVACY_UNSUPPORTED = "privacy-unsupported"  # DP-SGD can't take or count these steps.
    PRIVACY_CHANGED = "privacy-changed"  # A data directory is private from the start, or never.

    # A running node
    NOT_RUNNING = "not-running"  # No node answers, or the `Swarm` is closed.
    NODE_NOT_READY = "node-not-ready"  # The node is starting or stopping.
    INVALID_REQUEST = "invalid-request"  # The request is malformed, or doesn't apply to this node.
    REQUEST_FAILED = "request-failed"  # The node timed out or failed, or its answer is unreadable.
    TRAINER_UNAVAILABLE = "trainer-unavailable"  # The training process doesn't start or respond.
    TRAINER_RESTARTING = "trainer-restarting"  # It has crashed. Try again in a few seconds.
    TRAINER_FAILED = "trainer-failed"  # It, or the training loop, could not complete a request.
    TRAINER_STOPPED = "trainer-stopped"  # It, or the training loop, ended before it had answered.
    NO_FINAL_MODEL = "no-final-model"  # A member has ended without the model of the others.
    RANKS_OUT_OF_STEP = "ranks-out-of-step"  # Only some ranks make a call that needs all.


class P2PNodeError(Exception):
    """Base class of the errors that p2pnode reports to its user.

    Args:
        message: What went wrong.
        *hints: The things to do about it, the likeliest first.
        code: The cause.
        subject: The setting, flag, field or file that the error is about, if there is one.

    Attributes:
        headline: What went wrong, without the hints.
        hints: The things to do about it. The error's text has a line for each.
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

    def __init__(
        self, message: str, *hints: str, code: ErrorCode, subject: str | None = None
    ) -> None:
        # `message` may end with the hints of another error.
        line, hints = split_hints(with_hints(message, *hints))
        self.headline = redact(line)
        self.hints = tuple(map(redact, hints))
        super().__init__(with_hints(self.headline, *self.hints))
        self.code = code
        self.subject = None if subject is None else redact(subject)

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

    def __init__(self, message: str, *hints: str) -> None:
        super().__init__(message, *hints, code=ErrorCode.TRANSPORT_FAILED)


class DiskError(P2PNodeError):
    """The disk is full, read-only or broken. Nothing has changed, and the caller may retry."""

    def __init__(
        self,
        message: str,
        *hints: str,
        code: ErrorCode = ErrorCode.DISK_FAILURE,
        subject: str | None = None,
    ) -> None:
        super().__init__(message, *hints, code=code, subject=subject)


class NotRunning(P2PNodeError):
    """No daemon answers in a data directory, a swarm is closed, or a node is not running."""

    def __init__(self, message: str, *hints: str) -> None:
        super().__init__(message, *hints, code=ErrorCode.NOT_RUNNING)


class ControlError(P2PNodeError):
    """The daemon refused a request on its control socket."""


class NodeStartedByImport(BaseException):
    """Stops a training process from importing a file that also starts a node.

    This is not an `Exception`, because the user's code must not catch it.
    """


def disputed_labels(opt_out: str) -> ConfigError:
    """Return the error for a conflict of labels that no majority decides."""
    return ConfigError(
        "this member's labels contradict another's, so the shared model would be worse than each "
        "site's own",
        "compare the classes in the warning `labels-differ`, and correct them at one site",
        f"if they really differ, {opt_out}",
        code=ErrorCode.SETUP_MISMATCH,
        subject="labels",
    )


def invalid_value(subject: str, problem: str, *hints: str) -> ConfigError:
    """Return the error for an argument that the user has passed."""
    return ConfigError(
        f"invalid {subject}: {problem}", *hints, code=ErrorCode.INVALID_VALUE, subject=subject
    )


def called_in_fork(call: str, *hints: str, subject: str | None = None) -> ConfigError:
    """Return the error for a call in a forked process, which lacks the threads of the node."""
    line = f"{call} in a forked process, such as a worker of a DataLoader or of a web server"
    return ConfigError(line, *hints, code=ErrorCode.MISPLACED_CALL, subject=subject)


def invalid_sample(name: str, problem: str, *hints: str) -> ConfigError:
    """Return the error for the argument `name` of `add_sample` or `predict`."""
    return ConfigError(
        f"invalid {name}: {problem}", *hints, code=ErrorCode.INVALID_SAMPLE, subject=name
    )
