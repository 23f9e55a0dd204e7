"""The entry point of the `p2pnode` command.

This module maps errors to messages and exit statuses, and handles signals until a command installs
its own handlers. It imports little, so that Ctrl-C works from the start. An error is printed as
`p2pnode: message [code]`. `P2PNODE_DEBUG=1` adds the traceback.
"""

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

from p2pnode.cli.argv import take_arguments
from p2pnode.cli.render import ExitStatus
from p2pnode.errors import (
    NO_WINDOWS,
    ConfigError,
    DiskError,
    ErrorCode,
    NotRunning,
    P2PNodeError,
    TransportError,
    redact,
    split_hints,
    with_hints,
)
from p2pnode.signals import WARNING_SIGNALS, ignore

THREADS_S = 2.0  # Time for a task's threads to finish.
_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def main() -> NoReturn:
    """Run the command line, and exit with an `ExitStatus`."""
    _prepare_streams()
    if sys.platform == "win32":
        print(f"p2pnode: {NO_WINDOWS} [{ErrorCode.UNSUPPORTED_PLATFORM}]", file=sys.stderr)
        sys.exit(ExitStatus.BAD_INPUT)
    # Signals that a script's `&` has disabled stay disabled.
    handled = [number for number in _SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    for number in handled:
        signal.signal(number, _exit_at_once)
    if sys.argv[1:2] in (["run"], ["train"]):  # They outlive a scheduler's warning.
        ignore(WARNING_SIGNALS)
    arguments = take_arguments()
    from p2pnode.cli.commands import application

    # Takes a second on a small machine, long enough for a Ctrl-C.
    app = application("".join(sys.argv[1:2]))

    for number in handled:
        # SIGTERM ends a command as Ctrl-C does, with its clean-up.
        signal.signal(number, signal.default_int_handler)
    try:
        app(arguments, prog_name="p2pnode")  # Raises SystemExit, unless the command fails.
    except SystemExit as exit_request:
        status: str | int | None = exit_request.code
    except (Exception, KeyboardInterrupt) as error:
        if os.environ.get("P2PNODE_DEBUG") == "1":
            print(redact("".join(traceback.format_exception(error)).rstrip()), file=sys.stderr)
        status, message = explain(error)
        line, hints = split_hints(redact(message))
        if isinstance(error, P2PNodeError):
            line += f" [{error.code}]"
        print(with_hints(f"p2pnode: {line}", *hints), file=sys.stderr)
    else:
        status = ExitStatus.OK
    _end_threads(status)
    sys.exit(status)


def _prepare_streams() -> None:
    """Open the null device for closed standard streams.

    Otherwise another file could get a stream's descriptor, and receive its output.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            stream = open(os.devnull, mode)  # noqa: SIM115 - stays open until exit
            os.set_inheritable(stream.fileno(), True)
            setattr(sys, name, stream)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # For characters that the terminal lacks.


def _exit_at_once(number: int, frame: FrameType | None) -> None:
    """Exit without cleanup. Nothing has started yet, and an exception could break an import."""
    with suppress(OSError):  # stderr may be closed.
        os.write(2, b"p2pnode: stopped\n")
    # A signal is the normal end of a daemon.
    os._exit(ExitStatus.OK if sys.argv[1:2] in (["run"], ["relay"]) else ExitStatus.INTERRUPTED)


def _end_threads(status: str | int | None) -> None:
    """Make the process end within `THREADS_S`, even if a task has left threads running."""
    threads = [
        thread
        for thread in threading.enumerate()
        if thread is not threading.main_thread() and not thread.daemon
    ]

    def end() -> None:
        threading.main_thread().join()
        time.sleep(THREADS_S)
        names = ", ".join(thread.name for thread in threads if thread.is_alive())
        if not names:
            return
        message = f"p2pnode: exiting while the task's threads are still running: {names}\n"
        with suppress(OSError):  # stderr may be closed.
            os.write(2, message.encode())
        if isinstance(status, int):
            os._exit(status)
        os._exit(ExitStatus.FAILED if status else ExitStatus.OK)

    if threads:
        threading.Thread(target=end, daemon=True).start()


def explain(error: BaseException) -> tuple[ExitStatus, str]:
    """Return the exit status and the message for a command that raised `error`."""
    match error:
        case ConfigError() | DiskError() | TransportError():
            return ExitStatus.BAD_INPUT, str(error)
        case NotRunning():
            return ExitStatus.NOT_RUNNING, str(error)
        case TimeoutError():
            message = str(error) or with_hints("the daemon did not answer in time", "try again")
            return ExitStatus.TIMED_OUT, message
        case KeyboardInterrupt():
            return ExitStatus.INTERRUPTED, "stopped"
        case P2PNodeError():
            return ExitStatus.FAILED, str(error)
        case FileNotFoundError() if "No usable temporary directory" in str(error):
            return ExitStatus.BAD_INPUT, with_hints(
                str(error.strerror), "set TMPDIR to a writable directory"
            )
        case OSError():
            return ExitStatus.FAILED, with_hints(
                str(error), "set P2PNODE_DEBUG=1 for the traceback"
            )
    return ExitStatus.FAILED, with_hints(
        f"unexpected {type(error).__name__}: {error}",
        "report this, with the traceback from P2PNODE_DEBUG=1",
    )
