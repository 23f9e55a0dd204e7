"""Process of `p2pnode run`: a node, its control socket, and the signals that end it.

Owns the process's signal handlers while it runs, and the verbs of the control API. Prints nothing:
its caller gets the start through a callback, and the log through `logging`. Ends cleanly on
SIGTERM, SIGINT, SIGHUP or the verb `stop`, within 5 s, or as long as saving a large model takes.
Never ends because of a peer, a disk or the training process.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.config.config import Config
from p2pnode.config.invitation import find_invitations
from p2pnode.errors import ConfigError, redact
from p2pnode.monitoring.serialization import to_json
from p2pnode.monitoring.status import NodeState
from p2pnode.node.control import control_server
from p2pnode.node.node import Node
from p2pnode.node.transport_setup import TransportFactory
from p2pnode.tasks.task import TaskFunction
from p2pnode.training.attached import CUSTOM_LOOP, NO_LOOP
from p2pnode.training.errors import TrainerError
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.trainer import Trainer

log = logging.getLogger(__name__)

_NEEDS = {"export": "path", "join": "address", "diagnose": "addresses"}
START_S_MAX = 8.0  # that a request waits for a node that is starting; clients give up after 10
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)  # the last: its terminal was closed


async def run_daemon(
    config: Config,
    ready: Callable[[Node], None] | None = None,
    task: TaskFunction | str | None = None,
    transport: TransportFactory | None = None,
    trainer: Callable[[TrainerSettings, Path], Trainer] | None = None,
) -> None:
    """Run a node until it is told to stop.

    `ready` is called once it takes part. Raises ConfigError when it can't start.
    """
    async with _until_told() as told:
        # the socket answers as long as the node holds its directory, even while a long start or
        # stop lasts
        node = Node(
            config,
            task,
            transport,
            trainer,
            lambda node: control_server(config.data_dir, partial(_answer, node, told.set)),
        )
        starting = asyncio.create_task(node.start())
        waiting = asyncio.create_task(told.wait())
        try:
            await asyncio.wait((starting, waiting), return_when=asyncio.FIRST_COMPLETED)
            if not starting.done():
                return  # told to stop while it was starting
            await starting
            if ready is not None:
                ready(node)
            await waiting
            log.info("stopping")
        finally:
            starting.cancel()
            waiting.cancel()
            await asyncio.gather(starting, waiting, return_exceptions=True)
            await node.stop()


@contextlib.asynccontextmanager
async def _until_told() -> AsyncIterator[asyncio.Event]:
    """Yield an event that the signals set, except signals that the parent has had ignored: `nohup`,
    or a script's `&`.
    """
    told = asyncio.Event()
    loop = asyncio.get_running_loop()
    before = {
        number: handler
        for number in _SIGNALS
        if (handler := signal.getsignal(number)) is not signal.SIG_IGN
    }
    for number in before:
        loop.add_signal_handler(number, told.set)
    try:
        yield told
    finally:
        for number, handler in before.items():
            loop.remove_signal_handler(number)
            signal.signal(number, handler or signal.SIG_DFL)


async def _answer(node: Node, stop: Callable[[], None], request: dict[str, Any]) -> dict[str, Any]:
    """Return the answer to one request of the control API.

    Raises ConfigError with a sentence for people.
    """
    # A script asks as soon as it has started the daemon.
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
            waits = node.state is NodeState.STARTING and node.config.task == CUSTOM_LOOP
            raise ConfigError(
                NO_LOOP if waits else f"the node is {node.state}; try again in a moment"
            )
        case {"do": "export", "path": str(text)}:
            path = Path(text)
            if not path.is_absolute():
                raise ConfigError(f"'{path}' is a relative path; give the absolute path")
            try:
                await node.export(path, for_me=request.get("for_me") is True)
            except TrainerError as error:
                text = (
                    "the training process can't write the model: "
                    f"{str(error).strip().splitlines()[-1]}"
                )
                raise ConfigError(text) from None
            return {"path": str(path), "bytes": path.stat().st_size}  # noqa: ASYNC240 - one stat of a file just written
        case {"do": "checkpoint"}:
            await node.checkpoint()
            return {"steps": node.status().steps}
        case {"do": "join", "address": str(address)}:
            await node.join(address)
            return {"joining": redact("".join(find_invitations(address)) or address)}
        case {"do": "pause" | "resume" as verb}:
            return {"paused": node.pause(verb == "pause")}
        case {"do": "diagnose", "addresses": list(addresses)}:
            return {"traces": await node.trace_dials(addresses)}
        case {"do": "invite" | "allow" | "ban" | "came_with" | "renew" | "renewals"}:
            return node.admission.do(request)
        case {"do": "export" | "join" | "diagnose" as verb}:
            raise ConfigError(f"'{verb}' lacks its {_NEEDS[verb]}")
    verbs = (
        "status, peers, stop, export, checkpoint, join, pause, resume, diagnose, invite, allow, ban"
    )
    raise ConfigError(f"unknown request '{str(request['do'])[:40]}'; it is one of {verbs}")
