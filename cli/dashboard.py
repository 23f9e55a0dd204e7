"""`p2pnode dashboard`: serves the page that shows nodes, and lets other commands start it.

Owns the verb, the token that a data directory keeps for its page, and the address that is printed.
The page is `p2pnode.monitoring.dashboard`; it runs in a process of its own, beside the nodes that
it shows.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen
from p2pnode.config.loading import child_environment, data_directory
from p2pnode.errors import ConfigError
from p2pnode.storage.durable import write_atomically

if TYPE_CHECKING:
    from p2pnode.monitoring.dashboard.server import Address

log = logging.getLogger("p2pnode.run")

END_S_MAX = 3.0  # for a page to end with its node
NICE = 10  # a page beside a node gets only the CPU time that nodes leave
TOKEN_FILE = "dashboard.token"  # noqa: S105 - so that a bookmark still works after a restart
TOKEN_CHARACTERS = 22


def dashboard(
    directories: Annotated[
        list[Path] | None,
        typer.Argument(
            metavar="DIR",
            help=(
                "Data directories of nodes, or directories that hold such. [default: the node's "
                "usual one]"
            ),
        ),
    ] = None,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help="Where to serve it: HOST:PORT. 0.0.0.0:8642 is for other machines, too.",
        ),
    ] = None,
    as_json: AsJson = False,
    until_stdin_closes: Annotated[bool, typer.Option("--until-stdin-closes", hidden=True)] = False,
) -> None:
    """Show nodes in the browser while they learn: who is connected with whom, curves, merges.

    Prints the page's address and serves it until Ctrl-C. The nodes needn't run: their history is
    shown as well.
    """
    from p2pnode.monitoring.dashboard.daemons import find_directories
    from p2pnode.monitoring.dashboard.server import Address

    found = find_directories(directories or [data_directory()])
    address = Address() if listen is None else Address.parse(listen)
    asyncio.run(_serve(found, address, Screen(as_json), until_stdin_closes=until_stdin_closes))


async def _serve(
    directories: Sequence[Path], address: Address, screen: Screen, *, until_stdin_closes: bool
) -> None:
    from p2pnode.monitoring.dashboard.daemons import Daemons
    from p2pnode.monitoring.dashboard.server import Dashboard

    told = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(number, told.set)

    if until_stdin_closes:
        os.nice(NICE)
        stop_when_stdin_closes()
    async with Dashboard(Daemons(directories), address, token_of(directories[0])) as page:
        text = f"watch it at {page.url}" if until_stdin_closes else page.url
        screen.answer(
            {"url": page.url, "data_dirs": [str(directory) for directory in directories]}, text
        )
        await told.wait()


def stop_when_stdin_closes() -> None:
    """Stop this process when its parent ends, even by SIGKILL: the parent holds the other end of
    stdin.
    """

    def wait() -> None:
        while os.read(0, 4096):
            pass
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, name="until-stdin-closes", daemon=True).start()


@contextmanager
def page_beside(directory: Path, address: str | None) -> Iterator[Callable[[], None]]:
    """Yield a function that starts the page of the node in `directory`.

    Raises ConfigError for an invalid address.

    The page has a process of its own, so that requests take no time from the node; it ends with
    this block. `address`: None for no page.
    """
    if address is None:
        yield lambda: None
        return
    from p2pnode.monitoring.dashboard.server import Address

    Address.parse(address)
    started: list[subprocess.Popen[bytes]] = []

    def start() -> None:
        words = (
            sys.executable,
            "-P",
            "-m",
            "p2pnode",
            "dashboard",
            str(directory),
            "--listen",
            address,
            "--until-stdin-closes",
        )
        page = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=2, start_new_session=True, env=child_environment()
        )
        started.append(page)
        threading.Thread(
            target=_tell_of_the_end, args=(page,), name="dashboard", daemon=True
        ).start()

    try:
        yield start
    finally:
        for page in started:
            assert page.stdin is not None
            page.stdin.close()  # it ends by itself
            try:
                page.wait(END_S_MAX)
            except subprocess.TimeoutExpired:
                page.kill()


def _tell_of_the_end(page: subprocess.Popen[bytes]) -> None:
    if status := page.wait():
        log.warning("the page has ended with status %d; the node goes on without it", status)


def token_of(directory: Path) -> str:
    """Return the token of this directory's page, a new one if the directory has none.

    Raises ConfigError.
    """
    path = directory / TOKEN_FILE
    with suppress(OSError, UnicodeDecodeError):
        if len(token := path.read_text("ascii").strip()) >= TOKEN_CHARACTERS:
            return token
    token = secrets.token_urlsafe(16)
    try:
        write_atomically(path, token.encode() + b"\n")
    except OSError as error:
        raise ConfigError(f"{path} can't be written ({error.strerror}); make room there") from None
    return token
