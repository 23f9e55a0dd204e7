"""Start and stop the demo's daemons.

Each daemon gets its own process group, so that Ctrl-C reaches only the demo, which then stops them
cleanly. Each also stops when its stdin closes, so that none outlives a demo that was killed. Only
processes that the demo has started are ever signaled.
"""

import asyncio
import contextlib
import json
import os
import re
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.cli.render import ExitStatus
from p2pnode.config.config import Config
from p2pnode.config.loading import child_environment
from p2pnode.config.template import render_config_file
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.status.node import NodeState, NodeStatus
from p2pnode.storage.directory import prepare_directory

START_S_MAX = 300.0  # Enough for a language model on a busy machine. An exit is noticed at once.
ENDING_S_MAX = 1.0  # How long to wait for a daemon to exit after its control socket has closed.
STOP_S_MAX = 3.5  # Time from SIGTERM to SIGKILL, so that stopping takes less than five seconds.
STATUS_S_MAX = 2.0  # Timeout of a status request. The next poll tries again.
LOG_LINES_SHOWN = 12  # From the log of a daemon that failed.
_ERROR_LINE = re.compile(r"p2pnode: (?P<message>.*) \[(?P<code>[a-z0-9-]+)\]")


class DaemonEnded(Exception):
    """A daemon has exited. The message names it and includes the end of its log."""


@dataclass(slots=True)
class DemoNode:
    """One daemon: its config, its process once started, and its last status."""

    config: Config
    process: asyncio.subprocess.Process | None = None
    ended: asyncio.Task[int] | None = None
    status: NodeStatus | None = None  # None until the daemon has started.

    def figure(self, name: str) -> Any:
        """Return a field of the status, or None if the daemon has not started yet."""
        return None if self.status is None else getattr(self.status, name)

    @property
    def log(self) -> Path:
        return self.config.data_dir / "daemon.log"

    async def start(self, invitation: str = "") -> str:
        """Start the daemon, and return one of its addresses.

        Args:
            invitation: Passed on its stdin.
        """
        directory = self.config.data_dir
        prepare_directory(directory)
        (directory / "config.toml").write_text(render_config_file(self.config), "utf-8")
        flags = ["--data-dir", str(directory), "--until-stdin-closes", "--json"]
        if invitation:
            flags += ["--join", "-"]
        command = [sys.executable, "-P", "-m", "p2pnode", "run", *flags]
        with self.log.open("wb") as log:
            self.process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=child_environment(),
                start_new_session=True,  # Ctrl-C reaches only the demo, which stops the daemons.
            )
        self.ended = asyncio.create_task(self.process.wait())
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        if invitation:
            self.process.stdin.write(invitation.encode() + b"\n")
        try:
            async with asyncio.timeout(START_S_MAX):
                line = await self.process.stdout.readline()
        except TimeoutError:
            raise DaemonEnded(
                f"{self.config.name} did not start within {START_S_MAX:.0f} s{self._log_end()}"
            ) from None
        if not line:
            await asyncio.wait([self.ended])  # Unlike `await`, this never cancels the task.
            self.check()
        return str(json.loads(line)["addresses"][0])

    async def join(self, address: str) -> None:
        """Have the daemon connect to a member at `address`. Raises DaemonEnded."""
        try:
            await ask_async(self.config.data_dir, {"do": "join", "address": address}, START_S_MAX)
        except (NotRunning, TimeoutError) as error:
            if self.ended is not None:
                await asyncio.wait([self.ended], timeout=ENDING_S_MAX)
            self.check()
            raise DaemonEnded(str(error)) from None

    def check(self) -> None:
        """Check that the daemon is still running.

        Raises:
            ConfigError: The daemon rejected its input. The message and the code are the daemon's.
            DaemonEnded: The daemon exited for another reason.
        """
        ended = self.process.returncode if self.process else None
        if ended is None:
            return
        errors = [match for line in self._log_lines() if (match := _ERROR_LINE.fullmatch(line))]
        if ended == ExitStatus.BAD_INPUT and errors:
            raise ConfigError(errors[-1]["message"], code=ErrorCode(errors[-1]["code"]))
        how = f"by {signal.Signals(-ended).name}" if ended < 0 else f"with status {ended}"
        raise DaemonEnded(f"{self.config.name} ended {how}{self._log_end()}")

    async def refresh(self) -> None:
        """Update the status; a daemon that doesn't answer in time keeps its old status."""
        with contextlib.suppress(NotRunning, ControlError, TimeoutError):
            status = await fetch_status_async(self.config.data_dir, STATUS_S_MAX)
            if status.state is not NodeState.STARTING:
                self.status = status

    def _log_lines(self) -> list[str]:
        try:
            return self.log.read_text("utf-8", errors="replace").splitlines()
        except OSError:
            return []

    def _log_end(self) -> str:
        lines = self._log_lines()[-LOG_LINES_SHOWN:]
        if not lines:
            return ""
        return "; the end of its log:\n" + "\n".join(f"    {line}" for line in lines)


Team = Sequence[DemoNode]


async def refresh(team: Team) -> None:
    """Update the status of all daemons."""
    await asyncio.gather(*(node.refresh() for node in team))


async def stop(nodes: Team) -> list[str]:
    """Stop all daemons, and return the names of those that had to be killed."""
    names = {node.ended: node.config.name for node in nodes if node.ended}
    for node in nodes:
        if node.process:
            with contextlib.suppress(ProcessLookupError):  # It has already exited.
                node.process.terminate()
    if names:
        await asyncio.wait(names, timeout=STOP_S_MAX)
    killed = [name for ended, name in names.items() if not ended.done()]
    kill_now(nodes)
    await asyncio.gather(*names)
    return killed


def kill_now(nodes: Team) -> None:
    """Kill each node's process group: the daemon and its training process."""
    for node in nodes:
        if node.process:
            # macOS returns EPERM for a group of zombies.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(node.process.pid, signal.SIGKILL)
