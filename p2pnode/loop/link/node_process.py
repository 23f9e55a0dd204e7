"""Start, call and stop the node of a training loop, which is a child of the loop's process."""

import itertools
import os
import queue
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, get_args

from p2pnode.config.config import CUSTOM_LOOP, DEFAULT_SWARM, Config, unused_setting
from p2pnode.config.invitation import is_invitation
from p2pnode.config.loading import load
from p2pnode.errors import (
    ConfigError,
    ControlError,
    ErrorCode,
    NotRunning,
    P2PNodeError,
    with_hints,
)
from p2pnode.ipc.calls import (
    Banned,
    NodeEvent,
    NodeStarted,
    Notice,
    Publish,
    ReadProgress,
    StartNode,
    StopNode,
)
from p2pnode.ipc.codec import decode_answer, decode_named, encode_frame
from p2pnode.ipc.processes import JOIN_VARIABLE, child_environment, python_executable
from p2pnode.ipc.service import Connection
from p2pnode.notices import notify, printable
from p2pnode.protocols.api.effects import PaceChanged, TermsChanged
from p2pnode.protocols.api.jobs import Request, Terms
from p2pnode.protocols.api.model_state import OPEN_ENDED
from p2pnode.signals import starting_helper
from p2pnode.status.progress import SwarmProgress
from p2pnode.storage.directory import LOG_FILE, prepare_directory
from p2pnode.storage.durable import DISK_BYTES_PER_S
from p2pnode.storage.lock import lock_holder

PROGRAM = "p2pnode.node.for_loop"
STOP_TIMEOUT_S = 60.0
RELEASE_S_MAX = 5.0  # The node of a killed script needs a moment to exit.
RELEASE_POLL_S = 0.1
ABORT_S_MAX = 5.0  # For a node that has not started, and so has nothing to save.
CALL_S_MAX = 10.0


