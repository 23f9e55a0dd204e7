"""Start and stop the node of a training loop, which is a child of the loop's process."""

from __future__ import annotations

import json
import os
import re
import selectors
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pnode.config.config import CUSTOM_LOOP, DEFAULT_SWARM, Config, unused_setting
from p2pnode.config.invitation import is_invitation
from p2pnode.config.loading import assignments, load
from p2pnode.config.privacy import parse_private
from p2pnode.config.template import toml_value
from p2pnode.errors import ConfigError, ControlError, ErrorCode, NotRunning
from p2pnode.loop.joining import JOIN_VARIABLE
from p2pnode.loop.node_log import NodeLog
from p2pnode.loop.notices import notify
from p2pnode.monitoring.client import ask
from p2pnode.node.scheduling import DISK_BYTES_PER_S
from p2pnode.signals import PARENT_SIGNAL, starting_helper
from p2pnode.storage.directory import LOG_FILE, prepare_directory
from p2pnode.storage.lock import lock_holder
from p2pnode.training.child import child_environment, python_executable

STOP_TIMEOUT_S = 60.0
RELEASE_S_MAX = 5.0  # The node of a killed script needs a moment to exit.
RELEASE_POLL_S = 0.1
STARTUP_POLL_S = 0.25
# The line with which the command line reports an error.
_ERROR_LINE = re.compile(r"p2pnode: (?P<message>.*?)(?: \[(?P<code>[a-z0-9-]+)\])?")


class NodeProcess:
    """The node of a training loop: a child process that lives as long as the `Swarm`.

    Args:
        directory: The node's data directory.
        swarm: Name of the swarm.
        invitation: The invitation with which the node joins.
        config: Settings for the node, with the same keys as `config.toml`.
        model_bytes: The model's size, from which the time for a checkpoint is estimated.

    Attributes:
        directory: The node's data directory.
        settings: The result of `config`, the environment and `config.toml`.
        socket: The socket over which the node sends its requests.

    Raises:
        ConfigError: The node could not be started.
    """

    def __init__(
        self,
        directory: Path,
        swarm: str,
        invitation: str | None,
        config: Mapping[str, object],
        *,
        model_bytes: int = 0,
    ) -> None:
        # A checkpoint holds the model and the sum.
        self._save_s_max = STOP_TIMEOUT_S + 2 * model_bytes / DISK_BYTES_PER_S
        self.directory = directory
        self._log_offset = 0  # Where the output of earlier nodes ends.
        try:
            prepare_directory(directory, warn=notify)
            self.settings = load_settings(directory, swarm, invitation, config)
            _wait_for_release(directory)
            self._process, self.socket = self._spawn(swarm, invitation, config)
        except OSError as error:
            raise ConfigError(
                f"could not start a node in {directory}: {error}; use another data_dir",
                code=ErrorCode.NODE_START_FAILED,
                subject="data_dir",
            ) from None

    def open_log(self) -> NodeLog:
        """Return a reader of this run's log."""
        return NodeLog(self.directory / LOG_FILE, self._log_offset)

    def wait_until_ready(self, started: Future[None], poll: Callable[[], None]) -> None:
        """Wait until the node has accepted the loop's model and is running.

        Args:
            started: Completes when the trainer has answered the node's first request.
            poll: Called regularly while the node starts. It may raise `ConfigError`.

        Raises:
            ConfigError: The node failed to start.
        """
        assert self._process.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(self._process.stdout, selectors.EVENT_READ)
            try:
                while not selector.select(STARTUP_POLL_S):
                    poll()
            except ConfigError:
                self.stop()  # Unlike `kill`, this returns the directory to its previous swarm.
                raise
        output = b""
        for line in self._process.stdout:  # A node that is ready prints one JSON document.
            output += line
            with suppress(ValueError):
                json.loads(output)
                return
        _reap(self._process)
        error = self._read_startup_error()
        cause = started.exception() if started.done() else None
        if isinstance(cause, ConfigError) and cause.code is error.code:
            error.subject = cause.subject  # The node's log has only the message and the code.
        raise error

    def report_exit(self) -> None:
        """Notify the user that the node has stopped while the loop is still running."""
        log_path = self.directory / LOG_FILE
        notify(f"the node has stopped (see {log_path}); your loop continues alone")

    def save(self) -> None:
        """Have the node save a checkpoint. Its alerts report a failure."""
        with suppress(NotRunning, ControlError, TimeoutError):
            ask(self.directory, {"do": "checkpoint"}, self._save_s_max)

    def stop(self) -> None:
        """Have the node save a checkpoint, leave the swarm and exit."""
        self._process.send_signal(PARENT_SIGNAL)
        _reap(self._process, self._save_s_max)

    def kill(self) -> None:
        """Kill a child process that never became ready."""
        if self._process.poll() is None:
            self._process.kill()
            _reap(self._process)

    def detach(self) -> None:
        """Close the descriptors that a fork has inherited, so the node notices when the loop
        exits.
        """
        os.close(self.socket.detach())
        if self._process.stdin is not None:
            self._process.stdin.close()

    def _spawn(
        self, swarm: str, invitation: str | None, config: Mapping[str, object]
    ) -> tuple[subprocess.Popen[bytes], socket.socket]:
        environment = child_environment()
        environment.pop(JOIN_VARIABLE, None)  # `join` has read it.
        if invitation is not None:  # Not an argument, because other users can read those.
            environment[JOIN_VARIABLE] = invitation
        with _reserve_standard_descriptors():
            loop_end, node_end = socket.socketpair()
        with ExitStack() as on_error, node_end:
            on_error.callback(loop_end.close)
            with (self.directory / LOG_FILE).open("ab") as log_file, starting_helper():
                self._log_offset = log_file.tell()
                process = subprocess.Popen(
                    _command(self.directory, node_end.fileno(), swarm, invitation, config),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log_file,
                    pass_fds=[node_end.fileno()],
                    env=environment,
                    start_new_session=True,
                )
            on_error.pop_all()
        return process, loop_end

    def _read_startup_error(self) -> ConfigError:
        """Return the error that the child process printed before it exited.

        That need not be the last line: another node in the same directory writes to the same log.
        """
        output = (self.directory / LOG_FILE).read_bytes()[self._log_offset :]
        lines = output.decode("utf-8", "replace").splitlines()
        codes = {code.value: code for code in ErrorCode}
        for line in reversed(lines):
            if match := _ERROR_LINE.fullmatch(line):
                code = codes.get(match["code"], ErrorCode.NODE_START_FAILED)
                return ConfigError(match["message"], code=code)
        message = lines[-1] if lines else "the node exited without an error message"
        return ConfigError(message, code=ErrorCode.NODE_START_FAILED)


