"""Run the real `p2pnode train` for several members over loopback, each in a forked process.

The forks inherit this process's imports, which would otherwise take most of a run's CPU time. Don't
compute with torch before forking, because its threads don't survive that.
"""

import importlib
import json
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks.common.processes import redirect_output

LOOPBACK = ("listen=/ip4/127.0.0.1/tcp/0", "mdns=false", "upnp=false")
RUN_S_MAX = 7200.0
TICK_S = 0.1


class ForkedCommand:
    """A `p2pnode` command for the member `name`. It runs in `directory` and writes to `log`."""

    def __init__(self, arguments: Sequence[str], directory: Path, name: str) -> None:
        self.log = directory / f"{name}.log"
        self.log.write_text("")
        settings = [f"--set={setting}" for setting in LOOPBACK]
        self.process = multiprocessing.get_context("fork").Process(
            target=self._run, args=(["p2pnode", *arguments, "--name", name, *settings],)
        )
        self.process.start()

    def _run(self, arguments: list[str]) -> None:
        os.chdir(self.log.parent)
        redirect_output(self.log)
        signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
        sys.argv = arguments
        runpy.run_module("p2pnode", run_name="__main__")

    def find_line(self, beginning: str) -> str | None:
        """Return the first line of the output that begins like this.

        Raises:
            RuntimeError: The command has ended.
        """
        output = self.log.read_text()
        if not self.process.is_alive():
            raise RuntimeError(f"the command has ended:\n{output}")
        return next((line for line in output.splitlines() if line.startswith(beginning)), None)

    def send(self, number: int) -> None:
        """Send a signal to the command, but not to its node."""
        if self.process.is_alive() and self.process.pid:
            os.kill(self.process.pid, number)

    def wait_for_line(self, beginning: str) -> str:
        """Wait for `find_line`."""
        wait_until(lambda: bool(self.find_line(beginning)))
        return self.find_line(beginning) or ""


def wait_until(is_done: Callable[[], bool]) -> None:
    """Poll `is_done`."""
    deadline = time.monotonic() + RUN_S_MAX
    while not is_done():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the run took more than {RUN_S_MAX:.0f} s")
        time.sleep(TICK_S)


def in_directory[T](run: Callable[[str, int, Path], T], case: str, seed: int) -> T:
    """Return the result of a run in a temporary directory."""
    with tempfile.TemporaryDirectory() as directory:
        return run(case, seed, Path(directory))


@contextmanager
def _running() -> Iterator[list[ForkedCommand]]:
    commands: list[ForkedCommand] = []
    try:
        yield commands
    finally:
        for command in commands:
            command.send(signal.SIGINT)
        for command in commands:
            command.process.join()


def train_together(
    data: Mapping[str, Path],
    directory: Path,
    *,
    creator_flags: Sequence[str] = (),
    flags: Sequence[str] = (),
) -> dict[str, dict[str, Any]]:
    """Run the command for each member until all have exited.

    Args:
        data: Each member's file or directory, by name. The first member is the creator.
        directory: Gets the transcripts `NAME.log` and the results `NAME-model`.
        creator_flags: Flags for the creator, such as `--label`.
        flags: Flags for every member, such as `--seed`.

    Returns:
        The JSON document that each member has printed, by name.

    Raises:
        RuntimeError: A command has failed, or the members have ended with different models.
    """
    importlib.import_module("p2pnode.cli.recipes.train_run")
    creator, *guests = data
    with _running() as commands:

        def start(name: str, *arguments: str) -> ForkedCommand:
            own = [str(data[name].absolute()), "--out", f"{name}-model", "--json", *flags]
            commands.append(ForkedCommand(["train", *arguments, *own], directory, name))
            return commands[-1]

        first = start(creator, "--members", str(1 + len(guests)), *creator_flags)
        members = {creator: first}
        for name in guests:
            invitation = first.wait_for_line("p2pnode train ").split()[2]
            members[name] = start(name, invitation)
        wait_until(lambda: _have_exited(commands))
    documents = {name: _read_document(member.log) for name, member in members.items()}
    digests = {name: document["digest"] for name, document in documents.items()}
    if len(set(digests.values())) > 1:
        raise RuntimeError(f"the members have ended with different models: {digests}")
    return documents


def _have_exited(commands: Sequence[ForkedCommand]) -> bool:
    for command in commands:
        if command.process.exitcode:
            raise RuntimeError(f"the command has failed:\n{command.log.read_text()}")
    return all(command.process.exitcode == 0 for command in commands)


def _read_document(log: Path) -> dict[str, Any]:
    lines = [line for line in log.read_text().splitlines() if line.startswith("{")]
    if not lines:
        raise RuntimeError(f"the command has printed no result:\n{log.read_text()}")
    return dict(json.loads(lines[-1]))
