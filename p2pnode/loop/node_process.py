"""Node of a training loop, as the loop sees it: a process that it starts, or the daemon that
already runs in the directory.

Owns that process, and the socket by which the two find each other.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pnode.config.privacy import parse_private
from p2pnode.config.template import toml_value
from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.loop.notices import notify
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.storage.directory import prepare_directory, socket_address
from p2pnode.training.attached import CUSTOM_LOOP, LOOP_SOCKET
from p2pnode.training.child import child_environment, python_executable

LOG_FILE = "node.log"  # in the data directory: the node's log
LAST_WORDS = "p2pnode: "  # begins the line in which a command reports its failure
STOP_S_MAX = 60.0


class NodeProcess:
    """Node beside a loop. `socket`: connected to the node."""

    def __init__(
        self, directory: Path, swarm: str, invitation: str | None, config: Mapping[str, object]
    ) -> None:
        """Connect to the directory's daemon, or start a node. Raises ConfigError."""
        self._directory = directory
        self._process = None
        try:
            prepare_directory(directory)
            if (running := _connected(directory)) is not None:
                self.socket = running
                if any(key.startswith("private") for key in config):
                    running.close()
                    raise ConfigError(
                        f"a daemon runs in {directory}, with its own settings; set private there, "
                        "not in join."
                    )
                return
            with _streams_open():
                self.socket, theirs = socket.socketpair()
            with theirs, (directory / LOG_FILE).open("ab") as log_file:
                self._logged = log_file.tell()  # by earlier nodes
                self._process = subprocess.Popen(
                    _command(directory, theirs.fileno(), swarm, invitation, config),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log_file,
                    pass_fds=[theirs.fileno()],
                    # Arguments are public.
                    env=child_environment()
                    | ({} if invitation is None else {"P2PNODE_JOIN": invitation}),
                    start_new_session=True,
                )
        except OSError as error:
            raise ConfigError(
                f"the node can't be started in {directory}: {error}; choose another data_dir."
            ) from None

    def wait_until_ready(self, began: Future[None], swarm: str) -> None:
        """Wait until the node takes part.

        `began`: done when it knows our model. Raises ConfigError with the node's sentence.
        """
        if self._process is None:
            try:
                its_swarm = fetch_status(self._directory).swarm
            except TimeoutError as error:  # a suspended daemon still takes connections
                raise ConfigError(f"{error}.") from None
            began.result()
            if swarm not in ("default", its_swarm):
                raise ConfigError(
                    f"the daemon that runs in {self._directory} is in swarm '{its_swarm}', not "
                    f"'{swarm}'."
                )
            return
        assert self._process.stdout is not None, "it was piped"
        said = b""
        while line := self._process.stdout.readline():
            said += line
            with suppress(ValueError):
                json.loads(said)
                return
        self._end(self._process)
        raise ConfigError(self._last_words())

    def _last_words(self) -> str:
        """Return why the node has ended.

        Another node that holds the directory may write to the same log.
        """
        lines = (
            (self._directory / LOG_FILE)
            .read_bytes()[self._logged :]
            .decode("utf-8", "replace")
            .splitlines()
        )
        said = [line.removeprefix(LAST_WORDS) for line in lines if line.startswith(LAST_WORDS)]
        return (said or lines or ["no reason given"])[-1]

    def on_end(self) -> None:
        """Say that the node has hung up, though the loop goes on."""
        if self._process is None:
            notify(f"the daemon in {self._directory} has ended; your loop goes on alone")
        else:
            notify(
                f"the node has ended, and {self._directory / LOG_FILE} says why; your loop goes "
                "on alone"
            )

    def part(self) -> None:
        """Have the last model saved.

        A node that we started ends; it saves and says goodbye first.
        """
        if self._process is None:
            with suppress(NotRunning, ControlError, TimeoutError):
                ask(self._directory, {"do": "checkpoint"}, STOP_S_MAX)
            return
        self._process.terminate()
        self._end(self._process)

    def forget(self) -> None:
        """Close inherited descriptors in a process that was forked from the loop's, so that the
        node sees the loop's own end.
        """
        os.close(self.socket.detach())
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def kill(self) -> None:
        """End a node that never took part."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._end(self._process)

    @staticmethod
    def _end(process: subprocess.Popen[bytes]) -> None:
        """Wait for the process's end, and kill it after `STOP_S_MAX`."""
        try:
            process.wait(STOP_S_MAX)
        except subprocess.TimeoutExpired:
            process.kill()
        with process:  # closes its pipes
            pass


@contextmanager
def _streams_open() -> Iterator[None]:
    """Occupy the numbers of closed standard streams in this context: in the node's process they are
    open, as other files.
    """
    with ExitStack() as held:
        while (number := os.open(os.devnull, os.O_RDWR)) <= 2:
            held.callback(os.close, number)
        os.close(number)
        yield


def _connected(directory: Path) -> socket.socket | None:
    """Return a connection to the node that waits for a loop in `directory`; None if there is
    none.
    """
    found = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_address(directory, LOOP_SOCKET) as address:
            found.connect(address)
    except (FileNotFoundError, ConnectionRefusedError):
        found.close()
        return None
    return found


def _command(
    directory: Path, fd: int, swarm: str, invitation: str | None, config: Mapping[str, object]
) -> list[str]:
    command = [
        python_executable(),
        "-P",
        "-m",
        "p2pnode",
        "run",
        "--json",
        "--until-stdin-closes",
        "--loop-fd",
        str(fd),
    ]
    command += ["--data-dir", str(directory), "--task", CUSTOM_LOOP]
    if invitation is None and swarm != "default":
        command += ["--swarm", swarm]
    for key, value in config.items():
        text = ",".join(map(str, value)) if isinstance(value, list | tuple) else str(value)
        text = toml_value(parse_private(value)) if key == "private" else text
        command += ["--set", f"{key}={text}"]
    return command
