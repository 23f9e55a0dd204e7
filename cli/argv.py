"""Hides invitations on the command line, which other users of this machine can read.

Owns the hiding, and how `--join` reads an invitation from stdin instead. Must never print what it
hides. Only Linux lets a process overwrite the arguments that `ps` shows. There an invitation stays
visible for some tenths of a second; on other systems it stays visible until the process ends. On a
machine shared with people you don't trust, use `--join @FILE` or `--join -`.

Source: proc(5), `arg_start` and `arg_end` in /proc/self/stat; PostgreSQL and curl hide passwords
the same way.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

from p2pnode.errors import INVITATION_START, ConfigError, redact

# With the next arguments, up to a flag or an address; a directory "p2pnode-1" is none.
_SECRET = re.compile(
    INVITATION_START.pattern + r"(?=[1-9A-HJ-NP-Za-km-z]{4})([^\0]+(?:\0(?![-/])[^\0]+)*)"
)
_FILE = re.compile(r"\.[a-z]{2,8}$")  # as follows the invitation of `tune`
# indexes in /proc/self/stat, counted from 0 after the command's name
_ARG_START = 45
_ARG_END = 46


def hide_invitations() -> None:
    """Overwrite the invitations in this process's arguments.

    `sys.argv` keeps an invitation that a flag will read.
    """
    # Phones and documents write a dash for --.
    words = [re.sub(r"^-?[–—]-?(?=\w)", "--", word) for word in sys.argv]
    sys.argv[:] = words[:1]
    for word in words[1:]:
        if (
            redact(sys.argv[-1]) != sys.argv[-1]
            and not word.startswith(("-", "/"))
            and not _FILE.search(word)
        ):
            sys.argv[-1] += f" {word}"  # a shell has split what was pasted
        else:
            sys.argv.append(word)
    for index, argument in enumerate(sys.argv):
        is_join = (
            argument.startswith(("--join=", "join="))
            or sys.argv[index - 1] == "--join"
            or sys.argv[1:2] in (["doctor"], ["tune"])
        )
        if index and not is_join and redact(argument) != argument:
            # Else the error about a wrong argument would quote it.
            sys.argv[index] = INVITATION_START.split(argument)[0] + "p2pnode1…"
    if sys.platform.startswith("linux") and any(map(_SECRET.search, words)):
        _overwrite()


def _overwrite() -> None:
    import ctypes

    try:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start = int(fields[_ARG_START])
        end = int(fields[_ARG_END])
    except (OSError, ValueError, IndexError):
        return
    if 0 < start < end:
        for found in _SECRET.finditer(ctypes.string_at(start, end - start).decode("latin-1")):
            hidden = re.sub(r"[^\0]", "*", found[2]).encode()
            ctypes.memmove(start + found.start(2), hidden, len(hidden))


def read_invitations(given: Iterable[str] | None, stdin: BinaryIO | None = None) -> list[str]:
    """Return the invitations and multiaddrs that `--join` names; `-` reads them from stdin.

    Raises ConfigError.
    """
    from p2pnode.config.invitation import read_join

    found: list[str] = []
    for text in given or ():
        found += _read_stdin(stdin or sys.stdin.buffer) if text in ("-", "@-") else read_join(text)
    return found


def _read_stdin(stdin: BinaryIO) -> tuple[str, ...]:
    """Return the next invitation or multiaddr.

    Reads no further than its last line, since stdin may stay open.
    """
    from p2pnode.config.invitation import (
        CHARACTERS_MAX,
        FILE_BYTES_MAX,
        find_invitations,
        plain_text,
    )

    data = b""
    text = ""
    while len(data) < FILE_BYTES_MAX and (line := stdin.readline(FILE_BYTES_MAX)):
        data += line
        text = plain_text(data)
        if found := find_invitations(text):
            return found
        _, *begun = INVITATION_START.split(text)
        if text.startswith("/") or (
            begun and (not line.strip() or len(begun[-1]) > 2 * CHARACTERS_MAX)
        ):
            break  # a multiaddr, or a damaged invitation
    if not text:
        raise ConfigError("--join - found nothing on stdin; write the invitation there")
    return (text,)
