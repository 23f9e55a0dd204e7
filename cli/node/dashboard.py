"""The `p2pnode dashboard` command, and a way for other commands to start it as a child process."""

import asyncio
import logging
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson, ConfigFile, DataDirs, node_directory
from p2pnode.cli.render import Screen
from p2pnode.config.loading import child_environment
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.signals import PARENT_SIGNAL, STOP_SIGNALS, ignore_job_signals, starting_helper
from p2pnode.storage.durable import write_atomically

if TYPE_CHECKING:
    from p2pnode.monitoring.dashboard.address import DashboardAddress

log = logging.getLogger("p2pnode.run")

EXIT_TIMEOUT_S = 3.0
NICENESS = 10  # The dashboard must not take CPU time from training.
TOKEN_FILE = "dashboard.token"  # noqa: S105 - saved, so that bookmarks survive a restart
TOKEN_CHARACTERS = 22


def dashboard(
    directories: DataDirs = None,
    config: ConfigFile = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help="HOST:PORT to listen on. Use 0.0.0.0:8642 to allow other machines. [default: "
            "127.0.0.1:8642]",
        ),
    ] = None,
    as_json: AsJson = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
) -> None:
    """Show connections and learning curves in a browser.

    Prints the dashboard's URL and serves it until Ctrl-C. For a stopped node, it shows the history.
    """
    from p2pnode.monitoring.dashboard.address import DashboardAddress
    from p2pnode.monitoring.dashboard.local_nodes import find_directories

    found = find_directories(directories or [node_directory(file=config)])
    address = DashboardAddress() if listen is None else DashboardAddress.parse(listen)
    asyncio.run(_serve(found, address, Screen(as_json), until_stdin_closes=until_stdin_closes))


async def _serve(
    directories: Sequence[Path],
    address: DashboardAddress,
    screen: Screen,
    *,
    until_stdin_closes: bool,
) -> None:
    from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
    from p2pnode.monitoring.dashboard.server import DashboardServer

    stop_requested = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (PARENT_SIGNAL,) if until_stdin_closes else STOP_SIGNALS:
        loop.add_signal_handler(number, stop_requested.set)

    if until_stdin_closes:
        ignore_job_signals()
        os.nice(NICENESS)
        stop_when_stdin_closes()
    async with DashboardServer(
        LocalNodes(directories), address, load_token(directories[0])
    ) as server:
        text = f"watch it at {server.url}" if until_stdin_closes else server.url
        screen.answer(
            {"url": server.url, "data_dirs": [str(directory) for directory in directories]}, text
        )
        await stop_requested.wait()


def stop_when_stdin_closes() -> None:
    """Stop when the parent process closes this process's stdin, which even SIGKILL causes."""

    def wait() -> None:
        while os.read(0, 4096):
            pass
        os.kill(os.getpid(), PARENT_SIGNAL)

    threading.Thread(target=wait, name="until-stdin-closes", daemon=True).start()


@contextmanager
def dashboard_process(directory: Path, address: str | None) -> Iterator[Callable[[], None]]:
    """Yield a function that starts a dashboard for the node in `directory`.

    The dashboard runs in a child process, which ends with this context. If `address` is None, the
    function does nothing.

    Raises:
        ConfigError: `address` is invalid.
    """
    if address is None:
        yield lambda: None
        return
    from p2pnode.monitoring.dashboard.address import DashboardAddress

    DashboardAddress.parse(address)
    started: list[subprocess.Popen[bytes]] = []

    def start() -> None:
        flags = ("--data-dir", str(directory), "--listen", address, "--until-stdin-closes")
        argv = (sys.executable, "-P", "-m", "p2pnode", "dashboard", *flags)
        with starting_helper():
            process = subprocess.Popen(
                argv,
                stdin=subprocess.PIPE,
                stdout=2,
                start_new_session=True,
                env=child_environment(),
            )
        started.append(process)
        threading.Thread(
            target=_log_failure, args=(process,), name="dashboard", daemon=True
        ).start()

    try:
        yield start
    finally:
        for process in started:
            assert process.stdin is not None
            process.stdin.close()  # This asks it to exit.
            try:
                process.wait(EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()


def _log_failure(process: subprocess.Popen[bytes]) -> None:
    if status := process.wait():
        log.warning("the dashboard exited with status %d; the node continues without it", status)


def load_token(directory: Path) -> str:
    """Return the directory's dashboard token, creating it on first use."""
    path = directory / TOKEN_FILE
    with suppress(OSError, UnicodeDecodeError):
        if len(token := path.read_text("ascii").strip()) >= TOKEN_CHARACTERS:
            return token
    token = secrets.token_urlsafe(16)
    try:
        write_atomically(path, token.encode() + b"\n")
    except OSError as error:
        raise ConfigError(
            f"{path} can't be written ({error.strerror})",
            "free some space there",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
    return token
