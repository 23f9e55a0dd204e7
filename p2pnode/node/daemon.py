"""The daemon behind `p2pnode run`: a node, its control socket and its signal handlers.

The daemon stops cleanly on SIGTERM, SIGINT, SIGHUP, SIGQUIT or a `stop` request. That takes at most
five seconds, unless saving a large model takes longer. On a job's other signals it writes a
checkpoint and continues. A failing peer, disk or training process never stops it. It prints
nothing, and reports only through `logging` and a callback.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import sqlite3
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.config.config import Config
from p2pnode.config.invitation import find_invitations
from p2pnode.errors import ConfigError, ControlError, ErrorCode, P2PNodeError, redact
from p2pnode.monitoring.serialization import to_json
from p2pnode.monitoring.status import NodeState
from p2pnode.node.control import control_server
from p2pnode.node.node import Node
from p2pnode.node.transport_setup import TransportFactory
from p2pnode.signals import JOB_SIGNALS, PARENT_SIGNAL, STOP_SIGNALS
from p2pnode.tasks.task import TaskFunction
from p2pnode.training.attached import CUSTOM_LOOP, NO_LOOP
from p2pnode.training.errors import TrainerError, last_line, log_level_for
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

_REQUIRED_FIELDS = {"export": "path", "join": "address", "diagnose": "addresses"}
START_S_MAX = 8.0  # How long a request waits for startup. Clients time out after 10 s.
WARNING_INTERVAL_S = 5.0  # Between checkpoints on a signal. SIGXCPU arrives every second.


async def run_daemon(
    config: Config,
    ready: Callable[[Node], None] | None = None,
    task: TaskFunction | str | None = None,
    transport: TransportFactory | None = None,
    trainer: Callable[[TrainerSettings, Path], Trainer] | None = None,
) -> None:
    """Run a node until a signal or a request stops it.

    Args:
        config: The node's settings.
        ready: Called once the node is running.
        task: As for `Node`.
        transport: As for `Node`.
        trainer: As for `Node`.

    Raises:
        P2PNodeError: The node can't start.
    """
    async with _stop_on_signal() as stop_requested, _warn_on_signal() as warned:
        # The socket responds whenever the node holds its directory, even during startup and
        # shutdown.
        node = Node(
            config,
            task,
            transport,
            trainer,
            beside=lambda node: control_server(
                config.data_dir, partial(_handle_request, node, stop_requested.set)
            ),
        )
        starting = asyncio.create_task(node.start())
        waiting = asyncio.create_task(stop_requested.wait())
        saving = asyncio.create_task(_checkpoint_when_warned(node, warned))
        try:
            await asyncio.wait((starting, waiting), return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():
                return  # Stopped during startup.
            await starting
            if ready is not None:
                ready(node)
            await waiting
            log.info("stopping")
        finally:
            for work in (starting, waiting, saving):
                work.cancel()
            await asyncio.gather(starting, waiting, saving, return_exceptions=True)
            await node.stop()


def _stop_on_signal() -> contextlib.AbstractAsyncContextManager[asyncio.Event]:
    """Handle the stop signals, except those ignored by `nohup`, `&` or a loop's node."""
    numbers = [number for number in STOP_SIGNALS if signal.getsignal(number) is not signal.SIG_IGN]
    return _event_on([*numbers, PARENT_SIGNAL])


def _warn_on_signal() -> contextlib.AbstractAsyncContextManager[asyncio.Event]:
    """Handle the job's signals that have no handler yet."""
    unhandled = (signal.SIG_DFL, signal.SIG_IGN)
    return _event_on(number for number in JOB_SIGNALS if signal.getsignal(number) in unhandled)


@contextlib.asynccontextmanager
async def _event_on(numbers: Iterable[int]) -> AsyncIterator[asyncio.Event]:
    """Yield an event that each of these signals sets."""
    event = asyncio.Event()
    loop = asyncio.get_running_loop()
    previous_handlers = {number: signal.getsignal(number) for number in numbers}
    for number in previous_handlers:
        loop.add_signal_handler(number, event.set)
    try:
        yield event
    finally:
        for number, handler in previous_handlers.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler or signal.SIG_DFL)


