"""Errors that the user must fix, with texts that tell no secret.

Owns the exceptions whose text a person sees unchanged. Never shows an invitation: `redact` removes
them from every quotation.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable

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


class NodeStartedByImport(BaseException):
    """End of an import, in a training process, of a file that also starts a node.

    Not an Exception: the user's code must not catch it.
    """


class ConfigError(Exception):
    """Error in the user's input.

    The text is one sentence that says what to do next; the command line exits with 2.
    """

    def __init__(self, sentence: str) -> None:
        super().__init__(redact(sentence))


class DiskError(ConfigError):
    """Fault of a disk that is full, read-only or broken: nothing has changed, and the caller tries
    again later.
    """


class NotRunning(Exception):
    """Error for a data directory in which no daemon answers."""


class ControlError(Exception):
    """The daemon refused a request on its control socket."""
