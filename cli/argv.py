"""Hide invitations on the command line, which other users of the machine can read.

Only Linux lets a process overwrite the arguments that `ps` shows, and even there an invitation is
visible for a few tenths of a second. Elsewhere it stays visible until the process ends. On a shared
machine, use `--join @FILE` or `--join -`.

Source: `arg_start` and `arg_end` in proc(5). PostgreSQL and curl hide passwords the same way.
"""

import os
import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from p2pnode.errors import INVITATION_START, ConfigError, ErrorCode, redact

# An invitation and the arguments after it, up to a flag or an address. "p2pnode-1" doesn't match.
_SECRET = re.compile(
    INVITATION_START.pattern + r"(?=[1-9A-HJ-NP-Za-km-z]{4})([^\0]+(?:\0(?![-/])[^\0]+)*)"
)
_FILE = re.compile(r"\.[a-z]{2,8}$", re.IGNORECASE)
# Indices in /proc/self/stat, counted from 0 after the command's name.
_ARG_START = 45
_ARG_END = 46


def hide_invitations() -> None:
    """Overwrite invitations in the process's arguments. `sys.argv` keeps those that are used."""
    # Phones and documents turn -- into a dash.
    words = [re.sub(r"^-?[–—]-?(?=\w)", "--", word) for word in sys.argv]
    sys.argv[:] = _rejoin_invitations(words)
    for index, argument in enumerate(sys.argv):
        is_join = (
            argument.startswith(("--join=", "join=", "--set=join="))
            or sys.argv[index - 1] == "--join"
            or sys.argv[1:2] == ["train"]
        )
        if index and not is_join and redact(argument) != argument:
            # Otherwise the error about an unexpected argument would quote it.
            sys.argv[index] = INVITATION_START.split(argument)[0] + "p2pnode1…"
    if sys.platform.startswith("linux") and any(map(_SECRET.search, words)):
        _overwrite()


def _rejoin_invitations(words: list[str]) -> list[str]:
    """Join the pieces into which a shell has split a pasted invitation."""
    arguments = words[:1]
    for word in words[1:]:
        follows_invitation = redact(arguments[-1]) != arguments[-1]
        if follows_invitation and not word.startswith("-") and not _is_path(word):
            arguments[-1] += f" {word}"
        else:
            arguments.append(word)
    return arguments


def _is_path(word: str) -> bool:
    """Return whether a word is a multiaddr, or the file or directory that a command reads."""
    return word.startswith("/") or bool(_FILE.search(word)) or os.path.isdir(word)


def _overwrite() -> None:
    import ctypes

    try:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start = int(fields[_ARG_START])
        end = int(fields[_ARG_END])
    except OSError, ValueError, IndexError:
        return
    if 0 < start < end:
        for match in _SECRET.finditer(ctypes.string_at(start, end - start).decode("latin-1")):
            hidden = re.sub(r"[^\0]", "*", match[2]).encode()
            ctypes.memmove(start + match.start(2), hidden, len(hidden))


def read_invitations(given: Iterable[str] | None, stdin: BinaryIO | None = None) -> list[str]:
    """Return the invitations and multiaddrs in the values of `--join`. `-` reads from stdin.

    Raises:
        ConfigError: A file or stdin is unreadable or empty.
    """
    from p2pnode.config.invitation import read_join

    invitations: list[str] = []
    for text in given or ():
        invitations += (
            _read_stdin(stdin or sys.stdin.buffer) if text in ("-", "@-") else read_join(text)
        )
    return invitations


def _read_stdin(stdin: BinaryIO) -> tuple[str, ...]:
    """Return the next invitation or multiaddr. Read no further, because stdin may stay open."""
    from p2pnode.config.invitation import (
        CHARACTERS_MAX,
        FILE_BYTES_MAX,
        find_invitations,
        find_targets,
        plain_text,
    )

    data = b""
    text = ""
    while len(data) < FILE_BYTES_MAX and (line := stdin.readline(FILE_BYTES_MAX)):
        data += line
        text = plain_text(data)
        if invitations := find_invitations(text):
            return invitations
        _, *starts = INVITATION_START.split(text)
        if starts and (not line.strip() or len(starts[-1]) > 2 * CHARACTERS_MAX):
            break  # A damaged invitation.
        # Only the first line counts, because an invitation may follow an address in a mail.
        if not starts and "/tcp/" in text.partition("\n")[0]:
            break
    if not text:
        raise ConfigError(
            "--join - found nothing on stdin",
            "pipe the invitation into the command",
            code=ErrorCode.UNREADABLE_FILE,
            subject="--join",
        )
    return find_targets(text) or (text,)