async def _checkpoint_when_warned(node: Node, warned: asyncio.Event) -> None:
    """Save the model after each warning, because a scheduler's next signal may be SIGKILL."""
    while await warned.wait():
        warned.clear()
        if node.state is not NodeState.RUNNING:
            continue
        try:
            await node.checkpoint()
        except (P2PNodeError, OSError, sqlite3.Error) as error:
            log.log(log_level_for(error), "no checkpoint was written after a signal: %s", error)
        else:
            log.info("wrote a checkpoint after a signal; the node continues")
        await asyncio.sleep(WARNING_INTERVAL_S)


async def _handle_request(
    node: Node, stop: Callable[[], None], request: dict[str, Any]
) -> dict[str, Any]:
    """Handle one request of the control API."""
    # A script may send a request as soon as it has started the daemon.
    if request["do"] not in ("status", "peers", "stop"):
        await node.until_started(START_S_MAX)
    match request:
        case {"do": "status"}:
            return dict(to_json(node.status()))
        case {"do": "peers"}:
            status = node.status()
            return {
                "peers": to_json(status.peer_list),
                "roster": node.roster,
                "allowed": to_json(status.allowed),
                "banned": to_json(status.banned),
            }
        case {"do": "stop"}:
            stop()
            return {
                "stopping": True,
                "pid": os.getpid(),
                "saves": node.saves_at_end,
                "within_s": node.stop_s_max,
            }
        case _ if node.state is not NodeState.RUNNING:
            awaits_loop = node.state is NodeState.STARTING and node.config.task == CUSTOM_LOOP
            message = NO_LOOP if awaits_loop else f"the node is {node.state}; try again in a moment"
            raise ControlError(message, code=ErrorCode.NODE_NOT_READY)
        case {"do": "export", "path": str(path)}:
            return await _export(node, Path(path), for_me=request.get("for_me") is True)
        case {"do": "checkpoint"}:
            await node.checkpoint()
            return {"steps": node.status().steps}
        case {"do": "join", "address": str(address)}:
            await node.join(address)
            return {"joining": redact("".join(find_invitations(address)) or address)}
        case {"do": "pause" | "resume" as action}:
            return {"paused": node.pause(action == "pause")}
        case {"do": "finish"}:
            return dict(to_json(node.finish()))
        case {"do": "diagnose", "addresses": list(addresses)}:
            return {"traces": await node.trace_dials(addresses)}
        case {"do": "invite" | "allow" | "ban" | "came_with" | "renew" | "renewals"}:
            return node.admission.do(request)
        case {"do": "export" | "join" | "diagnose" as action}:
            raise ConfigError(
                f"'{action}' lacks its {_REQUIRED_FIELDS[action]}",
                code=ErrorCode.INVALID_REQUEST,
                subject=_REQUIRED_FIELDS[action],
            )
    actions = (
        "status, peers, stop, export, checkpoint, join, pause, resume, diagnose, invite, allow, ban"
    )
    raise ConfigError(
        f"unknown request '{str(request['do'])[:40]}'; it is one of {actions}",
        code=ErrorCode.INVALID_REQUEST,
        subject="do",
    )


async def _export(node: Node, path: Path, *, for_me: bool) -> dict[str, Any]:
    if not path.is_absolute():
        raise ConfigError(
            f"'{path}' is a relative path; give the absolute path",
            code=ErrorCode.INVALID_REQUEST,
            subject="path",
        )
    try:
        await node.export(path, for_me=for_me)
    except TrainerError as error:
        message = f"the training process can't write the model: {last_line(error)}"
        raise ControlError(message, code=ErrorCode.TRAINER_UNAVAILABLE) from None
    size = path.stat().st_size  # noqa: ASYNC240 - a single stat of a file that was just written
    return {"path": str(path), "bytes": size}
