"""Starts the child processes of a measurement, sends them commands one at a time, and stops them.

Parent and child exchange one JSON list per line: commands on the child's stdin, answers on its
stdout. A child exits when its stdin closes, so it never outlives a killed parent. This module also
holds the error type, progress output and statistics that all measurements share.
"""

from __future__ import annotations

import asyncio
import json
import os
import platform
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from operator import truediv
from pathlib import Path
from typing import IO, Any

from p2pnode.config.config import Config
from p2pnode.config.loading import child_environment

# For a child to be ready: imports, and a model written and hashed, on a busy machine.
START_S_MAX = 60.0
COMMAND_S_MAX = 60.0  # for one command: 256 MiB at 5 MB/s
# For one transfer; less than a command has, so that the child reports the failure itself.
MOVE_S_MAX = 50.0
STOP_S_MAX = 6.0  # for a child to end by itself: a node stops cleanly within 5 s
LINE_BYTES_MAX = 1 << 20

Document = dict[str, Any]  # one JSON object


class BenchError(Exception):
    """A measurement failed. The message gives the reason in one sentence."""


def progress(text: str) -> None:
    """Print the current phase of a measurement on stderr."""
    sys.stderr.write(text + "\n")


@asynccontextmanager
async def within(seconds: float, failure: str) -> AsyncIterator[None]:
    """Limit a block's duration. Raises BenchError with a message that begins with `failure`."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        raise BenchError(f"{failure} within {seconds:.0f} s") from None


def spread(name: str, speeds: Sequence[float]) -> Document:
    """Return the median of the rounds' speeds under `name`, with the minimum and maximum."""
    return {
        name: _short(statistics.median(speeds)),
        "min": _short(min(speeds)),
        "max": _short(max(speeds)),
    }


def ratio(ours: Sequence[float], reference: Sequence[float]) -> float:
    """Return the median of the rounds' ratios."""
    return _short(statistics.median(map(truediv, ours, reference)))


def _short(figure: float) -> float:
    return float(f"{figure:.4g}")


def machine() -> Document:
    """Return the CPUs, the Python version and the present load of this machine."""
    load = [round(load, 1) for load in os.getloadavg()]
    return {"cpus": os.cpu_count(), "python": platform.python_version(), "load_average": load}


def bench_config(directory: Path, **more: Any) -> Config:
    """Return the config of a measured node: on loopback, without evaluation or checkpoints."""
    return Config(
        swarm="bench",
        data_dir=directory,
        listen=("/ip4/127.0.0.1/tcp/0",),
        open=True,
        mdns=False,
        upnp=False,
        evaluate_every_s=86_400,
        checkpoint_every_s=86_400,
        **more,
    )


async def spawn(log: IO[bytes], module: str, *args: str) -> asyncio.subprocess.Process:
    """Run `python -m module args`, with pipes for stdin and stdout, and with stderr in `log`."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-P",
        "-m",
        module,
        *args,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=log,
        env=child_environment(),
        # The terminal's Ctrl-C reaches only the parent, which then stops its children.
        start_new_session=True,
        limit=LINE_BYTES_MAX,
    )


@dataclass(slots=True)
class Child:
    """A child process, seen from the parent."""

    name: str
    process: asyncio.subprocess.Process
    log: IO[bytes]
    address: Any = None  # its first answer, sent when it is ready

    @classmethod
    async def start(cls, stack: AsyncExitStack, name: str, module: str, *args: str) -> Child:
        """Run `python -m module args` until `stack` closes, and wait until it is ready.

        Raises BenchError.
        """
        log = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it
        child = cls(name, await spawn(log, module, *args), log)
        stack.push_async_callback(child._stop)
        child.address = await child._answer(START_S_MAX)
        return child

    async def ask(self, command: str, *args: Any, seconds: float = COMMAND_S_MAX) -> Any:
        """Have the child call its function `command`, and return the result. Raises BenchError."""
        assert self.process.stdin is not None
        # If the child has exited, `_answer` reports why.
        self.process.stdin.write(json.dumps([command, *args]).encode() + b"\n")
        return await self._answer(seconds)

    async def _answer(self, seconds: float) -> Any:
        assert self.process.stdout is not None
        async with within(seconds, f"{self.name} gave no answer"):
            line = await self.process.stdout.readline()
        if not line:
            self.log.seek(0)
            last = self.log.read().decode(errors="replace").strip().splitlines()[-1:]
            raise BenchError(": ".join([f"{self.name} ended by itself", *last]))
        result, error = json.loads(line)
        if error:
            raise BenchError(f"{self.name}: {error}")
        return result

    async def _stop(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self.process.wait()
        except TimeoutError:
            with suppress(ProcessLookupError):
                self.process.kill()
            await self.process.wait()


# --- in the child process -------------------------------------------------------------------------


async def serve(address: Any, *commands: Callable[..., Awaitable[Any]]) -> None:
    """Send `address` to the parent, and run the `commands` that it requests until stdin closes."""
    by_name = {command.__name__: command for command in (cpu, *commands)}
    reader = asyncio.StreamReader(LINE_BYTES_MAX)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    _send(address)
    while line := await reader.readline():
        name, *args = json.loads(line)
        try:
            _send(await by_name[name](*args))
        except BenchError as error:
            _send(None, str(error))


def _send(result: Any, error: str = "") -> None:
    print(json.dumps([result, error]), flush=True)


async def cpu() -> float:
    """Return the CPU seconds that this process has used, all threads.

    Every child supports this command.
    """
    return time.process_time()
