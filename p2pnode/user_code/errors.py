"""Describe a failure in a user's task by the line in their file, not by the line in a library.

If no frame belongs to the user, the innermost frame is reported, so bugs in p2pnode stay visible.
"""

import os
import sysconfig
import traceback
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode

# Frames in generated code, in p2pnode and in libraries are of little use to the user.
_LIBRARY_PATH_PREFIXES = (
    "<",
    str(Path(__file__).parents[1]) + os.sep,
    *{sysconfig.get_path(kind) + os.sep for kind in ("stdlib", "platstdlib", "purelib", "platlib")},
)


class RewardError(ConfigError):
    """A task's reward raised an exception, or did not return a finite number."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code=ErrorCode.TASK_FAILED, subject="reward")


def failure_location(error: BaseException) -> str:
    """Return a phrase such as `in my_task.py, line 7: ZeroDivisionError: division by zero`."""
    # The file couldn't be read as text.
    if isinstance(error, SyntaxError) and error.filename is None:
        return f"with {type(error).__name__}: {error.msg} (is it saved as UTF-8?)"
    if isinstance(error, SyntaxError):
        return f"in {error.filename}, line {error.lineno}: {type(error).__name__}: {error.msg}"
    frames = list(traceback.extract_tb(error.__traceback__))
    user_frames = [
        frame for frame in frames if not frame.filename.startswith(_LIBRARY_PATH_PREFIXES)
    ]
    text = " ".join(f"{type(error).__name__}: {error}".split())
    if not frames:
        return f"with {text}"
    last = (user_frames or frames)[-1]
    return f"in {last.filename}, line {last.lineno}: {text}"


def describe_type(value: object) -> str:
    """Return a phrase such as `a tensor of shape (3,)` or `dict`."""
    name = type(value).__name__
    shape = getattr(value, "shape", None)
    return name if shape is None else f"a {name.lower()} of shape {tuple(shape)}"
