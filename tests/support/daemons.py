"""Start and stop daemon processes, and read their status and logs."""

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask
from tests.support.processes import ROOT, descendants, environment, is_busy
from tests.support.waiting import COME_S, wait_for

TASK = f"{ROOT / 'tests' / 'support' / 'tasks.py'}:make_task"
STOP_IDLE_S_MAX = 15.0  # Less than the timeouts that a frozen peer would run into.
POLL_S = 0.05

CODE_FROM_DATA = "code from data"  # logged when the daemon executes code that came from data
AUDIT = """
import os.path, sys
def audit(event, args):
    if event not in ("exec", "os.system", "pickle.find_class"):
        return
    frame = sys._getframe(1).f_code.co_filename
    is_definition = frame.endswith(("dataclasses.py", "annotationlib.py"))
    if event == "exec" and (os.path.exists(args[0].co_filename) or is_definition):
        return  # an import, or a class or its type hints that an import creates
    print("code from data:", event, args, frame, file=sys.stderr, flush=True)
"""
RUNNER = """
import asyncio, dataclasses, json, logging, sys
from p2pnode import Config, ConfigError
from p2pnode.config.config import PRESETS
from p2pnode.node.daemon import run_daemon
from p2pnode.node.trainers.supervisor import TrainerSupervisor
logging.basicConfig(stream=sys.stderr, level=logging.INFO)
TrainerSupervisor.program = sys.argv[2] or TrainerSupervisor.program
settings = json.loads(sys.argv[1])
if members := settings.pop("aggregation_members_min", 0):
    PRESETS["laptop"] = dataclasses.replace(PRESETS["laptop"], aggregation_members_min=members)
try:
    def ready(node):
        sys.addaudithook(audit)
        address = node.status().join
        document = {"addresses": [address], "join": node.admission.invitation or address}
        print(json.dumps(document), flush=True)
    asyncio.run(run_daemon(Config(**settings), ready))
except ConfigError as error:
    sys.exit(f"p2pnode: {error}")
"""


class Daemon:
    """A daemon process. Its log is beside the data directory. `python` is its interpreter.

    `trainer` names a module that replaces the real training process. Beside the settings,
    `aggregation_members_min` changes that limit.
    """

    def __init__(
        self, directory: Path, *, python: str = sys.executable, trainer: str = "", **settings: Any
    ) -> None:
        self.directory = directory
        self.log = directory.with_suffix(".log")
        self._output = directory.with_suffix(".out")
        self._python = python
        self._trainer = trainer
        self.settings = {
            "swarm": "test",
            "task": TASK,
            "data_dir": str(directory),
            "listen": ["/ip4/127.0.0.1/tcp/0"],
            "threads": 1,
            "shard_count": 2,
            "evaluate_every_s": 0.5,
            "checkpoint_every_s": 0.5,
            "cycle_s": 0.02,
            "on_plateau": "continue",  # Tests wait for further steps.
            "mdns": False,
            "upnp": False,
            "mode": "models",
            **settings,
        }
        self.start()

    def start(self) -> None:
        """Start a process with the current `settings`. The previous process must have ended."""
        self._output.write_text("")
        self.process = self._spawn()

    def _command(self) -> list[str]:
        return [self._python, "-c", AUDIT + RUNNER, json.dumps(self.settings), self._trainer]

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self._output.open("ab") as output, self.log.open("ab") as log:
            return subprocess.Popen(
                self._command(), stdout=output, stderr=log, cwd=ROOT, env=environment()
            )

    def wait_ready(self) -> str:
        """Wait for startup. Return an invitation, or an address if the swarm is open."""

        def is_ready() -> bool:
            return self._output.read_text().endswith("\n")

        wait_for(lambda: is_ready() or self.process.poll() is not None, f"{self.directory}'s start")
        assert is_ready(), self.log.read_text()
        document = json.loads(self._output.read_text().splitlines()[0])
        self.address: str = document["addresses"][0]
        return str(document["join"])

    def status(self) -> dict[str, Any]:
        return ask(self.directory, {"do": "status"})

    def until(
        self, condition: Callable[[dict[str, Any]], Any], seconds: float = COME_S
    ) -> dict[str, Any]:
        end = time.monotonic() + seconds
        while not condition(status := self.status()):
            assert time.monotonic() < end, f"{status}\n{self.log.read_text()}"
            time.sleep(POLL_S)
        return status

    def end(self, number: int = signal.SIGTERM) -> float:
        """Signal the daemon, wait for its exit, and return the seconds for which it was idle.

        Using or awaiting the CPU or the disk does not count, so a slow machine adds nothing.
        """
        self.process.send_signal(number)
        pids = [self.process.pid, *descendants(self.process.pid)]
        end = time.monotonic() + COME_S
        idle_s = 0.0
        while self.process.poll() is None:
            assert time.monotonic() < end, self.log.read_text()
            if not any(map(is_busy, pids)):
                idle_s += POLL_S
            time.sleep(POLL_S)
        return idle_s

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        lines = self.log.read_text("utf-8", "replace").splitlines()
        executed = [line for line in lines if CODE_FROM_DATA in line]
        assert not executed, executed


@pytest.fixture
def start_daemon(tmp_path: Path) -> Iterator[Callable[..., Daemon]]:
    """Start daemons by the names of their directories, and close them after the test."""
    with ExitStack() as stack:

        def start(name: str, /, kind: type[Daemon] = Daemon, **settings: Any) -> Daemon:
            return stack.enter_context(closing(kind(tmp_path / name, **settings)))

        yield start
