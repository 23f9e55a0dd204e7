"""Local control API: one JSON line in, one JSON line out, over a unix socket in the data folder.

Owns `control.sock` (mode 0600: users who can open it may command the node) and both ends of the conversation. Never trusts a
request: its size and time are bounded, invalid input is closed, and a handler's error becomes an answer. Never does the work: the
daemon passes a handler.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from p2pnode.config.config import command
from p2pnode.errors import ConfigError, NotRunning
from p2pnode.storage.durable import is_full
from p2pnode.storage.folder import SOCKET_FILE, holder_of, socket_address

log = logging.getLogger(__name__)

REQUEST_BYTES_MAX = 16 * 1024  # a path or an address; no honest request comes near
RESPONSE_BYTES_MAX = 4 << 20  # a status with a few hundred peers is under 100 KiB
REQUEST_S_MAX = 5.0  # for a request to arrive: it is one write on one machine
WORK_S_MAX = 120.0  # for the handler: an export of a large model waits for a training cycle
CLIENTS_MAX = 32  # at once; more are a runaway script's

Handler = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


class ControlError(Exception):
    """Refusal of the daemon, in one sentence."""


@contextlib.asynccontextmanager
async def control_server(folder: Path, handler: Handler) -> AsyncIterator[None]:
    """Serve the data folder's socket; at the end answer the present requests, and remove it. Raises ConfigError.

    The caller holds the folder's lock, so a socket found there is a dead process's.
    """
    path = folder / SOCKET_FILE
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
            with socket_address(folder, SOCKET_FILE) as address:
                listener.bind(address)
            path.chmod(0o600)  # no process can connect before listen()
            server = await asyncio.start_unix_server(accept, sock=listener, limit=REQUEST_BYTES_MAX)
        except OSError as error:
            raise ConfigError(f"control socket {path} can't be made ({error.strerror}); choose another --data-dir") from None
        with contextlib.closing(server):
            yield
    finally:
        listener.close()
        if clients:
            await asyncio.wait(clients, timeout=0.5)
        for task in clients:
            task.cancel()
        await asyncio.gather(*clients, return_exceptions=True)
        with contextlib.suppress(OSError):  # the disk may be read-only by now; the next start removes it
            path.unlink()


async def _converse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, handler: Handler) -> None:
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
    except ConfigError as error:
        return {"error": str(error)}
    except TimeoutError:
        return {"error": f"'{request['do'][:40]}' took longer than {WORK_S_MAX:.0f} s; try again later"}
    except Exception as error:  # a handler's bug or a full disk must not end the daemon
        log.exception("control request failed")
        return {"error": f"'{request['do'][:40]}' failed: {type(error).__name__}: {error}"}


async def ask_async(folder: Path, request: dict[str, Any], timeout: float = 10.0) -> dict[str, Any]:
    """Return the running daemon's answer within `timeout` seconds.

    Raises NotRunning, TimeoutError when the daemon is silent, or ControlError with the daemon's sentence.
    """
    try:
        async with asyncio.timeout(timeout):
            with socket_address(folder, SOCKET_FILE) as address:
                reader, writer = await asyncio.open_unix_connection(address, limit=RESPONSE_BYTES_MAX)
            with contextlib.closing(writer):
                writer.write(json.dumps(request).encode() + b"\n")
                answer = json.loads(await reader.readline())
    except TimeoutError:
        raise TimeoutError(f"the daemon in {folder} doesn't answer within {timeout:.0f} s; try again") from None
    except (OSError, ValueError):  # ValueError: the daemon died in the middle of its answer
        raise NotRunning(_why_nobody(folder)) from None
    if not isinstance(answer, dict):
        raise ControlError("an answer that is no object")
    if "error" in answer:
        raise ControlError(answer["error"])
    return answer


def _why_nobody(folder: Path) -> str:
    with contextlib.suppress(OSError):  # there is no such folder
        if is_full(folder):
            return f"no daemon answers in {folder}, whose disk is full; make room: one that waits for it goes on by itself"
    if holder := holder_of(folder):
        return f"process {holder} runs in {folder}, but its control socket is gone; run `kill {holder}`, then start it again"
    return f"no daemon runs in {folder}; start one with {command('run', folder)}"


def ask(folder: Path, request: dict[str, Any], timeout: float = 10.0) -> dict[str, Any]:
    """Call `ask_async` from a program without an event loop, or from a notebook, which has one."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(ask_async(folder, request, timeout))
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, ask_async(folder, request, timeout)).result()
