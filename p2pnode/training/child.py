"""Training process as its parent sees it: its start, its answers and its end.

Owns the process and the parent's end of its socket. Must never wait for a child that doesn't answer
after it was told to stop, nor for a child that is silent for longer than its kind of work ever was.
Must never leave a zombie or an orphan. `messages.py` has the messages, `codec.py` their form. A
child that hangs, or crashes in native code, writes its stack into a file that only the two have
(faulthandler).
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import signal
import site
import socket
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import IO, Any

from p2pnode.errors import ConfigError
from p2pnode.training.codec import (
    FRAME_BYTES_MAX,
    LENGTH_BYTES,
    decode_answer,
    decode_frame,
    encode_request,
)
from p2pnode.training.messages import Request, Result
from p2pnode.training.watchdog import SLICE_S, HangDetector

STOP_S_MAX = 2.0  # from SIGKILL to the end of the process; only a stuck driver takes longer
FAREWELL_S_MAX = 0.05  # for a child that ends by itself when its socket closes
TRACE_S = 0.2  # for a child that hangs to write its stack, before it is killed
TRACE_BYTES_MAX = 1 << 14

log = logging.getLogger(__name__)

_PACKAGE_ROOT = Path(__file__).resolve().parents[2]


class CrashError(Exception):
    """Death of the child, or its report that it will end."""


# Torch gets new memory for each step's large gradients. In huge pages that takes a sixth less of a
# step (benchmarks/measure_node.py)
HUGE_PAGES = "/sys/kernel/mm/transparent_hugepage"


@dataclass(slots=True)
class ChildProcess:
    """Process with the socket to it; one request at a time.

    `trace`: the file for its stack when it hangs or crashes.
    """

    process: asyncio.subprocess.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    trace: IO[bytes]
    traced: str = ""  # the text in `trace`, once the process is gone
    # Kinds of requests for which it has sent a beat or an answer.
    heard: set[type[Request[Any]]] = field(default_factory=set)

    @classmethod
    async def spawn(cls, program: str, threads: int, directory: Path) -> ChildProcess:
        """Run the module `program` in a fresh interpreter and a session of its own: Ctrl-C reaches
        only the parent, which decides.

        `directory`: a fallback for the working directory and /tmp, which may have vanished since
        the node began.
        """
        if getattr(sys.modules["__main__"].__spec__, "name", None) == program:
            raise ConfigError(
                "the task's file starts a node when it is imported; put that part under if "
                "__name__ == '__main__'."
            )
        environment = child_environment() | {
            "OMP_NUM_THREADS": str(threads),
            "MKL_NUM_THREADS": str(threads),
        }
        if os.path.exists(HUGE_PAGES):  # noqa: ASYNC240 - the kernel answers
            environment.setdefault("THP_MEM_ALLOC_ENABLE", "1")
        ours, theirs = socket.socketpair()
        trace = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115 - it lives as long as the child
        try:
            process = await asyncio.create_subprocess_exec(
                *(python_executable(), "-P", "-m", program),
                *(str(number) for number in (theirs.fileno(), os.getpid(), trace.fileno())),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=2,  # a user's print must not corrupt what the parent prints
                pass_fds=[theirs.fileno(), trace.fileno()],
                start_new_session=True,
                cwd=_here_or(directory),
                env=environment,
            )
        except BaseException as error:
            ours.close()
            trace.close()
            if isinstance(error, OSError):
                raise CrashError(f"it can't be started: {error}") from None
            raise
        finally:
            theirs.close()
        reader, writer = await asyncio.open_connection(sock=ours)
        return cls(process, reader, writer, trace)

    def send(self, request: Request[Any]) -> None:
        """Send a request without waiting for an answer."""
        self.writer.write(encode_request(request))

    async def ask(self, request: Request[Result], hang_detector: HangDetector) -> Result:
        """Return the answer to one request.

        Raises CrashError, or ConfigError when the user must fix something.

        A child that is silent for longer than `hang_detector` allows is asked for its stack, and
        killed.
        """
        try:
            # The socket's buffer takes all of it: waiting for room would need a time limit of its
            # own.
            self.send(request)
            answer = await self._answer(type(request), hang_detector)
        except (asyncio.IncompleteReadError, OSError):
            await self.close()
            raise CrashError(_ending(self.process.returncode) + self.traced) from None
        except BaseException:
            self._kill()  # its late answer would be taken for that to the next request
            raise
        return decode_answer(request, answer, CrashError)

    async def _answer(self, kind: type[Request[Any]], hang_detector: HangDetector) -> list[Any]:
        """Return the first frame that is no beat, without the seconds in it."""
        while True:
            first = kind not in self.heard
            match await self._frame(hang_detector.seconds(kind, first=first)):
                case [*answer, float() as seconds]:
                    hang_detector.note(kind, seconds, first=first)
                    self.heard.add(kind)
                    if answer != ["beat"]:
                        return answer
                case other:
                    raise CrashError(f"it says {str(other)[:40]}, which is no answer")

    async def _frame(self, patience_s: float) -> list[Any]:
        """Return the next frame.

        Raises CrashError after `patience_s` seconds of silence in which this process was awake.
        """
        coming = asyncio.ensure_future(self._read())
        clock = asyncio.get_running_loop().time
        silent_s = 0.0
        try:
            while True:
                began = clock()
                done, _ = await asyncio.wait(
                    [coming], timeout=min(SLICE_S, max(patience_s - silent_s, 0.0))
                )
                if done:
                    return await coming
                silent_s += min(clock() - began, SLICE_S)
                if silent_s >= patience_s:
                    raise CrashError(
                        f"it did nothing for {silent_s:.0f} s and was "
                        f"ended{await self._asked_where()}"
                    )
        finally:
            coming.cancel()

    async def _read(self) -> list[Any]:
        size = int.from_bytes(await self.reader.readexactly(LENGTH_BYTES), "big")
        if size > FRAME_BYTES_MAX:
            raise CrashError(f"its answer has {size:,} bytes")
        return decode_frame(await self.reader.readexactly(size))

    async def _asked_where(self) -> str:
        """Return the stack of a child that hangs, if it can still write it."""
        with suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGUSR1)
            await asyncio.sleep(TRACE_S)
        return self._read_trace()

    def _read_trace(self) -> str:
        text = os.pread(self.trace.fileno(), TRACE_BYTES_MAX, 0).decode(errors="replace").strip()
        return f"\n{text}" if text else ""

    async def close(self) -> None:
        """Kill the process with all that it started, and wait until it is gone."""
        self.writer.transport.abort()  # a plain close would wait for a child that doesn't read
        with suppress(OSError):
            await self.writer.wait_closed()
        # Closing the socket ended an idle child, and one that crashed is gone already.
        with suppress(TimeoutError):
            async with asyncio.timeout(FAREWELL_S_MAX):
                await self.process.wait()
        self._kill()
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self.process.wait()
        except TimeoutError:
            log.error("training process %d doesn't end though it was killed", self.process.pid)
        finally:
            if not self.trace.closed:
                self.traced = self._read_trace()
                self.trace.close()

    def _kill(self) -> None:
        """Kill the whole session: processes that a task has started may outlive their parent."""
        # macOS says EPERM for a group of zombies.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)


def python_executable() -> str:
    """Return the Python that runs child processes.

    Raises ConfigError in a program that would start itself.
    """
    name = Path(sys.executable or "").name
    if getattr(sys, "frozen", False) or not re.match("python|pypy|graalpy", name, re.IGNORECASE):
        raise ConfigError(
            f"this program ('{name}') contains its own Python, so it can't start the node; set "
            "sys.executable to a Python that has p2pnode, and sys.frozen to False, before you join"
        )
    return sys.executable


def child_environment() -> dict[str, str]:
    """Return this process's environment, in which another Python finds this p2pnode too."""
    found = (
        spec.origin
        for name in ("torch", "typer", "libp2p")
        if (spec := find_spec(name)) is not None and spec.origin
    )
    directories = dict.fromkeys(
        [str(_PACKAGE_ROOT), *(str(Path(file).parents[1]) for file in found)]
    )
    usual = {*site.getsitepackages(), site.getusersitepackages()}
    # A source tree, or what a program has added to sys.path.
    paths = [directory for directory in directories if directory not in usual]
    return dict(os.environ) | {
        "PYTHONPATH": os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))
    }


def _here_or(directory: Path) -> Path | None:
    """Return `directory` if our working directory is gone, since torch's MKL can't be loaded there.

    None: stay here.
    """
    try:
        os.getcwd()
    except OSError:
        return directory
    return None


def _ending(status: int | None) -> str:
    if status is None:
        return "it closed its socket"
    if status >= 0:
        return f"it ended with exit status {status}"
    try:
        return f"it was ended by {signal.Signals(-status).name}"
    except ValueError:
        return f"it was ended by signal {-status}"
