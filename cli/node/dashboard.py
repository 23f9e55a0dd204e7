"""The `p2pnode dashboard` command."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson, ConfigFile, DataDirs, node_directory
from p2pnode.cli.render import Screen
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.signals import STOP_SIGNALS
from p2pnode.storage.durable import write_atomically

if TYPE_CHECKING:
    from p2pnode.monitoring.dashboard.address import DashboardAddress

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
) -> None:
    """Show connections and learning curves in a browser.

    Prints the dashboard's URL and serves it until Ctrl-C. For a stopped node, it shows the history.
    """
    from p2pnode.monitoring.dashboard.address import DashboardAddress
    from p2pnode.monitoring.dashboard.local_nodes import find_directories

    found = find_directories(directories or [node_directory(file=config)])
    address = DashboardAddress() if listen is None else DashboardAddress.parse(listen)
    asyncio.run(_serve(found, address, Screen(as_json)))


async def _serve(directories: Sequence[Path], address: DashboardAddress, screen: Screen) -> None:
    from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
    from p2pnode.monitoring.dashboard.server import DashboardServer

    stop_requested = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, stop_requested.set)

    async with DashboardServer(
        LocalNodes(directories), address, load_token(directories[0])
    ) as server:
        screen.answer({"url": server.url, "data_dirs": list(map(str, directories))}, server.url)
        await stop_requested.wait()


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
            f"{path} can't be written ({error.strerror}); free some space there",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None
    return token
