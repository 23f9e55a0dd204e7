"""Run CLI commands in this process, each with its own arguments, environment and directory.

All three are restored afterward. Use this to test output and exit status, because a new process
spends a second on imports. Tests of signals, terminals and daemons use `processes.py`.
"""

import io
import logging
import os
import signal
import subprocess
import sys
from contextlib import redirect_stderr, redirect_stdout
from functools import cache
from pathlib import Path

import pytest
import typer.main

from p2pnode.cli import commands, main
from p2pnode.signals import JOB_SIGNALS, PARENT_SIGNAL
from tests.support.processes import ROOT, environment

_SIGNALS = (*JOB_SIGNALS, PARENT_SIGNAL)
commands.application = cache(commands.application)
# Otherwise each call rebuilds all commands, which takes longer than running most of them.
typer.main.get_command = cache(typer.main.get_command)


def command(*args: str | Path, cwd: Path = ROOT, **env: str) -> subprocess.CompletedProcess[str]:
    """Run a command to completion, like `processes.p2pnode`.

    Call this only from the main thread, and with no running event loop.
    """
    words = [str(arg) for arg in args]
    variables = environment(**env)
    stdout = io.StringIO()
    stderr = io.StringIO()
    handlers = {number: signal.getsignal(number) for number in _SIGNALS}
    level = logging.getLogger("p2pnode").level
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(stdout), redirect_stderr(stderr):
        for name in os.environ.keys() - variables:
            patch.delenv(name)
        for name, value in variables.items():
            patch.setenv(name, value)
        patch.setattr(sys, "argv", ["p2pnode", *words])
        patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO()))
        patch.chdir(cwd)
        try:
            main.main()
        except SystemExit as ended:
            status = int(ended.code or 0)
        finally:
            logging.getLogger("p2pnode").setLevel(level)
            for number, handler in handlers.items():
                signal.signal(number, handler)
    return subprocess.CompletedProcess(words, status, stdout.getvalue(), stderr.getvalue())
