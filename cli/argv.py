"""Read the invitations in a command's arguments, and leave none where other code looks."""

import os
import re
import sys
from collections.abc import Iterable
from itertools import pairwise
from typing import BinaryIO

from p2pnode.errors import INVITATION_START, ConfigError, ErrorCode, redact
from p2pnode.user_code.command_line import hide_original_arguments

_FILE = re.compile(r"\.[a-z]{2,8}$", re.IGNORECASE)


def take_arguments() -> list[str]:
    """Return the command's arguments, and hide their invitations from the rest of the process."""
    # Phones and documents turn -- into a dash.
    words = _rejoin_invitations([re.sub(r"^-?[–—]-?(?=\w)", "--", word) for word in sys.argv])
    sys.argv[1:] = map(_hide, words[1:])
    hide_original_arguments()
    arguments = []
    for previous, word in pairwise(words):
        is_join = (
            word.startswith(("--join=", "join=", "--set=join="))
            or previous == "--join"
            or words[1] == "train"
        )
        # Otherwise the error about an unexpected argument would quote the invitation.
        arguments.append(word if is_join else _hide(word))
    return arguments


def _hide(word: str) -> str:
    return word if redact(word) == word else INVITATION_START.split(word)[0] + "p2pnode1…"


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
