"""Location of a failure in a user's task function: the line in their file, not the one in ours.

Owns that sentence. Must never hide an error of our own.
"""

from __future__ import annotations

import os
import sysconfig
import traceback
from pathlib import Path

from p2pnode.errors import ConfigError

_NOT_THE_USERS = (
    "<",
    str(Path(__file__).parents[1]) + os.sep,
    *{sysconfig.get_path(kind) + os.sep for kind in ("stdlib", "platstdlib", "purelib", "platlib")},
)  # an error's last line in these files says little to the user


class RewardError(ConfigError):
    """Failure of a task's reward: it raised, or returned no finite number."""


def failure_location(error: BaseException) -> str:
    """Return place and text of a failure in the user's code: `in my_task.py, line 7:
    ZeroDivisionError: division by zero`.
    """
    # The file couldn't be read as text.
    if isinstance(error, SyntaxError) and error.filename is None:
        return f"with {type(error).__name__}: {error.msg} (is it saved as UTF-8?)"
    if isinstance(error, SyntaxError):
        return f"in {error.filename}, line {error.lineno}: {type(error).__name__}: {error.msg}"
    frames = list(traceback.extract_tb(error.__traceback__))
    users = [frame for frame in frames if not frame.filename.startswith(_NOT_THE_USERS)]
    text = " ".join(f"{type(error).__name__}: {error}".split())
    if not frames:
        return f"with {text}"
    last = (users or frames)[-1]
    return f"in {last.filename}, line {last.lineno}: {text}"


def describe_type(value: object) -> str:
    """Return the kind of a value that should be a number: `a tensor of shape (3,)`, `dict`."""
    name = type(value).__name__
    shape = getattr(value, "shape", None)
    return name if shape is None else f"a {name.lower()} of shape {tuple(shape)}"
