"""Keep invitations out of the process's arguments.

Experiment trackers and crash reporters record `sys.argv` or `sys.orig_argv`, launchers pass them to
their children, and other users of the machine can read them.

Only Linux lets a process overwrite the arguments that `ps` shows, and even there an invitation is
visible until then. Elsewhere it stays visible until the process ends.

Source: `arg_start` and `arg_end` in proc(5). PostgreSQL and curl hide passwords the same way.
"""

import atexit
import re
import sys
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import INVITATION_START

# An invitation and the arguments after it, up to a flag or an address. "p2pnode-1" doesn't match.
_SECRET = re.compile(
    INVITATION_START.pattern + r"(?=[1-9A-HJ-NP-Za-km-z]{4})([^\0]+(?:\0(?![-/])[^\0]+)*)"
)
# An argument whose value is an invitation, or a list with one, after an optional `name=`.
_INVITATION_ARGUMENT = re.compile(
    r"([-+.\w]+=)?((?:/[^,]+,)*p2pnode[1-9][1-9A-HJ-NP-Za-km-z]{16}.*)", re.DOTALL
)
# Indices in /proc/self/stat, counted from 0 after the command's name.
_ARG_START = 45
_ARG_END = 46


def move_invitations_to_files() -> None:
    """Replace each invitation in a script's arguments by `@FILE`, which is valid in its place.

    A script usually starts its tracker before it joins, so this must precede its parser. The
    file is private, and exists until the process ends.
    """
    program = sys.orig_argv[-len(sys.argv) :][:1]  # `sys.argv` lacks the name after `python -m`.
    if any(Path(name).name == "p2pnode" for name in program):
        return  # Our own command hides them itself.
    for index, argument in enumerate(sys.argv):
        if match := _INVITATION_ARGUMENT.fullmatch(argument):
            with suppress(OSError):  # Without a temporary directory, the script must still join.
                sys.argv[index] = f"{match[1] or ''}@{_write_temporary_file(match[2])}"
            hide_original_arguments()


def _write_temporary_file(text: str) -> str:
    import tempfile

    file = tempfile.NamedTemporaryFile(prefix="invitation-", buffering=0)  # noqa: SIM115
    atexit.register(file.close)
    file.write(text.encode(errors="replace"))
    return file.name


def hide_original_arguments() -> None:
    """Remove invitations from `sys.orig_argv`, and from the arguments that `ps` shows."""
    line = "\0".join(sys.orig_argv)
    if not _SECRET.search(line):
        return
    sys.orig_argv[:] = _SECRET.sub(_mask, line).split("\0")
    if sys.platform.startswith("linux"):
        _overwrite()


def _mask(secret: re.Match[str]) -> str:
    return secret[0].removesuffix(secret[2]) + re.sub(r"[^\0]", "*", secret[2])


def _overwrite() -> None:
    import ctypes

    try:
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start = int(fields[_ARG_START])
        end = int(fields[_ARG_END])
    except OSError, ValueError, IndexError:
        return
    if 0 < start < end:
        line = ctypes.string_at(start, end - start).decode("latin-1")
        ctypes.memmove(start, _SECRET.sub(_mask, line).encode("latin-1"), end - start)
