"""The entry point of the `p2pnode` command.

Owns the exit status and the sentence for each kind of error, and signals until a command handles
them itself. Does no work (HTTPie keeps `main` apart from `program` for the same reason), and
imports little before it handles Ctrl-C. A traceback is shown only with `P2PNODE_DEBUG=1`: a user's
error is one sentence that says what to do next.
"""

from __future__ import annotations

import io
import os
import signal
import sys
import threading
import time
import traceback
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from p2pnode.cli.argv import hide_invitations
from p2pnode.cli.render import ExitStatus
from p2pnode.errors import (
    NO_WINDOWS,
    ConfigError,
    DiskError,
    ErrorCode,
    NotRunning,
    P2PNodeError,
    redact,
)

THREADS_S = 2.0  # for a task's threads to finish their work
_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def main() -> NoReturn:
    """Run the command line. Always ends in `sys.exit` with an `ExitStatus`."""
    _fix_streams()
    if sys.platform == "win32":
        print(f"p2pnode: {NO_WINDOWS}", file=sys.stderr)
        sys.exit(ExitStatus.BAD_INPUT)
    # Ignored in a script's `&`.
    handled = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    for number in handled:
        signal.signal(number, _exit_at_once)
    hide_invitations()
    from p2pnode.cli.commands import application

    # Takes a second on a small machine, long enough for a Ctrl-C.
    app = application("".join(sys.argv[1:2]))

    for number in handled:
        # SIGTERM ends a command as Ctrl-C does, with its clean-up.
        signal.signal(number, signal.default_int_handler)
    try:
        app(prog_name="p2pnode")  # ends in SystemExit itself, unless a verb raises
    except SystemExit as ended:
        status: str | int | None = ended.code
    except (Exception, KeyboardInterrupt) as error:
        if os.environ.get("P2PNODE_DEBUG") == "1":
            traceback.print_exception(error)
        status, sentence = explain(error)
        has_code = isinstance(error, P2PNodeError) and error.code is not ErrorCode.UNCLASSIFIED
        suffix = f" [{error.code}]" if isinstance(error, P2PNodeError) and has_code else ""
        print(f"p2pnode: {redact(sentence)}{suffix}", file=sys.stderr)
    else:
        status = ExitStatus.OK
    _end_threads(status)
    sys.exit(status)


def _fix_streams() -> None:
    """Open closed standard streams on the null device.

    Else the next opened files would get their numbers and the output.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode)  # noqa: SIM115 - for as long as we run
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # letters that this terminal lacks


def _exit_at_once(number: int, frame: FrameType | None) -> None:
    """Exit without cleaning up: nothing has been started yet, and an exception could come in the
    middle of an import.
    """
    with suppress(OSError):  # stderr is closed
        os.write(2, b"p2pnode: stopped\n")
    # A signal is the normal end of a daemon.
    os._exit(ExitStatus.OK if sys.argv[1:2] == ["run"] else ExitStatus.INTERRUPTED)


def _end_threads(status: str | int | None) -> None:
    """End the process within `THREADS_S`, even if a task has started threads.

    Threads of libraries end by themselves.
    """
    left = [
        thread
        for thread in threading.enumerate()
        if thread is not threading.main_thread() and not thread.daemon
    ]

    def end() -> None:
        threading.main_thread().join()
        time.sleep(THREADS_S)
        if names := ", ".join(thread.name for thread in left if thread.is_alive()):
            with suppress(OSError):  # stderr is closed
                os.write(
                    2,
                    f"p2pnode: ended, though threads of the task were at work: {names}\n".encode(),
                )
            os._exit(
                status
                if isinstance(status, int)
                else ExitStatus.FAILED
                if status
                else ExitStatus.OK
            )

    if left:
        threading.Thread(target=end, daemon=True).start()


def explain(error: BaseException) -> tuple[ExitStatus, str]:
    """Return the exit status and the sentence for a command that raised `error`."""
    match error:
        case ConfigError() | DiskError():
            return ExitStatus.BAD_INPUT, str(error)
        case NotRunning():
            return ExitStatus.NOT_RUNNING, str(error)
        case TimeoutError():
            return ExitStatus.TIMED_OUT, str(
                error
            ) or "the daemon did not answer in time; try again"
        case KeyboardInterrupt():
            return ExitStatus.INTERRUPTED, "stopped"
        case P2PNodeError():
            return ExitStatus.FAILED, str(error)
        case OSError():
            return ExitStatus.FAILED, f"{error}; P2PNODE_DEBUG=1 shows where"
    return (
        ExitStatus.FAILED,
        f"unexpected {type(error).__name__}: {error}; P2PNODE_DEBUG=1 shows where; please report "
        "it",
    )
