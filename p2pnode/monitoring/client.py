"""Client of a running node's control socket. The server is `p2pnode.node.control`."""

import asyncio
import contextlib
import json
import shlex
from concurrent.futures import ThreadPoolExecutor
from glob import glob
from pathlib import Path
from typing import Any

from p2pnode.errors import ControlError, ErrorCode, NotRunning, with_hints
from p2pnode.paths import exists
from p2pnode.status.node import NodeStatus
from p2pnode.status.serialization import from_json
from p2pnode.storage.directory import KEY_FILE, SOCKET_FILE, socket_address
from p2pnode.storage.durable import is_full
from p2pnode.storage.last_start import restart_command, suggest_start
from p2pnode.storage.lock import lock_holder, unreleased_elsewhere

RESPONSE_BYTES_MAX = 24 << 20  # A large status is under 100 KiB.


async def ask_async(
    directory: Path, request: dict[str, Any], timeout: float = 10.0
) -> dict[str, Any]:
    """Send a request to the daemon in `directory`, and return its answer.

    Raises:
        NotRunning: No daemon listens in the directory.
        TimeoutError: It did not answer within `timeout` seconds.
        ControlError: It refused the request.
    """
    try:
        async with asyncio.timeout(timeout):
            with socket_address(directory, SOCKET_FILE) as address:
                reader, writer = await asyncio.open_unix_connection(
                    address, limit=RESPONSE_BYTES_MAX
                )
            with contextlib.closing(writer):
                writer.write(json.dumps(request).encode() + b"\n")
                answer = json.loads(await reader.readline())
    except TimeoutError:
        raise TimeoutError(
            with_hints(
                f"the node in {directory} did not respond within {timeout:.0f} s", "try again"
            )
        ) from None
    except OSError, ValueError:  # A daemon that dies mid-answer leaves invalid JSON.
        raise NotRunning(_explain_no_answer(directory)) from None
    if not isinstance(answer, dict):
        raise ControlError(
            "the daemon's answer is not a JSON object", code=ErrorCode.REQUEST_FAILED
        )
    if "error" in answer:
        try:
            code = ErrorCode(answer.get("code", ""))
        except ValueError:  # A daemon of another version may have other codes.
            code = ErrorCode.REQUEST_FAILED
        raise ControlError(answer["error"], code=code, subject=answer.get("subject"))
    return answer


def _explain_no_answer(directory: Path) -> str:
    with contextlib.suppress(OSError):  # The directory does not exist.
        if is_full(directory):
            return with_hints(
                f"no node responds in {directory}, whose disk is full",
                "free some space, and a waiting node will continue automatically",
            )
    holder = lock_holder(directory)
    if holder is not None and holder.is_remote:
        return with_hints(f"the node in {directory} runs as {holder}", "run this command there")
    if holder is not None:
        return with_hints(
            f"{holder} has locked {directory}, but does not answer",
            "it may be starting or stopping, so try again in a moment",
        )
    if holder := unreleased_elsewhere(directory):
        return with_hints(
            f"the node in {directory} was last started as {holder}",
            "run this command there, or, if it was killed, start it with "
            f"{restart_command(directory)}",
        )
    # `train` keeps its node within the model's directory. The tutorial uses NAME-node.
    guesses = [directory / "node", *map(Path, sorted(glob("*/node") + glob("*node")))]
    is_data_directory = exists(directory / KEY_FILE)  # Then the user has meant no other.
    for nearby in [] if is_data_directory else guesses:
        if lock_holder(nearby) is not None:
            option = f"--data-dir {shlex.quote(str(nearby))}"
            return with_hints(
                f"no node runs in {directory}, but a node runs in {nearby}", f"pass `{option}`"
            )
    line = f"no node runs in {directory}{'' if exists(directory) else ', which does not exist'}"
    return with_hints(line, *suggest_start(directory))


def ask(directory: Path, request: dict[str, Any], timeout: float = 10.0) -> dict[str, Any]:
    """Blocking version of `ask_async`. It also works in a notebook, which runs an event loop."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return asyncio.run(ask_async(directory, request, timeout))
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, ask_async(directory, request, timeout)).result()


async def fetch_status_async(directory: Path, timeout: float = 10.0) -> NodeStatus:
    """Return the status of the daemon in `directory`. Raises the errors of `ask_async`."""
    return _parse_status(await ask_async(directory, {"do": "status"}, timeout))


def fetch_status(directory: Path, timeout: float = 10.0) -> NodeStatus:
    """Blocking version of `fetch_status_async`."""
    return _parse_status(ask(directory, {"do": "status"}, timeout))


def _parse_status(answer: dict[str, Any]) -> NodeStatus:
    try:
        return from_json(NodeStatus, answer)
    except ValueError as error:
        raise ControlError(
            f"the daemon's status can't be read ({error})",
            "restart it with this version of p2pnode",
            code=ErrorCode.REQUEST_FAILED,
        ) from None
