"""Serve the control API on a Unix socket in the data directory.

Each connection carries one line of JSON in each direction. The socket has mode 0600, because anyone
who can open it controls the node. Requests are still not trusted: their size and duration are
limited, and a handler's exception becomes an error response with an `ErrorCode`.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, with_hints
from p2pnode.storage.directory import SOCKET_FILE
from p2pnode.storage.listener import Listener

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 160 * 1024  # Fits a long mail with an invitation.
REQUEST_S_MAX = 5.0  # A request is a single local write.
WORK_S_MAX = 120.0  # The export of a large model waits for a round of training.
CLIENTS_MAX = 32  # More concurrent clients indicate a runaway script.

Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


@contextlib.asynccontextmanager
async def control_server(directory: Path, handler: Handler) -> AsyncIterator[None]:
    """Serve requests with `handler`. On exit, finish the current ones and remove the socket.

    The caller must hold the directory's lock, so an existing socket belongs to a dead process.

    Raises:
        ConfigError: The socket can't be created.
    """
    path = directory / SOCKET_FILE
    clients: set[asyncio.Task[None]] = set()

    def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(clients) >= CLIENTS_MAX:
            writer.close()
            return
        task = asyncio.create_task(_serve_client(reader, writer, handler))
        clients.add(task)
        task.add_done_callback(clients.discard)

    listener = Listener(path, accept, line_bytes_max=REQUEST_BYTES_MAX)
    try:
        try:
            await listener.start()
        except OSError as error:
            raise ConfigError(
                f"control socket {path} can't be created ({error.strerror})",
                "choose another data directory",
                code=ErrorCode.UNUSABLE_DATA_DIR,
                subject=str(path),
            ) from None
        yield
    finally:
        listener.close()
        if clients:
            await asyncio.wait(clients, timeout=0.5)
        for task in clients:
            task.cancel()
        await asyncio.gather(*clients, return_exceptions=True)


async def _serve_client(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handler: Handler
) -> None:
    try:
        async with asyncio.timeout(REQUEST_S_MAX):
            line = await reader.readline()
        writer.write(json.dumps(await _respond(line, handler), allow_nan=False).encode() + b"\n")
        async with asyncio.timeout(REQUEST_S_MAX):
            await writer.drain()
    except (OSError, ValueError) as error:  # A timeout, a closed socket or an oversized line.
        log.debug("control client closed: %s", error)
    finally:
        writer.close()


async def _respond(line: bytes, handler: Handler) -> dict[str, Any]:
    try:
        request = json.loads(line)
    except ValueError, RecursionError:
        request = None
    if not isinstance(request, dict) or not isinstance(request.get("do"), str):
        message = "invalid request: expected one line of JSON with the key 'do'"
        return {"error": message, "code": ErrorCode.INVALID_REQUEST}
    action = request["do"][:40]
    try:
        async with asyncio.timeout(WORK_S_MAX):
            return await handler(request)
    except P2PNodeError as error:
        return {"error": str(error), "code": error.code, "subject": error.subject}
    except TimeoutError:
        message = with_hints(f"'{action}' took longer than {WORK_S_MAX:.0f} s", "try again later")
    except Exception as error:  # A bug in a handler, or a full disk, must not end the daemon.
        log.exception("control request failed")
        message = f"'{action}' failed: {type(error).__name__}: {error}"
    return {"error": message, "code": ErrorCode.REQUEST_FAILED}
