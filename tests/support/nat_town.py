"""Run transports and daemons in the lab of `nat_lab.py`, and read their output."""

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask
from p2pnode.protocols.wire.messages import CIRCUIT
from tests.support.nat_lab import PUBLIC, Lab, Place, why_not
from tests.support.processes import P2PNODE_PLAIN, ROOT, environment
from tests.support.waiting import COME_S

WHY_NOT = why_not()
needs_rights = pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)
LISTEN = "/ip4/0.0.0.0/tcp/4001"
QUIET = ("--set", "mdns=false", "--set", "upnp=false")
BUSY = (
    "--set",
    "mode=models",
    "--set",
    "cycle_s=0.1",
    "--set",
    "threads=1",
    "--set",
    "evaluate_alone=false",
)


class Program:
    """A process in a network namespace that prints JSON lines on stdout."""

    def __init__(self, stack: ExitStack, place: Place, command: tuple[str, ...], log: Path) -> None:
        self.output: list[dict[str, Any]] = []
        self._news = threading.Condition()
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                place.inside(command),
                cwd=ROOT,
                env=environment(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                text=True,
            )
        stack.callback(self._end)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._news:
                self.output.append(json.loads(line))
                self._news.notify_all()

    def send(self, line: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()

    def expect(
        self, fits: Callable[[dict[str, Any]], bool], seconds: float = COME_S
    ) -> dict[str, Any]:
        """Return the first matching line of output."""
        with self._news:
            assert self._news.wait_for(lambda: any(map(fits, self.output)), seconds), self.output
            return next(filter(fits, self.output))

    def _end(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(COME_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self._reader.join()
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                pipe.close()


class Town:
    """A NAT lab and the programs that run in it."""

    def __init__(self, made: Lab, stack: ExitStack, directory: Path) -> None:
        self.lab = made
        self._stack = stack
        self._directory = directory

    def peer(self, number: int, place: Place, *arguments: str) -> Program:
        """Start a bare transport, and wait until it reports that it is ready."""
        command = (sys.executable, "-m", "tests.support.nat_peer", str(number), *arguments)
        return Program(self._stack, place, command, self._directory / f"{number}.log")

    def relays(self, count: int) -> list[str]:
        """Start public relays, and return them with their addresses."""
        made = [
            self.peer(9 - i, self.lab.public, f"/ip4/{PUBLIC}/tcp/{4001 + i}", "relay")
            for i in range(count)
        ]
        return [ready(program)[0] for program in made]

    def daemon(
        self, name: str, place: Place, *arguments: str, program: Sequence[str] = P2PNODE_PLAIN
    ) -> dict[str, Any]:
        """Start a real daemon, and return it with its startup output."""
        command = (
            *program,
            "run",
            "--json",
            "--data-dir",
            str(self._directory / name),
            *QUIET,
            *BUSY,
            *arguments,
        )
        return Program(self._stack, place, command, self._directory / f"{name}.log").expect(
            lambda record: "peer_id" in record
        )

    def status(self, name: str) -> dict[str, Any]:
        """Return the daemon's status."""
        return ask(self._directory / name, {"do": "status"})


def ready(program: Program) -> list[str]:
    """Wait until the program is ready, and return its addresses."""
    return list(program.expect(lambda record: record["event"] == "ready")["addresses"])


def through(program: Program) -> str:
    """Return the program's relayed address."""
    return next(address for address in ready(program) if CIRCUIT in address)


def links(status: dict[str, Any]) -> list[str]:
    return ["relayed" if CIRCUIT in peer["address"] else "direct" for peer in status["peer_list"]]
