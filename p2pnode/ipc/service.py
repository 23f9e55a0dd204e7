"""The trainer's end of the socket, in a training process or in a training loop.

A program that only answers requests calls `serve`. A training loop uses a `Connection`,
and waits for requests in another thread. A child process ends when its node ends, ignores the
job's signals and writes nothing to the node's stdout. This module does not import torch.
"""

import ctypes
import faulthandler
import io
import os
import queue
import signal
import socket
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from p2pnode.errors import P2PNodeError
from p2pnode.ipc.codec import (
    LENGTH_BYTES,
    decode_frame,
    decode_named,
    describe_failure,
    encode_frame,
)
from p2pnode.ipc.messages import REQUESTS, Interrupt, Start
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.protocols.api.jobs import Request
from p2pnode.signals import PARENT_SIGNAL, ignore_job_signals, keep_children_terminable

_PR_SET_PDEATHSIG = 1

Answer = Callable[[Request[Any]], Any]  # Maps a request to the result that it declares.


class Connection:
    """A connection to the node. Each request must be answered once, before the next arrives.

    Args:
        node: The connected socket.
        at_end: Called from a background thread when the node is gone.
        on_other: Called from that thread with the items of each reply and event.

    Attributes:
        interrupt: Set when the node wants a result soon.
        heartbeat: Call its `beat` after each step, or long work is mistaken for a hang.
    """

    def __init__(
        self,
        node: socket.socket,
        at_end: Callable[[], None],
        on_other: Callable[[list[Any]], None] = lambda items: None,
    ) -> None:
        self.interrupt = threading.Event()
        self.heartbeat = Heartbeat(lambda seconds: self._send(["beat", seconds]))
        self._socket = node
        self._at_end = at_end
        self._on_other = on_other
        self._send_lock = threading.Lock()
        self._requests: queue.SimpleQueue[list[Any]] = queue.SimpleQueue()
        threading.Thread(target=self._listen, name="p2pnode-requests", daemon=True).start()

    @classmethod
    def of_child(cls) -> Connection:
        """Return the connection of a program that the node started, and tie it to the node."""
        # The arguments from `ChildProcess.spawn`.
        fd, parent, trace = (int(number) for number in sys.argv[1:])
        ignore_job_signals()
        keep_children_terminable()
        _die_with(parent)
        faulthandler.enable(trace)
        faulthandler.register(PARENT_SIGNAL, trace)
        sys.stdout = _stream(1)
        sys.stderr = _stream(2)
        return cls(socket.socket(fileno=fd), lambda: os._exit(0))

    def next_request(self) -> Request[Any] | None:
        """Wait for the next request. Return None if the node is gone."""
        items = self._requests.get()
        if not items:
            return None
        self.heartbeat.begin()
        name, fields = items
        request = decode_named(name, fields, REQUESTS)
        if isinstance(request, Start) and request.modules:
            sys.path[:] = request.modules  # Find the user's modules as the parent does.
        return request

    def answer(self, result: Any) -> None:
        """Send the result that the last request declares."""
        self._send(["done", result, self.heartbeat.silent_s])

    def fail(self, error: BaseException) -> None:
        """Report why the last request has no result.

        Any error other than a `P2PNodeError` ends this process, and the node starts a new one.
        """
        self._send([*describe_failure(error), self.heartbeat.silent_s])
        if not isinstance(error, P2PNodeError):
            os._exit(1)

    def close(self) -> None:
        """Disconnect from the node."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def send_frame(self, frame: bytes) -> None:
        """Send an encoded frame, from any thread. Raises OSError."""
        with self._send_lock:
            self._socket.sendall(frame)

    def _send(self, items: list[Any]) -> None:
        self.send_frame(encode_frame(items))

    def _listen(self) -> None:
        """Read requests, so that an interrupt or the node's end is noticed during a step."""
        is_stopping = False
        try:
            # The last frame of a killed node may be incomplete.
            with (
                suppress(ConnectionError, msgspec.DecodeError),
                self._socket.makefile("rb") as stream,
            ):
                while data := stream.read(int.from_bytes(stream.read(LENGTH_BYTES), "big")):
                    match decode_frame(data):
                        case ["reply" | "event", *_] as items:
                            self._on_other(items)
                        case [Interrupt.__name__ as name, fields]:
                            is_stopping |= decode_named(name, fields, [Interrupt]).is_final
                            self.interrupt.set()
                        case items:
                            if not is_stopping:
                                self.interrupt.clear()
                            self._requests.put(items)
        finally:
            self._at_end()
            self._requests.put([])
            self._socket.close()


def serve(begin: Callable[[Start, Connection], Answer]) -> None:
    """Answer the requests of the node that started this program, until that node ends.

    Args:
        begin: Called with the `Start` request. Returns the function that answers all requests,
            including that one.
    """
    connection = Connection.of_child()
    answer = None
    while True:
        try:
            request = connection.next_request()
            assert request is not None, "it was waited for"
            if isinstance(request, Start):
                answer = begin(request, connection)
            assert answer is not None, "the node starts a task first"
            result = answer(request)
        except BaseException as error:
            connection.fail(error)
        else:
            connection.answer(result)


class _Output(io.FileIO):
    """Ignores write errors, so that training survives a closed pipe or a full log disk."""

    def write(self, data: Any, /) -> int:
        with suppress(OSError):
            return super().write(data)
        return memoryview(data).nbytes


def _stream(fd: int) -> io.TextIOWrapper:
    """Return a line-buffered stream, so that no output is lost if the process is killed."""
    output = io.BufferedWriter(_Output(fd, "w", closefd=False))
    return io.TextIOWrapper(output, errors="backslashreplace", line_buffering=True)


def _die_with(parent: int) -> None:
    """Ask Linux for SIGKILL when the parent dies. Elsewhere, only the closed socket shows it."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # It died before the call above.
        os._exit(0)
