"""The two ways to run a site's script: in virtual time, or in a real process with a real node."""

import multiprocessing
import signal
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from benchmarks.common.processes import LOOPBACK, redirect_output, signal_tree
from tests.virtual import lab

# Takes the site's directory and the arguments of `join`, and returns a small result.
Script = Callable[[Path, dict[str, Any]], Any]


class Machine(Protocol):
    """A site's computer. The first one creates the swarm.

    Attributes:
        directory: Holds the files of its script and its node.
        printed: The lines that all its starts have printed.
        is_running: Whether the latest start still runs.
        result: What the latest start has returned, or None.
        failure: The traceback of the latest start, unless it was killed.
    """

    name: str
    directory: Path
    printed: list[str]
    is_running: bool
    result: Any
    failure: str | None

    def start(self, script: Script) -> None:
        """Start a script. On any machine but the first, that needs `has_invitation`."""

    def kill(self) -> None:
        """Kill the script and its node, as a power cut would."""

    def has_invitation(self) -> bool:
        """Return True once the creator has printed its invitation."""


class VirtualMachine:
    """A `Machine` in a lab, whose `uplink` has a bandwidth and a latency."""

    def __init__(self, world: lab.Lab) -> None:
        self._world = world
        self._machine = lab.Machine(world, lambda machine: None)
        self.name = self._machine.name
        self.uplink = self._machine.uplink

    @property
    def directory(self) -> Path:
        return self._machine.directory

    @property
    def printed(self) -> list[str]:
        return [line for start in self._machine.starts for line in start.printed]

    @property
    def is_running(self) -> bool:
        return self._latest is not None and self._latest.is_running

    @property
    def result(self) -> Any:
        return self._latest and self._latest.result

    @property
    def failure(self) -> str | None:
        error = self._latest and self._latest.error
        return error and "".join(traceback.format_exception(error))

    @property
    def _latest(self) -> lab.Start | None:
        starts = self._machine.starts
        return starts[-1] if starts and not starts[-1].is_killed else None

    def start(self, script: Script) -> None:
        self._machine.script = lambda machine: script(machine.directory, machine.join_arguments)
        self._machine.start()

    def kill(self) -> None:
        if self._latest is not None:
            self._machine.kill()

    def has_invitation(self) -> bool:
        return self._world.invitation is not None


class RealMachine:
    """A `Machine` on loopback. Its scripts are forks, which inherit the imports and the data."""

    def __init__(self, root: Path, index: int) -> None:
        self.name = f"member{index}"
        self.directory = root / self.name
        self.directory.mkdir()
        self._output = self.directory / "output"
        self._output.touch()
        self._creator_output = root / "member0" / "output"
        self._context = multiprocessing.get_context("fork")
        self._process: multiprocessing.Process | None = None
        self._results = self._context.SimpleQueue()
        self._result = None

    @property
    def printed(self) -> list[str]:
        lines = self._output.read_text("utf-8").splitlines()
        return [line for line in lines if not lab.INVITATION.search(line)]

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.is_alive()

    @property
    def result(self) -> Any:
        while not self._results.empty():
            self._result = self._results.get()
        return self._result if self._process else None

    @property
    def failure(self) -> str | None:
        status = self._process and self._process.exitcode
        return f"exit status {status}" if status else None

    def start(self, script: Script) -> None:
        self._process = self._context.Process(target=self._run, args=(script,))
        self._process.start()

    def kill(self) -> None:
        if self.is_running:
            signal_tree(self._process.pid, signal.SIGKILL)
            self._process.join()
            self._process = None

    def has_invitation(self) -> bool:
        return self._invitation() is not None

    def _invitation(self) -> str | None:
        found = lab.INVITATION.search(self._creator_output.read_text("utf-8"))
        return found and found[1]

    def _run(self, script: Script) -> None:
        redirect_output(self._output)
        arguments = {
            "data_dir": self.directory / "node",
            "invitation": None if self._output == self._creator_output else self._invitation(),
            "config": LOOPBACK | {"name": self.name},
        }
        self._results.put(script(self.directory, arguments))