def load_settings(
    directory: Path, swarm: str, invitation: str | None, config: Mapping[str, object]
) -> Config:
    """Return the settings of a node that is started with these arguments of `join`.

    Raises:
        ConfigError: A setting is invalid, or has no effect in a training loop.
    """
    flags: dict[str, object] = {"data_dir": directory, "task": CUSTOM_LOOP}
    if invitation is not None:
        flags["join"] = tuple(invitation.split(","))
    if swarm != DEFAULT_SWARM and not is_invitation(invitation or ""):
        flags["swarm"] = swarm
    if overridden := flags.keys() & config.keys():
        raise unused_setting(min(overridden), "here, because the other arguments determine it")
    flags |= assignments([f"{key}={format_setting(key, value)}" for key, value in config.items()])
    return load(flags, {key: os.environ[key] for key in os.environ if key != JOIN_VARIABLE})


def _reap(process: subprocess.Popen[bytes], timeout_s: float = STOP_TIMEOUT_S) -> None:
    """Wait for the process to exit, and kill it after `timeout_s`."""
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
    with process:  # Closes its pipes.
        pass


@contextmanager
def _reserve_standard_descriptors() -> Iterator[None]:
    """Keep new files off descriptors 0 to 2, which the child process would overwrite."""
    with ExitStack() as reserved:
        while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
            reserved.callback(os.close, descriptor)
        os.close(descriptor)
        yield


def _wait_for_release(directory: Path) -> None:
    """Give an exiting node time to unlock `directory`. The new node reports a lock that remains."""
    deadline = time.monotonic() + RELEASE_S_MAX
    while (holder := lock_holder(directory)) is not None:
        if holder.is_remote or time.monotonic() > deadline:
            return
        time.sleep(RELEASE_POLL_S)


def _command(
    directory: Path, fd: int, swarm: str, invitation: str | None, config: Mapping[str, object]
) -> list[str]:
    command = [python_executable(), "-P", "-m", "p2pnode", "run", "--json", "--until-stdin-closes"]
    command += ["--loop-fd", str(fd), "--data-dir", str(directory), "--task", CUSTOM_LOOP]
    if swarm != "default" and not is_invitation(invitation or ""):  # A multiaddr names no swarm.
        command += ["--swarm", swarm]
    for key, value in config.items():
        command += ["--set", f"{key}={format_setting(key, value)}"]
    return command


def format_setting(key: str, value: object) -> str:
    """Return a value of the `config` of `join` as the text that `--set` takes."""
    if key == "private":
        return toml_value(parse_private(value))
    if isinstance(value, list | tuple):
        return ",".join(str(item) for item in value)
    return str(value)
