"""Listen on a Unix socket in the data directory, and create it again if it is removed.

Programs that clean scratch and temporary directories remove old sockets, even those in use.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from p2pnode.storage.directory import socket_address
from p2pnode.storage.durable import FILE_MODE

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0  # A check is one system call.

Accept = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None] | None]


class Listener:
    """A server on the socket `path`, whose directory the caller has locked.

    Args:
        path: The socket. An existing one belongs to a dead process, and is replaced.
        accept: Called for each connection.
        line_bytes_max: The longest line that a connection's reader accepts.
    """

    def __init__(self, path: Path, accept: Accept, *, line_bytes_max: int) -> None:
        self._path = path
        self._accept = accept
        self._line_bytes_max = line_bytes_max
        self._server: asyncio.Server | None = None
        self._watcher: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start listening. Raises `OSError`."""
        self._path.unlink(missing_ok=True)
        await self._listen()
        self._watcher = asyncio.create_task(self._restore_forever())

    def close(self) -> None:
        """Stop listening, and remove the socket. Accepted connections stay open."""
        if self._watcher is not None:
            self._watcher.cancel()
        if self._server is not None:
            self._server.close()
        with suppress(OSError):  # The disk may be read-only by now; the next start removes it.
            self._path.unlink()

    async def _listen(self) -> None:
        listener = socket.socket(socket.AF_UNIX)
        try:
            with socket_address(self._path.parent, self._path.name) as address:
                listener.bind(address)
            with suppress(OSError):  # Without permissions on files, the directory protects it.
                self._path.chmod(FILE_MODE)
            listener.listen()
            # asyncio's cleanup would use `address`, which is valid only in the block above.
            self._server = await asyncio.start_unix_server(
                self._accept, sock=listener, limit=self._line_bytes_max, cleanup_socket=False
            )
        except BaseException:
            listener.close()
            raise

    async def _restore_forever(self) -> None:
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if await asyncio.to_thread(os.path.lexists, self._path):
                continue
            assert self._server is not None, "it has started"
            self._server.close()
            with suppress(OSError):  # The next check tries again.
                await self._listen()
                log.warning("%s was removed, and has been created again", self._path)