class NodeProcess:
    """The node of a training loop: a child process, and the one socket that leads to it.

    Args:
        settings: The result of `load_settings`.
        model_bytes: The model's size, from which the time for a checkpoint is estimated.

    Attributes:
        connection: Carries the node's requests to the loop's trainer.
        pace: What the node has last decided about a planned run.
        terms: What it has last allowed the loop to publish.

    Raises:
        ConfigError: The process could not be started.
    """

    def __init__(self, settings: Config, *, model_bytes: int = 0) -> None:
        self.settings = settings
        self.pace = OPEN_ENDED
        self._ban = ""
        self.terms = Terms(first=0, count=0)
        # Unlike an `Event`, it is safe in a signal handler.
        self._news: queue.SimpleQueue[None] = queue.SimpleQueue()
        # A checkpoint holds the model and the sum.
        self.save_s_max = STOP_TIMEOUT_S + 2 * model_bytes / DISK_BYTES_PER_S
        self.log_path = settings.data_dir / LOG_FILE
        self._numbers = itertools.count()
        self._pending: dict[int, tuple[Request[Any], Future[Any]]] = {}
        self._outbox: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        # Not shown by the socket's reader, because a log handler or stderr may block or raise.
        self._notices: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        self._notifier = threading.Thread(
            target=self._show_notices, name="p2pnode-notices", daemon=True
        )
        self._ended = threading.Event()
        try:
            prepare_directory(settings.data_dir, warn=notify)
            _wait_for_release(settings.data_dir)
            self._process, self._socket = _spawn(self.log_path)
        except OSError as error:
            raise ConfigError(
                f"could not start a node in {settings.data_dir}: {error}",
                "check its permissions",
                code=ErrorCode.NODE_START_FAILED,
                subject="data_dir",
            ) from None
        self._notifier.start()
        self.connection = Connection(self._socket, self._on_end, self._on_frame)
        threading.Thread(target=self._send_calls, name="p2pnode-calls", daemon=True).start()

    @property
    def is_running(self) -> bool:
        """False once the node has stopped."""
        return not self._ended.is_set()

    def start(
        self, call: StartNode, wait: Callable[[Callable[[], bool]], None] = lambda is_done: None
    ) -> NodeStarted:
        """Wait until the node is running; see `StartNode`. A trainer must answer it meanwhile.

        Args:
            call: The first call.
            wait: May do other work until its argument returns True.

        Raises:
            ConfigError: The node failed to start. Its process has then exited.
        """
        try:
            starting = self.submit(call)
            wait(starting.done)
            started = self.result_of_joining(starting)
        except BaseException:
            self.abort()
            raise
        return started

    def result_of_joining[Result](self, call: Future[Result]) -> Result:
        """Wait for a call that is part of joining. Raises `ConfigError`."""
        try:
            return call.result()
        except (ControlError, NotRunning) as error:
            raise ConfigError(
                "the node failed while it was joining",
                f"see {self.log_path}",
                code=ErrorCode.NODE_START_FAILED,
            ) from error

    def submit[Result](self, call: Request[Result]) -> Future[Result]:
        """Make a call without waiting. Any thread or signal handler may do so."""
        number = next(self._numbers)
        frame = encode_frame(["call", number, type(call).__name__, call])
        result: Future[Result] = Future()
        self._pending[number] = (call, result)
        if self._ended.is_set():
            self._fail_pending()
        else:
            self._outbox.put(frame)
        return result

    def publish(self, call: Publish) -> None:
        """See `exchange.Port`. The caller defers signals, which could leave half a frame."""
        frame = encode_frame(["call", next(self._numbers), type(call).__name__, call])
        with suppress(OSError):  # The node is gone, which the connection reports.
            self.connection.send_frame(frame)

    def wait(self, timeout_s: float) -> None:
        """Wait until the node has news for the loop."""
        with suppress(queue.Empty):
            self._news.get(timeout=timeout_s)

    def wake(self) -> None:
        """End the current or next `wait`."""
        if self._news.empty():
            self._news.put(None)

    def call[Result](self, call: Request[Result], timeout_s: float = CALL_S_MAX) -> Result:
        """Make a call, and return its result.

        Raises:
            ConfigError: The node has refused it.
            ControlError: It has failed.
            NotRunning: The node has stopped.
            TimeoutError: The node did not respond.
        """
        try:
            return self.submit(call).result(timeout_s)
        except TimeoutError:
            raise TimeoutError(
                with_hints(
                    f"the node did not respond within {timeout_s:.0f} s", f"see {self.log_path}"
                )
            ) from None

    def read_progress(self) -> SwarmProgress | None:
        """Return the members' progress, or None after a failure, which the node's alerts report."""
        with suppress(P2PNodeError, TimeoutError):
            return self.call(ReadProgress())
        return None

    def stop(self) -> None:
        """Have the node save a checkpoint, leave the swarm and exit."""
        self.submit(StopNode())
        self._reap(self.save_s_max)
        self.connection.close()

    def abort(self) -> None:
        """End a node that is not ready. It returns the directory to its previous swarm."""
        self.connection.close()
        self._reap(ABORT_S_MAX)

    def _reap(self, timeout_s: float) -> None:
        try:
            self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._notifier.join(CALL_S_MAX)  # Its last notices come before the caller's.

    def detach(self) -> None:
        """Close the socket in a forked child, so that the node notices when the loop exits."""
        if (descriptor := self._socket.detach()) >= 0:
            os.close(descriptor)

    def _send_calls(self) -> None:
        """Not in the caller's thread, where Ctrl-C could leave half a frame."""
        with suppress(OSError):  # The node is gone, which the connection reports.
            while frame := self._outbox.get():
                self.connection.send_frame(frame)

    def check_not_banned(self) -> None:
        """Raise `ConfigError` if the node has stopped because it is banned."""
        if self._ban:
            raise ConfigError(self._ban, code=ErrorCode.JOIN_REFUSED)

    def _show_notices(self) -> None:
        while (text := self._notices.get()) is not None:
            with suppress(Exception):  # The user's log handler must not end the later notices.
                notify(text)

    def _on_frame(self, items: list[Any]) -> None:
        match items:
            case ["reply", number, answer] if number in self._pending:
                call, result = self._pending.pop(number)
                try:
                    result.set_result(decode_answer(call, answer, RuntimeError))
                except Exception as error:
                    result.set_exception(error)
                if not isinstance(call, ReadProgress):  # A wait polls with that call.
                    self.wake()
            case ["event", name, fields]:
                match decode_named(name, fields, get_args(NodeEvent)):
                    case Notice(text, hints):
                        self._notices.put(with_hints(*map(printable, (text, *hints))))
                    case Banned(message):
                        self._ban = message
                    case PaceChanged(pace):
                        self.pace = pace
                    case TermsChanged(terms):
                        self.terms = terms
                self.wake()

    def _on_end(self) -> None:
        self._ended.set()
        self._notices.put(None)
        self._outbox.put(b"")
        self._fail_pending()

    def _fail_pending(self) -> None:
        for number in list(self._pending):
            if (pending := self._pending.pop(number, None)) is not None:
                pending[1].set_exception(NotRunning("the node has stopped", f"see {self.log_path}"))


def load_settings(
    directory: Path,
    swarm: str,
    invitation: str | None,
    config: Mapping[str, object],
    run: str | None = None,
    **arguments: object,
) -> Config:
    """Return the settings of a node that is started with these arguments of `join`.

    Further `arguments` are settings of the same name.

    Raises:
        ConfigError: A setting is invalid, or has no effect in a training loop.
    """
    flags: dict[str, object] = {"data_dir": directory, "task": CUSTOM_LOOP, **arguments}
    if run is not None:
        flags["run"] = run
    if invitation is not None:
        flags["join"] = tuple(invitation.split(","))
    if swarm != DEFAULT_SWARM and not is_invitation(invitation or ""):
        flags["swarm"] = swarm
    if overridden := flags.keys() & config.keys():
        raise unused_setting(min(overridden), "here, because the other arguments determine it")
    flags |= config
    return load(flags, {key: os.environ[key] for key in os.environ if key != JOIN_VARIABLE})


def _spawn(log_path: Path) -> tuple[subprocess.Popen[bytes], socket.socket]:
    environment = child_environment()
    with _reserve_standard_descriptors():
        loop_end, node_end = socket.socketpair()
    with ExitStack() as on_error, node_end:
        on_error.callback(loop_end.close)
        loop_end.setblocking(True)  # The script may have set a default timeout.
        with log_path.open("ab") as log_file, starting_helper():
            process = subprocess.Popen(
                [python_executable(), "-P", "-m", PROGRAM, str(node_end.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                pass_fds=[node_end.fileno()],
                env=environment,
                start_new_session=True,
            )
        on_error.pop_all()
    return process, loop_end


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
