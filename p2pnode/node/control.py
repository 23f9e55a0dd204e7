"""Local control API: one JSON line in, one JSON line out, over a unix socket in the data directory.

Owns `control.sock` (mode 0600: users who can open it may command the node) and the server's end of
the conversation. Never trusts a request: its size and time are bounded, invalid input is closed,
and a handler's error becomes an answer. Never does the work: the daemon passes a handler.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.storage.directory import SOCKET_FILE, socket_address

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 16 * 1024  # a path or an address; no honest request comes near
REQUEST_S_MAX = 5.0  # for a request to arrive: it is one write on one machine
WORK_S_MAX = 120.0  # for the handler: an export of a large model waits for a training cycle
CLIENTS_MAX = 32  # at once; more are a runaway script's

Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


@contextlib.asynccontextmanager
async def control_server(directory: Path, handler: Handler) -> AsyncIterator[None]:
    """Serve the data directory's socket; at the end answer the present requests, and remove it.

    Raises ConfigError.

    The caller holds the directory's lock, so a socket found there is a dead process's.
    """
    path = directory / SOCKET_FILE
    clients: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(clients) >= CLIENTS_MAX:
            writer.close()
            return
        task = asyncio.create_task(_converse(reader, writer, handler))
        clients.add(task)
        task.add_done_callback(clients.discard)

    listener = socket.socket(socket.AF_UNIX)
    try:
        try:
            path.unlink(missing_ok=True)
            with socket_address(directory, SOCKET_FILE) as address:
                listener.bind(address)
            path.chmod(0o600)  # no process can connect before listen()
            server = await asyncio.start_unix_server(accept, sock=listener, limit=REQUEST_BYTES_MAX)
        except OSError as error:
            raise ConfigError(
                f"control socket {path} can't be made ({error.strerror}); choose another --data-dir"
            ) from None
        with contextlib.closing(server):
            yield
    finally:
        listener.close()
        if clients:
            await asyncio.wait(clients, timeout=0.5)
        for task in clients:
            task.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        # The disk may be read-only by now; the next start removes it.
        with contextlib.suppress(OSError):
            path.unlink()


async def _converse(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handler: Handler
) -> None:
    try:
        async with asyncio.timeout(REQUEST_S_MAX):
            line = await reader.readline()
        writer.write(json.dumps(await _answer(line, handler), allow_nan=False).encode() + b"\n")
        async with asyncio.timeout(REQUEST_S_MAX):
            await writer.drain()
    except (OSError, ValueError) as error:  # also TimeoutError. ValueError: a line above the limit
        log.debug("control client closed: %s", error)
    finally:
        writer.close()


async def _answer(line: bytes, handler: Handler) -> dict[str, Any]:
    try:
        request = json.loads(line)
    except (ValueError, RecursionError):
        request = None
    if not isinstance(request, dict) or not isinstance(request.get("do"), str):
        return {"error": "a request is one line of JSON with a key 'do'"}
    try:
        async with asyncio.timeout(WORK_S_MAX):
            return await handler(request)
    except P2PNodeError as error:
        return {"error": str(error), "code": error.code, "subject": error.subject}
    except TimeoutError:
        return {
            "error": f"'{request['do'][:40]}' took longer than {WORK_S_MAX:.0f} s; try again later"
        }
    except Exception as error:  # a handler's bug or a full disk must not end the daemon
        log.exception("control request failed")
        return {"error": f"'{request['do'][:40]}' failed: {type(error).__name__}: {error}"}
