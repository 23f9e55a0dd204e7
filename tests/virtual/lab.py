"""Machines that run scripts in virtual time, and the faults that can hit them.

A script is a function of its `Machine`. It calls `p2pnode.join` with `machine.join_arguments`, and
`time.sleep` for the time that its work would take. Scripts share torch's global generator.

Example:
    ::

        async def scenario(lab: Lab) -> None:
            first, second = await lab.start(script, members=2)
            await asyncio.sleep(30)
            second.kill()
            second.start()
            await lab.finish()

        lab = run_lab(scenario, tmp_path)
"""

import asyncio
import contextvars
import gc
import importlib
import logging
import queue
import random
import re
import shutil
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from p2pnode.node.for_loop import loop_process
from p2pnode.node.for_loop.loop_node import LoopNode
from p2pnode.node.trainers.attached import LoopChannel
from tests.support.memory_transport import MemoryNetwork
from tests.virtual import scheduling
from tests.virtual.links import DelayedTransport, Socket, Uplink

EPOCH_S = 1.8e9  # The date at which a lab begins.
POLL_S = 0.1  # A script's waits end at once if its node has news, so more polls only cost time.
UNWIND_S_MAX = 600.0
INVITATION = re.compile(r"P2PNODE_JOIN=(\S+)")

current = contextvars.ContextVar["Processes"]("processes")


class Killed(BaseException):
    """Unwinds a killed script, which can no longer reach its machine's files or any peer."""


class Processes:
    """The state of a script's process, and of the processes of its nodes.

    Attributes:
        printed: The lines on the script's stderr.
    """

    def __init__(self, uplink: Uplink) -> None:
        self.uplink = uplink
        self.printed: list[str] = []
        self.is_killed = False
        self.node: LoopNode | None = None
        self.transport: DelayedTransport | None = None
        self.socket: Socket | None = None
        self.tasks: list[asyncio.Task[None]] = []

    def disconnect(self) -> None:
        """Cut the node off from its peers and from its script, as its death would."""
        self.is_killed = True
        if self.transport is not None:
            self.transport.break_links()
            self.transport.vanish("killed")
        if self.socket is not None:
            self.socket.close()


class Start(Processes):
    """One start of a machine's script.

    Attributes:
        error: What has ended it, or None.
        result: What it has returned.
    """

    def __init__(self, machine: Machine) -> None:
        super().__init__(machine.uplink)
        self.machine = machine
        self.error: BaseException | None = None
        self.result: Any = None
        self.thread = scheduling.Thread(target=self._run, name=machine.name)
        self.thread.start()

    @property
    def is_running(self) -> bool:
        return self.thread.is_alive() or not all(task.done() for task in self.tasks)

    def _run(self) -> None:
        current.set(self)
        try:
            self.result = self.machine.script(self.machine)
        except BaseException as error:
            self.error = error


class Machine:
    """A member's computer. `directory` is for the files of its script and its node."""

    def __init__(self, lab: Lab, script: Callable[[Machine], Any]) -> None:
        self.index = len(lab.machines)
        self.name = f"member{self.index}"
        self.script = script
        self.uplink = Uplink.of_machine(self.index)
        self.starts: list[Start] = []
        self.directory = lab.directory / self.name
        self.directory.mkdir()
        self._lab = lab
        lab.machines.append(self)

    @property
    def join_arguments(self) -> dict[str, Any]:
        """The data directory, the invitation and the settings."""
        return {
            "data_dir": self.directory / "node",
            "invitation": self._lab.invitation if self.index else None,
            "config": {"name": self.name, "mdns": False, "upnp": False},
        }

    @property
    def latest(self) -> Start:
        return self.starts[-1]

    def start(self) -> None:
        self.starts.append(Start(self))

    def kill(self) -> None:
        """Kill the script and its node. The machine goes on with a copy of their files."""
        start = self.latest
        if start.is_killed or not start.is_running:
            return
        copy = self.directory.with_name(f"{self.name}.{len(self.starts)}")
        self.directory = shutil.copytree(self.directory, copy)
        start.disconnect()
        start.thread.interrupt(Killed())

    async def cut_off(self, seconds: float) -> None:
        """Break all links, and allow no new ones for a while."""
        self.uplink.is_down = True
        if self.latest.transport is not None:
            self.latest.transport.break_links()
        await asyncio.sleep(seconds)
        self.uplink.is_down = False


