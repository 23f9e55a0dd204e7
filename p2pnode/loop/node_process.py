"""Start a node for a training loop, or attach to the daemon that runs in its data directory."""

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
from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.status import NodeStatus
from p2pnode.node.scheduling import DISK_BYTES_PER_S
from p2pnode.signals import PARENT_SIGNAL, starting_helper
from p2pnode.storage.directory import LOG_FILE, prepare_directory, socket_address
from p2pnode.storage.listener import CHECK_INTERVAL_S
from p2pnode.storage.lock import lock_holder
from p2pnode.training.attached import LOOP_SOCKET
from p2pnode.training.child import child_environment, python_executable

STOP_TIMEOUT_S = 60.0
# A daemon needs a moment to create its socket, and the node of a killed script to exit.
ATTACH_S_MAX = 5 * CHECK_INTERVAL_S
ATTACH_RETRY_S = 0.1
STARTUP_POLL_S = 0.25
# The line with which the command line reports an error.
_ERROR_LINE = re.compile(r"p2pnode: (?P<message>.*?)(?: \[(?P<code>[a-z0-9-]+)\])?")


class NodeProcess:
    """The node of a training loop: a child process, or a daemon that was already running.

    Args:
        directory: The node's data directory.
        swarm: Name of the swarm.
        invitation: The invitation with which a new node joins.
        config: Settings for a new node, with the same keys as `config.toml`.
        model_bytes: The model's size, from which the time for a checkpoint is estimated.

    Attributes:
        directory: The node's data directory.
        settings: The result of `config`, the environment and `config.toml`.
        socket: The socket over which the node sends its requests.
        earlier_status: The status of a daemon when the loop attached. None for a child process.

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
        self.earlier_status: NodeStatus | None = None
        self.directory = directory
        self._process: subprocess.Popen[bytes] | None = None  # None for a daemon.
        self._log_offset = 0  # Where the output of earlier nodes ends.
        try:
            prepare_directory(directory, warn=notify)
            self.settings = load_settings(directory, swarm, invitation, config)
            self.socket = _connect_to_daemon(directory) or self._spawn(swarm, invitation, config)
        except OSError as error:
            raise ConfigError(
                f"could not start a node in {directory}: {error}; use another data_dir",
                code=ErrorCode.NODE_START_FAILED,
                subject="data_dir",
            ) from None
        # The loop itself applies `samples_min`.
        if self._process is None and (unused := config.keys() - {"samples_min"}):
            self.socket.close()
            key = min(unused)
            raise ConfigError(
                f"the daemon in {directory} has its own settings; set {key} there, not in join()",
                code=ErrorCode.UNUSED_SETTING,
                subject=key,
            )

    @property
    def is_daemon(self) -> bool:
        """True if the node was already running, and stays when the loop ends."""
        return self._process is None

    def open_log(self) -> NodeLog | None:
        """Return a reader of this run's log, or None for a daemon, whose log may be anywhere."""
        return None if self.is_daemon else NodeLog(self.directory / LOG_FILE, self._log_offset)

    def wait_until_ready(self, started: Future[None], swarm: str, poll: Callable[[], None]) -> None:
        """Wait until the node has accepted the loop's model and is running.

        Args:
            started: Completes when the trainer has answered the node's first request.
            swarm: The swarm that a daemon must belong to, unless it is "default".
            poll: Called regularly while a child process starts. It may raise `ConfigError`.

        Raises:
            ConfigError: The node failed to start, or the daemon belongs to another swarm.
        """
        if self._process is None:
            self._wait_for_daemon(started, swarm)
            return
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
        if self._process is None:
            notify(f"the daemon in {self.directory} has stopped; your loop continues alone")
        else:
            log_path = self.directory / LOG_FILE
            notify(f"the node has stopped (see {log_path}); your loop continues alone")

    def save(self) -> None:
        """Have the node save a checkpoint. Its alerts report a failure."""
        with suppress(NotRunning, ControlError, TimeoutError):
            ask(self.directory, {"do": "checkpoint"}, self._save_s_max)

    def stop(self) -> None:
        """Have the node save a checkpoint. A child process then leaves the swarm and exits."""
        if self._process is None:
            self.save()
            return
        self._process.send_signal(PARENT_SIGNAL)
        _reap(self._process, self._save_s_max)

    def kill(self) -> None:
        """Kill a child process that never became ready."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            _reap(self._process)

    def detach(self) -> None:
        """Close the descriptors that a fork has inherited, so the node notices when the loop
        exits.
        """
        os.close(self.socket.detach())
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

    def _spawn(
        self, swarm: str, invitation: str | None, config: Mapping[str, object]
    ) -> socket.socket:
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
                self._process = subprocess.Popen(
                    _command(self.directory, node_end.fileno(), swarm, invitation, config),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log_file,
                    pass_fds=[node_end.fileno()],
                    env=environment,
                    start_new_session=True,
                )
            on_error.pop_all()
        return loop_end

    def _wait_for_daemon(self, started: Future[None], swarm: str) -> None:
        try:
            self.earlier_status = fetch_status(self.directory)
        except TimeoutError as error:  # A suspended daemon still accepts connections.
            raise ConfigError(str(error), code=ErrorCode.NOT_RUNNING) from None
        daemon_swarm = self.earlier_status.swarm
        started.result()
        if swarm not in ("default", daemon_swarm):
            raise ConfigError(
                f"the daemon in {self.directory} belongs to swarm '{daemon_swarm}', not '{swarm}'",
                code=ErrorCode.WRONG_SWARM,
                subject="swarm",
            )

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


def _connect_to_daemon(directory: Path) -> socket.socket | None:
    """Return a connection to the daemon that waits for a loop in `directory`, if there is one."""
    deadline = time.monotonic() + ATTACH_S_MAX
    while (connection := _try_to_connect(directory)) is None:
        holder = lock_holder(directory)
        if holder is None or holder.is_remote or time.monotonic() > deadline:
            break
        time.sleep(ATTACH_RETRY_S)
    return connection


def _try_to_connect(directory: Path) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_address(directory, LOOP_SOCKET) as address:
            connection.connect(address)
    except (FileNotFoundError, ConnectionRefusedError):
        connection.close()
        return None
    return connection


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
