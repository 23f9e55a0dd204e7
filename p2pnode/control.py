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
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Self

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


class ControlServer:
    """Server of the data folder's socket. The caller holds the folder's lock, so a socket found there is a dead process's."""

    def __init__(self, folder: Path, handler: Handler) -> None:
        self._folder = folder
        self._handler = handler
        self._server: asyncio.Server | None = None
        self._clients: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Open the socket. Raises ConfigError when it can't be made."""
        path = self._folder / SOCKET_FILE
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            path.unlink(missing_ok=True)
            with socket_address(self._folder, SOCKET_FILE) as address:
                listener.bind(address)
            path.chmod(0o600)  # no process can connect before listen()
            self._server = await asyncio.start_unix_server(self._client, sock=listener, limit=REQUEST_BYTES_MAX)
        except asyncio.CancelledError:
            listener.close()
            path.unlink(missing_ok=True)
            raise
        except OSError as error:
            listener.close()
            raise ConfigError(f"control socket {path} can't be made ({error.strerror}); choose another --data-dir") from None

    async def _client(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._clients) >= CLIENTS_MAX:
            writer.close()
            return
        self._clients.add(task)
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                line = await reader.readline()
            answer = await self._answer(line)
            writer.write(json.dumps(answer, allow_nan=False).encode() + b"\n")
            async with asyncio.timeout(REQUEST_S_MAX):
                await writer.drain()
        except (OSError, TimeoutError, ValueError) as error:  # ValueError: a line above the limit
            log.debug("control client closed: %s", error)
        finally:
            self._clients.discard(task)
            writer.close()

    async def _answer(self, line: bytes) -> dict[str, Any]:
        try:
            request = json.loads(line)
        except (ValueError, RecursionError):
            request = None
        if not isinstance(request, dict) or not isinstance(request.get("do"), str):
            return {"error": "a request is one line of JSON with a key 'do'"}
        try:
            async with asyncio.timeout(WORK_S_MAX):
                return await self._handler(request)
        except ConfigError as error:
            return {"error": str(error)}
        except TimeoutError:
            return {"error": f"'{request['do'][:40]}' took longer than {WORK_S_MAX:.0f} s; try again later"}
        except Exception as error:  # a handler's bug or a full disk must not end the daemon
            log.exception("control request failed")
            return {"error": f"'{request['do'][:40]}' failed: {type(error).__name__}: {error}"}

    async def stop(self) -> None:
        """Answer the present requests, then close and remove the socket."""
        if self._server is None:
            return
        self._server.close()
        if self._clients:
            await asyncio.wait(self._clients, timeout=0.5)
        for task in self._clients:
            task.cancel()
        await asyncio.gather(*self._clients, return_exceptions=True)
        with contextlib.suppress(OSError):  # the disk may be read-only by now; the next start removes it
            (self._folder / SOCKET_FILE).unlink(missing_ok=True)
        self._server = None


async def ask_async(folder: Path, request: dict[str, Any], timeout: float = 10.0) -> dict[str, Any]:
    """Return the running daemon's answer within `timeout` seconds.

    Raises NotRunning, TimeoutError when the daemon is silent, or ControlError with the daemon's sentence.
    """
    try:
        async with asyncio.timeout(timeout):
            with socket_address(folder, SOCKET_FILE) as address:
                reader, writer = await asyncio.open_unix_connection(address, limit=RESPONSE_BYTES_MAX)
            try:
                writer.write(json.dumps(request).encode() + b"\n")
                line = await reader.readline()
            finally:
                writer.close()
        answer = json.loads(line)
    except TimeoutError:
        raise TimeoutError(f"the daemon in {folder} doesn't answer within {timeout:.0f} s; try again") from None
    except (OSError, ValueError):  # ValueError: the daemon died in the middle of its answer
        raise NotRunning(_why_nobody(folder)) from None
    if not isinstance(answer, dict) or "error" in answer:
        raise ControlError(str(answer["error"]) if isinstance(answer, dict) else "an answer that is no object")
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
