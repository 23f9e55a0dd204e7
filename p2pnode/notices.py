"""Report changes to the user's model or node on stderr, where the user of a training loop looks."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress

log = logging.getLogger(__name__)


def notify(message: str) -> None:
    """Log `message`, and show it on stderr exactly once, however logging is configured."""
    log.info("p2pnode: %s", message)
    if not _logs_to_stderr():
        _write(f"p2pnode: {message}")


def show_secret(line: str) -> None:
    """Show `line` on stderr, but not to the logging handlers, which may send it anywhere."""
    _write(line)


def printable(text: str) -> str:
    """Replace the control characters in text that a peer may have written."""
    return "".join(character if character.isprintable() else " " for character in text)


def _write(line: str) -> None:
    with suppress(AttributeError, OSError, ValueError):  # stderr may be missing or closed.
        sys.stderr.write(f"{line}\n")


def _logs_to_stderr() -> bool:
    return log.isEnabledFor(logging.INFO) and any(
        getattr(handler, "stream", None) is sys.stderr and handler.level <= logging.INFO
        for handler in logging.root.handlers
    )
