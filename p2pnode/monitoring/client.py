"""Client of a running node's control socket. The server is `p2pnode.node.control`."""

from __future__ import annotations

import asyncio
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from p2pnode.config.config import command
from p2pnode.errors import ControlError, NotRunning
from p2pnode.storage.directory import SOCKET_FILE, holder_of, socket_address
from p2pnode.storage.durable import is_full

RESPONSE_BYTES_MAX = 4 << 20  # a status with a few hundred peers is under 100 KiB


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
