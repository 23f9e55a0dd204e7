"""The process that `join` starts: one `LoopNode`, which lives as long as the socket to its loop.

Its only argument is the descriptor of that socket. Its stderr is the node's log.
"""

import asyncio
import logging
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning, P2PNodeError, redact
from p2pnode.ipc.calls import CALLS, StartNode
from p2pnode.ipc.codec import decode_named, describe_failure, encode_frame
from p2pnode.node.daemon import run_until_stopped
from p2pnode.node.for_loop.loop_node import LoopNode
from p2pnode.node.node import Node
from p2pnode.node.report_log import adoption_log
from p2pnode.node.reporting.log_handler import log_to_stderr
from p2pnode.node.trainers.attached import LoopChannel
from p2pnode.protocols.api.jobs import Request
from p2pnode.signals import ignore_job_signals
from p2pnode.storage.last_start import warn_of_dropped_settings

log = logging.getLogger(__name__)


class _Forwarder(logging.Handler):
    """Passes log records from any thread to a function in the event loop."""

    def __init__(self, on_log: Callable[[logging.LogRecord], None]) -> None:
        super().__init__(logging.INFO)
        self._loop = asyncio.get_running_loop()
        self._on_log = on_log

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(RuntimeError):  # The event loop has ended.
            self._loop.call_soon_threadsafe(self._on_log, record)


class _Server:
    """Runs each call as a task. The task of `StartNode` lasts until the node has stopped."""

    def __init__(self, channel: LoopChannel) -> None:
        self._channel = channel
        self._node: asyncio.Future[LoopNode] = asyncio.get_running_loop().create_future()
        self._running: asyncio.Task[None] | None = None
        self._calls: set[asyncio.Task[None]] = set()
        self._listening = asyncio.create_task(channel.listen(self._on_call))

    async def run(self) -> None:
        await asyncio.wait((self._listening,))
        if self._running is not None:
            await self._running
        await self._channel.close()
        if not self._listening.cancelled():
            self._listening.result()

    def _on_call(self, number: int, name: str, fields: Any) -> None:
        call = decode_named(name, fields, CALLS)
        if isinstance(call, StartNode):
            self._running = asyncio.create_task(self._run_node(number, call))
        else:
            task = asyncio.create_task(self._answer(number, call))
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)

    async def _run_node(self, number: int, start: StartNode) -> None:
        def create(stop: Callable[[], None]) -> LoopNode:
            node = LoopNode(start, self._channel, stop)
            self._node.set_result(node)
            self._listening.add_done_callback(lambda task: stop())
            log_to_stderr(start.config.log_level)
            adoption_log.setLevel(logging.INFO)  # The script shows these at any `log_level`.
            logging.root.addHandler(_Forwarder(node.reporter.on_log))
            warn_of_dropped_settings(start.config)
            return node

        def on_ready(node: Node) -> None:
            self._reply(number, ["done", self._node.result().describe_start()])

        try:
            await run_until_stopped(create, on_ready)
        except P2PNodeError as error:
            log.info("the node could not start: %s [%s]", error, error.code)  # `join` raises it.
            failure = ConfigError(redact(str(error)), code=error.code, subject=error.subject)
            self._reply(number, describe_failure(failure))
        finally:
            self._listening.cancel()

    async def _answer(self, number: int, call: Request[Any]) -> None:
        node = await self._node
        try:
            self._reply(number, ["done", await node.answer(call)])
        except (ConfigError, NotRunning) as error:
            self._reply(number, describe_failure(error))
        except Exception as error:  # A bug, or a full disk, must not end the node.
            if not isinstance(error, P2PNodeError):
                log.exception("the call %s failed", type(call).__name__)
            failure = ControlError(str(error), code=ErrorCode.REQUEST_FAILED)
            self._reply(number, describe_failure(failure))

    def _reply(self, number: int, answer: list[Any]) -> None:
        self._channel.send(encode_frame(["reply", number, answer]))


async def serve_loop(connection: socket.socket) -> None:
    """Answer a loop's calls until its node has stopped."""
    reader, writer = await asyncio.open_connection(sock=connection)
    await _Server(LoopChannel(reader, writer)).run()


def main() -> None:
    """Serve the loop that has started this process."""
    ignore_job_signals()  # The script decides what a signal means.
    connection = socket.socket(fileno=int(sys.argv[1]))
    connection.set_inheritable(False)
    asyncio.run(serve_loop(connection))
