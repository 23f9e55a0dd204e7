"""Run scenarios in a child process, whose death ends only one run."""

import multiprocessing
import signal
import sys
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess

from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, first_line
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run

RunOutcome = Result | P2PNodeError


class ProcessWorker:
    """A child process that runs scenarios. It is replaced when it dies."""

    def __init__(self) -> None:
        self._process: SpawnProcess | None = None
        self._is_stopped = False
        self._lock = threading.Lock()  # Another thread may call `stop`.

    def run(self, scenario: Scenario) -> RunOutcome | None:
        """Run a scenario. Return None if the run died, or after `stop`."""
        with self._lock:
            if self._is_stopped:
                return None
            if self._process is None:
                self._start()
        with suppress(EOFError, OSError):
            self._send(scenario)
            outcome: RunOutcome = self._pipe.recv()
            return outcome
        self._kill()
        return None

    def _start(self) -> None:
        # The child inherits this mask, so Ctrl-C reaches only the parent, which stops it.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
        context = multiprocessing.get_context("spawn")
        self._pipe, child_pipe = context.Pipe()
        process = context.Process(target=_serve, args=(child_pipe,))
        process.start()
        self._process = process
        child_pipe.close()

    def _send(self, scenario: Scenario) -> None:
        try:
            self._pipe.send(scenario)
        except OSError:
            raise
        except Exception as error:
            raise _not_transferable(error) from None

    def stop(self) -> None:
        """Stop the process, and start no other."""
        self._is_stopped = True
        self._kill()

    def _kill(self) -> None:
        with self._lock:
            if self._process is not None:
                self._process.kill()
                self._process.join()
                self._process = None


def _serve(pipe: Connection) -> None:
    """Run the scenarios that come from `pipe`, until it closes."""
    sys.stdout = sys.stderr  # A task may print.
    with suppress(EOFError):
        while True:
            try:
                scenario = pipe.recv()
            except (AttributeError, ImportError) as error:
                pipe.send(_not_transferable(error))
            else:
                pipe.send(try_run(scenario))


def _not_transferable(error: Exception) -> ConfigError:
    return ConfigError(
        f"a worker process cannot load your code ({first_line(error)})",
        "define it at the top level of a file",
        "set workers=1",
        code=ErrorCode.INVALID_TASK,
        subject="workers",
    )


def try_run(scenario: Scenario) -> RunOutcome:
    """Run a scenario in a worker. A `ConfigError` is returned, so that the parent can raise it."""
    try:
        return run(scenario)
    except ConfigError as error:
        return error
