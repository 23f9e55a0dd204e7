"""Trainer's end of the socket, for any program that trains for a node.

Owns the conversation and the process's own death: it ends when the node ends, for whatever reason,
and it reports the error when the user's code raises. Must never write to stdout, handle Ctrl-C, or
outlive its parent; nor import torch, which not every trainer has.

`serve` is for a program that only answers requests, as our own does. A program with a loop of its
own takes a `Connection` and looks for a request between two steps.
"""

from __future__ import annotations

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

from p2pnode.errors import P2PNodeError
from p2pnode.training.codec import (
    LENGTH_BYTES,
    decode_request,
    describe_failure,
    encode_frame,
    encode_request,
)
from p2pnode.training.messages import Interrupt, Request, Start
from p2pnode.training.watchdog import Heartbeat

_PR_SET_PDEATHSIG = 1
_INTERRUPT = encode_request(Interrupt())[LENGTH_BYTES:]

Answer = Callable[[Request[Any]], Any]  # a request in, the result that it declares out


class Connection:
    """Connection to the node. One request at a time, each answered once.

    `interrupt`: set when a result is wanted soon. `heartbeat`: call its `beat` after each step,
    else long work is taken for a hang. `at_end`: called when the node is gone, from a thread of the
    connection's own.
    """

    def __init__(self, node: socket.socket, at_end: Callable[[], None]) -> None:
        self.interrupt = threading.Event()
        self.heartbeat = Heartbeat(lambda seconds: self._send(["beat", seconds]))
        self._socket = node
        self._at_end = at_end
        self._requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        threading.Thread(target=self._listen, name="p2pnode-requests", daemon=True).start()

    @classmethod
    def of_child(cls) -> Connection:
        """Return the connection of a program that the node has started, and that ends with it."""
        # As `ChildProcess.spawn` gives them.
        fd, parent, trace = (int(number) for number in sys.argv[1:])
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        _die_with(parent)
        faulthandler.enable(trace)
        faulthandler.register(signal.SIGUSR1, trace)
        sys.stdout = _stream(1)
        sys.stderr = _stream(2)
        return cls(socket.socket(fileno=fd), lambda: os._exit(0))

    def next_request(self, *, wait: bool = True) -> Request[Any] | None:
        """Return the node's next request; None when there is none and we don't `wait`, or when the
        node is gone.
        """
        try:
            data = self._requests.get(block=wait)
        except queue.Empty:
            return None
        if not data:
            return None
        self.heartbeat.begin()
        request = decode_request(data)
        if isinstance(request, Start) and request.modules:
            sys.path[:] = request.modules  # the user's modules are found as in the parent
        return request

    def answer(self, result: Any) -> None:
        """Send the result that the last request declares."""
        self._send(["done", result, self.heartbeat.silent_s])

    def fail(self, error: BaseException) -> None:
        """Report why the last request has no result.

        Errors that no user can fix end this process: the node starts another.
        """
        self._send([*describe_failure(error), self.heartbeat.silent_s])
        if not isinstance(error, P2PNodeError):
            os._exit(1)

    def close(self) -> None:
        """Hang up."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def _send(self, words: list[Any]) -> None:
        self._socket.sendall(encode_frame(words))

    def _listen(self) -> None:
        """Read requests in a separate thread, to notice an interrupt or the parent's end in the
        middle of a step.
        """
        try:
            with suppress(ConnectionError), self._socket.makefile("rb") as stream:
                while data := stream.read(int.from_bytes(stream.read(LENGTH_BYTES), "big")):
                    if data == _INTERRUPT:
                        self.interrupt.set()
                    else:
                        self._requests.put(data)
        finally:
            self._at_end()
            self._requests.put(b"")
            self._socket.close()


def serve(begin: Callable[[Start, Connection], Answer]) -> None:
    """Answer the requests of the node that has started this program, until it ends.

    `begin` is called with the first request and returns the function that answers each request,
    this one first.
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
    """Output of a task, without errors: it learns on when the reader is gone, or the log's disk is
    full.
    """

    def write(self, data: Any, /) -> int:
        with suppress(OSError):
            return super().write(data)
        return memoryview(data).nbytes


def _stream(fd: int) -> io.TextIOWrapper:
    """Return a stream that is written line by line: else a print is lost when the process is
    killed.
    """
    output = io.BufferedWriter(_Output(fd, "w", closefd=False))
    return io.TextIOWrapper(output, errors="backslashreplace", line_buffering=True)


def _die_with(parent: int) -> None:
    """Ask Linux for SIGKILL when the parent dies.

    On every system the end of the socket's stream tells too.
    """
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:  # it died before we asked
        os._exit(0)