class Lab:
    """The machines of one swarm, which the first creates.

    Attributes:
        errors: What any node or script has logged as an error.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.machines: list[Machine] = []
        self.invitation: str | None = None
        self.errors: list[str] = []
        self.loop = scheduling.VirtualLoop()
        self._network = MemoryNetwork()

    async def start(self, script: Callable[[Machine], Any], *, members: int) -> list[Machine]:
        """Start a script on new machines, each as soon as there is an invitation."""
        machines = [Machine(self, script) for _ in range(members)]
        for machine in machines:
            machine.start()
            await self.until(lambda: self.invitation or self.machines[0].latest.error)
        if self.invitation is None:
            raise AssertionError("the first script has failed") from self.machines[0].latest.error
        return machines

    async def until(self, is_done: Callable[[], object], timeout_s: float = 3600.0) -> None:
        """Wait for a condition. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout_s):
            while not is_done():  # noqa: ASYNC110 - it is any condition
                await asyncio.sleep(POLL_S)

    async def finish(self, timeout_s: float = 3600.0) -> None:
        """Wait until all scripts and nodes have ended. Raises `TimeoutError`."""
        starts = [start for machine in self.machines for start in machine.starts]
        await self.until(lambda: not any(start.is_running for start in starts), timeout_s)

    @contextmanager
    def installed(self, seed: int) -> Iterator[None]:
        """Apply the `replacements`."""
        importlib.import_module("torch._dynamo")  # An optimizer's import would draw random bytes.
        with ExitStack() as stack:
            for name, replacement in self.replacements(seed).items():
                stack.enter_context(patch(name, replacement))
            yield

    def replacements(self, seed: int) -> dict[str, object]:
        """Return what takes the place of each part of the real world, by its dotted name."""
        random_bytes = random.Random(seed).randbytes
        threads = SimpleNamespace(
            Thread=scheduling.Thread, Event=scheduling.Event, Lock=threading.Lock
        )
        queues = SimpleNamespace(SimpleQueue=scheduling.SimpleQueue, Empty=queue.Empty)
        real_sleep = time.sleep
        return {
            "time.monotonic": self.loop.time,
            "time.perf_counter": self.loop.time,
            "time.thread_time": lambda: 0.0,
            "time.time": lambda: EPOCH_S + self.loop.time(),
            "time.time_ns": lambda: int(1e9 * time.time()),
            "time.sleep": lambda s: (scheduling.sleep if scheduling.is_in_thread() else real_sleep)(
                s
            ),
            "os.urandom": random_bytes,
            "random._urandom": random_bytes,
            "os.fsync": lambda descriptor: None,
            "p2pnode.notices._write": self._print,
            "p2pnode.ipc.service.threading": threads,
            "p2pnode.ipc.service.queue": queues,
            "p2pnode.loop.link.exchange.Future": scheduling.Future,
            "p2pnode.loop.link.node_process.Future": scheduling.Future,
            "p2pnode.loop.link.node_process.threading": threads,
            "p2pnode.loop.link.node_process.queue": queues,
            "p2pnode.loop.link.node_process._spawn": self._spawn,
            "p2pnode.loop.sessions.server.Future": scheduling.Future,
            "p2pnode.loop.sessions.server.threading": threads,
            "p2pnode.loop.link.waiting.POLL_S": POLL_S,
            "p2pnode.loop.link.waiting._is_terminal": lambda: False,
            "p2pnode.node.for_loop.loop_process.LoopNode": _make_node,
            "p2pnode.node.for_loop.loop_process.log_to_stderr": lambda level: None,
            "p2pnode.node.for_loop.loop_process._Forwarder": _Forwarder,
            "p2pnode.node.startup.assembly.control_server": lambda *arguments: nullcontext(),
            "p2pnode.node.persistence.disk_writer.ThreadPoolExecutor": scheduling.InlineExecutor,
            "p2pnode.node.startup.assembly.start_transport": self._start_transport,
            "p2pnode.node.suspension._clock": self.loop.time,
            "logging.root.handlers": [_ErrorLog(self.errors)],
        }

    def _print(self, line: str, write: object = None) -> None:
        if found := INVITATION.search(line):
            self.invitation = self.invitation or found[1]
        elif not current.get().is_killed:
            current.get().printed.append(line)

    def _spawn(self, log_path: Path) -> tuple[object, Socket]:
        start = current.get()
        socket = start.socket = Socket(self.loop)
        has_exited = scheduling.Event()

        async def serve() -> None:
            try:
                await loop_process._Server(LoopChannel(socket.reader, socket)).run()
            finally:
                socket.close()
                has_exited.set()

        start.tasks.append(self.loop.create_task(serve()))
        return SimpleNamespace(wait=has_exited.wait), socket

    async def _start_transport(
        self, config: object, store: Any, factory: None, admission: Any, on_event: Any
    ) -> DelayedTransport:
        start = current.get()
        context = contextvars.copy_context()  # A peer's frame must not run in the peer's context.
        start.transport = DelayedTransport(self._network, store.seed, admission, start.uplink)
        await start.transport.start(lambda event: context.copy().run(on_event, event))
        return start.transport


def run_lab(scenario: Callable[[Lab], Awaitable[object]], directory: Path, *, seed: int = 0) -> Lab:
    """Run a scenario, and then kill what still runs. The same seed gives the same run."""
    lab = Lab(directory)

    async def run() -> None:
        try:
            await scenario(lab)
        finally:
            for machine in lab.machines:
                if machine.starts:
                    machine.kill()
            await lab.finish(UNWIND_S_MAX)

    with lab.installed(seed), ExitStack() as stack:
        gc.freeze()  # Each script searches all other objects for its optimizers.
        stack.callback(gc.unfreeze)
        stack.enter_context(asyncio.Runner(loop_factory=lambda: lab.loop)).run(run())
    return lab


def _make_node(*arguments: Any) -> LoopNode:
    node = current.get().node = LoopNode(*arguments)
    return node


class _Forwarder(loop_process._Forwarder):
    """All nodes share the root logger, and each must forward only its own warnings."""

    def __init__(self, on_log: Any) -> None:
        super().__init__(on_log)
        start = current.get()
        self.addFilter(lambda _: current.get(None) is start and not scheduling.is_in_thread())


class _ErrorLog(logging.Handler):
    def __init__(self, errors: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._errors = errors

    def emit(self, record: logging.LogRecord) -> None:
        start = current.get(None)
        if start is None or not start.is_killed:
            self._errors.append(self.format(record))
