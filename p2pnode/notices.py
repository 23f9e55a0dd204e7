"""Report changes to the user's model or node on stderr, where the user of a training loop looks."""

import logging
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import TextIO, cast

from p2pnode.errors import with_hints

log = logging.getLogger(__name__)


def notify(line: str, *hints: str) -> None:
    """Log a message, and show it on stderr exactly once, however logging is configured."""
    message = with_hints(line, *hints)
    log.info("p2pnode: %s", message)  # Not under tqdm's lock, which a log handler may take.
    if not _logs_to_stderr():
        _write(f"p2pnode: {message}")


def show_secret(line: str) -> None:
    """Show `line` on stderr, but not to logging handlers and trackers, which may send it anywhere.

    Trackers record the console by replacing `write` on the stream itself, and not on its class.
    """
    _write(line, getattr(type(sys.stderr), "write", None))


def printable(text: str) -> str:
    """Replace the control characters in text that a peer may have written."""
    return "".join(character if character.isprintable() else " " for character in text)


def _above_progress_bars() -> AbstractContextManager[object]:
    """Clear the script's tqdm bars, if it has any, and draw them again afterward."""
    bars = getattr(sys.modules.get("tqdm"), "tqdm", None)
    # Without bars, tqdm would create a lock of multiprocessing, and so fix its start method.
    if bars is None or not getattr(bars, "_instances", None):
        return nullcontext()
    return cast(AbstractContextManager[object], bars.external_write_mode(file=sys.stderr))


def _write(line: str, write: Callable[[TextIO, str], object] | None = None) -> None:
    # stderr may be missing or closed.
    with suppress(AttributeError, OSError, ValueError), _above_progress_bars():
        if write is None:
            sys.stderr.write(f"{line}\n")
        else:
            write(sys.stderr, f"{line}\n")


def _logs_to_stderr() -> bool:
    return log.isEnabledFor(logging.INFO) and any(
        getattr(handler, "stream", None) is sys.stderr and handler.level <= logging.INFO
        for handler in logging.root.handlers
    )
