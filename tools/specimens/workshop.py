"""Run the programs of one installation of p2pnode in a temporary directory."""

import json
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

type Document = dict[str, Any]

TIMEOUT_S = 180.0  # Only against hangs.
POLL_S = 0.3
LOG_TAIL_CHARACTERS = 2000
INVITATION = re.compile(r"p2pnode1\w{40,}")


class SpecimenError(Exception):
    """A program has failed, or has not reached the expected state."""


class Workshop:
    """Starts programs in `directory`, where each member's data directory has the member's name."""

    def __init__(self, python: Path, directory: Path) -> None:
        self.directory = directory
        self._python = python
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    @contextmanager
    def copy(self) -> Iterator[Workshop]:
        """Yield a temporary workshop with copies of all files."""
        with tempfile.TemporaryDirectory() as place:
            ignore = shutil.ignore_patterns("*.sock")
            shutil.copytree(self.directory, place, ignore=ignore, dirs_exist_ok=True)
            shop = Workshop(self._python, Path(place))
            try:
                yield shop
            finally:
                shop.kill_all()

    def run(self, *arguments: str) -> str:
        """Run Python with these arguments, and return its output."""
        done = self._run(*arguments)
        if done.returncode:
            raise SpecimenError(f"`{' '.join(arguments)}` failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def command(self, member: str, *arguments: str) -> Document:
        """Run a `p2pnode` command for a member, and return its answer."""
        return dict(json.loads(self.run(*_command_line(member, *arguments))))

    def start(self, member: str, *arguments: str) -> None:
        """Start Python with these arguments as the member's program."""
        with self._log_path(member).open("wb") as log:
            self._running[member] = subprocess.Popen(
                [self._python, *arguments],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def until[T](self, find: Callable[[], T | None], what: str) -> T:
        """Return the first result of `find` that is true."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            if found := find():
                return found
            for member, process in self._running.items():
                if process.poll():
                    raise SpecimenError(f"{member} has failed:\n{self._log_tail(member)}")
            time.sleep(POLL_S)
        logs = "\n".join(self._log_tail(member) for member in self._running)
        raise SpecimenError(f"timed out waiting for {what}:\n{logs}")

    def status(self, member: str, condition: Callable[[Document], object] = bool) -> Document:
        """Wait until the member's node runs and its status meets `condition`, and return that."""

        def find() -> Document | None:
            status = self._ask_status(member)
            return status if status.get("state") == "running" and condition(status) else None

        return self.until(find, f"the status of {member}")

    def printed_invitation(self, member: str) -> str:
        """Wait until the member has printed an invitation, and return it."""
        path = self._log_path(member)
        return self.until(lambda: INVITATION.search(path.read_text("utf-8")), "an invitation")[0]

    def wait(self, *members: str) -> None:
        """Wait until the programs of these members have succeeded."""
        self.until(lambda: all(self._running[each].poll() == 0 for each in members), "the end")
        for member in members:
            del self._running[member]

    def stop(self, *members: str) -> None:
        """Stop daemons, as a service manager does."""
        for member in members:
            self._running[member].terminate()
        self.wait(*members)

    def kill_all(self) -> None:
        """Kill all programs and their children, so that none can react to the end of another."""
        processes = []
        for program in self._running.values():
            if program.poll() is None:
                parent = psutil.Process(program.pid)
                processes += [parent, *parent.children(recursive=True)]
        for action in (psutil.Process.suspend, psutil.Process.kill):
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    action(process)
        for program in self._running.values():
            program.wait()
        self._running.clear()

    def _ask_status(self, member: str) -> Document:
        """Ask the control socket, because polling with `p2pnode status` would starve the nodes."""
        with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as control:
            control.settimeout(TIMEOUT_S)
            control.connect(str(self.directory / member / "control.sock"))
            control.sendall(b'{"do": "status"}\n')
            with control.makefile("rb") as answer:
                return dict(json.loads(answer.readline()))
        return {}

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self._python, *arguments],
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def _log_path(self, member: str) -> Path:
        return self.directory / f"{member}.log"

    def _log_tail(self, member: str) -> str:
        return self._log_path(member).read_text("utf-8")[-LOG_TAIL_CHARACTERS:]


def _command_line(member: str, *arguments: str) -> list[str]:
    return ["-m", "p2pnode", *arguments, "--data-dir", member, "--json"]
