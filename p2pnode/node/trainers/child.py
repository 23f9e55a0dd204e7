"""Start one training process, exchange requests with it, and end it.

The parent never waits indefinitely for a child that hangs or was told to stop, and leaves neither a
zombie nor an orphan. If the child hangs or crashes in native code, faulthandler writes its stack to
an anonymous file that both processes have open.
"""

import asyncio
import logging
import os
import shutil
import signal
import socket
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from p2pnode.cpus import THREAD_VARIABLES
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.codec import (
    FRAME_BYTES_MAX,
    LENGTH_BYTES,
    decode_answer,
    decode_frame,
    encode_request,
)
from p2pnode.ipc.processes import child_environment, python_executable
from p2pnode.ipc.watchdog import SLICE_S, HangDetector
from p2pnode.protocols.api.jobs import Request
from p2pnode.signals import PARENT_SIGNAL

STOP_S_MAX = 2.0  # From SIGKILL to the end of the process. Only a stuck driver takes longer.
EXIT_GRACE_S = 0.05  # An idle child exits by itself when its socket closes.
TRACE_S = 0.2  # Time for a hanging child to write its stack before it is killed.
TRACE_BYTES_MAX = 1 << 14
TEMPORARY_DIRECTORY = "p2pnode-tmp"  # In the data directory, if the system has none.

log = logging.getLogger(__name__)


class CrashError(Exception):
    """The child died or hung, or reported an error that ends it."""


# Torch allocates memory for large gradients in every step. Huge pages make a step faster.
HUGE_PAGES = "/sys/kernel/mm/transparent_hugepage"


@dataclass(slots=True)
class ChildProcess:
    """A training process and the socket to it. It handles one request at a time.

    Attributes:
        trace: The file to which the child writes its stack.
        final_trace: The content of `trace`, once the process has ended.
        seen_requests: The types of requests for which the child has sent a beat or an answer.
    """

    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    trace: IO[bytes]
    final_trace: str = ""
    seen_requests: set[type[Request[Any]]] = field(default_factory=set)

    @classmethod
    async def spawn(cls, program: str, threads: int, directory: Path) -> ChildProcess:
        """Run the module `program` in a new interpreter.

        The child gets its own session, so that Ctrl-C reaches only the parent.

        Args:
            program: Name of the module.
            threads: Number of threads for numerical libraries.
            directory: A subdirectory of the data directory. It replaces the working directory if
                that has been deleted.
        """
        if getattr(sys.modules["__main__"].__spec__, "name", None) == program:
            raise ConfigError(
                "the task's file starts a node when it is imported",
                "put that part under if __name__ == '__main__'",
                code=ErrorCode.TRAINER_UNAVAILABLE,
                subject="task",
            )
        environment = child_environment() | dict.fromkeys(THREAD_VARIABLES, str(threads))
        environment |= _temporary_directory_setting(directory.parent / TEMPORARY_DIRECTORY)
        if os.path.exists(HUGE_PAGES):  # noqa: ASYNC240 - sysfs does not block
            environment.setdefault("THP_MEM_ALLOC_ENABLE", "1")
        parent_end, child_end = socket.socketpair()
        trace = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - it lives as long as the child
        try:
            process = await asyncio.create_subprocess_exec(
                python_executable(),
                "-P",
                "-m",
                program,
                str(child_end.fileno()),
                str(os.getpid()),
                str(trace.fileno()),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=2,  # A task's print must not corrupt what the parent prints
                pass_fds=[child_end.fileno(), trace.fileno()],
                start_new_session=True,
                cwd=_working_directory(directory),
                env=environment,
            )
        except BaseException as error:
            parent_end.close()
            trace.close()
            if isinstance(error, OSError):
                raise CrashError(f"it can't be started: {error}") from None
            raise
        finally:
            child_end.close()
        reader, writer = await asyncio.open_connection(sock=parent_end)
        return cls(process, reader, writer, trace)

    def send(self, request: Request[Any]) -> None:
        """Send a request without waiting for an answer."""
        self.writer.write(encode_request(request))

    async def ask[Result](self, request: Request[Result], hang_detector: HangDetector) -> Result:
        """Send a request and return its result.

        Raises:
            CrashError: The child died, or it was silent for too long and has been killed.
            P2PNodeError: The child reported a failure and keeps running.
        """
        try:
            # Don't drain the writer: waiting for room would need a timeout of its own.
            self.send(request)
            answer = await self._read_answer(type(request), hang_detector)
        except asyncio.IncompleteReadError, OSError:
            await self.close()
            raise CrashError(_describe_exit(self.process.returncode) + self.final_trace) from None
        except BaseException:
            self._kill()  # Its late answer would be mistaken for the answer to the next request.
            raise
        return decode_answer(request, answer, CrashError)

    async def _read_answer(
        self, kind: type[Request[Any]], hang_detector: HangDetector
    ) -> list[Any]:
        """Return the first frame that is not a beat, without its SECONDS."""
        while True:
            first = kind not in self.seen_requests
            match await self._read_frame_within(hang_detector.timeout_s(kind, first=first)):
                case [*answer, float() as seconds]:
                    hang_detector.record(kind, seconds, first=first)
                    self.seen_requests.add(kind)
                    if answer != ["beat"]:
                        return answer
                case other:
                    raise CrashError(f"it sent {str(other)[:40]} instead of an answer")

    async def _read_frame_within(self, timeout_s: float) -> list[Any]:
        """Return the next frame, or raise CrashError after `timeout_s` seconds of waking time."""
        reading = asyncio.ensure_future(self._read_frame())
        clock = asyncio.get_running_loop().time
        silent_s = 0.0
        try:
            while True:
                started = clock()
                done, _ = await asyncio.wait(
                    [reading], timeout=min(SLICE_S, max(timeout_s - silent_s, 0.0))
                )
                if done:
                    return await reading
                silent_s += min(clock() - started, SLICE_S)
                if silent_s >= timeout_s:
                    raise CrashError(
                        f"it was unresponsive for {silent_s:.0f} s and was "
                        f"killed{await self._request_trace()}"
                    )
        finally:
            reading.cancel()

    async def _read_frame(self) -> list[Any]:
        size = int.from_bytes(await self.reader.readexactly(LENGTH_BYTES), "big")
        if size > FRAME_BYTES_MAX:
            raise CrashError(f"its answer has {size:,} bytes")
        return decode_frame(await self.reader.readexactly(size))

    async def _request_trace(self) -> str:
        """Return the stack of a child that hangs, if it can still write it."""
        with suppress(ProcessLookupError):
            self.process.send_signal(PARENT_SIGNAL)
            await asyncio.sleep(TRACE_S)
        return self._read_trace()

    def _read_trace(self) -> str:
        text = os.pread(self.trace.fileno(), TRACE_BYTES_MAX, 0).decode(errors="replace").strip()
        return f"\n{text}" if text else ""

    async def close(self) -> None:
        """Kill the process and its descendants, and wait until it has ended."""
        self.writer.transport.abort()  # `close` would wait for a child that does not read.
        with suppress(OSError):
            await self.writer.wait_closed()
        # Closing the socket ended an idle child, and one that crashed is gone already.
        with suppress(TimeoutError):
            async with asyncio.timeout(EXIT_GRACE_S):
                await self.process.wait()
        self._kill()
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self.process.wait()
        except TimeoutError:
            log.error("training process %d was killed but has not exited", self.process.pid)
        finally:
            if not self.trace.closed:
                self.final_trace = self._read_trace()
                self.trace.close()

    def _kill(self) -> None:
        """Kill the whole session: processes that a task has started may outlive their parent."""
        # macOS returns EPERM for a group of zombies.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)


def _temporary_directory_setting(fallback: Path) -> dict[str, str]:
    """Point TMPDIR at an empty `fallback` if nothing else is writable, as under a read-only root.

    Even `import torch` may need a temporary directory.
    """
    with suppress(OSError):
        tempfile.TemporaryFile().close()
        return {}
    shutil.rmtree(fallback, ignore_errors=True)
    with suppress(OSError):  # Many tasks work without it.
        fallback.mkdir()
    return {"TMPDIR": str(fallback.absolute())}


def _working_directory(fallback: Path) -> Path | None:
    """Return `fallback` if the working directory is gone, since MKL cannot be loaded then."""
    try:
        os.getcwd()
    except OSError:
        return fallback
    return None


def _describe_exit(status: int | None) -> str:
    if status is None:
        return "it closed its socket"
    if status >= 0:
        return f"it ended with exit status {status}"
    try:
        return f"it was ended by {signal.Signals(-status).name}"
    except ValueError:
        return f"it was ended by signal {-status}"
