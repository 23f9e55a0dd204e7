"""Run scenarios in a child process, which can be killed if it hangs."""

from __future__ import annotations

import multiprocessing
import signal
import sys
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess

from p2pnode.errors import ConfigError, P2PNodeError
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run_with_control

RunOutcome = Result | P2PNodeError


class ProcessWorker:
    """A child process that runs scenarios. It is replaced when it dies or exceeds `seconds_max`."""

    def __init__(self, seconds_max: float | None) -> None:
        self._seconds_max = seconds_max
        self._process: SpawnProcess | None = None

    def run(self, scenario: Scenario) -> RunOutcome | None:
        """Run a scenario. Return None if the run died or timed out."""
        if self._process is None:
            # The child inherits this mask, so Ctrl-C reaches only the parent, which stops it.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            context = multiprocessing.get_context("spawn")
            self._pipe, child_pipe = context.Pipe()
            self._process = context.Process(target=_serve, args=(child_pipe,))
            self._process.start()
            child_pipe.close()
        with suppress(EOFError, OSError):
            self._pipe.send(scenario)
            if self._pipe.poll(self._seconds_max):
                outcome: RunOutcome = self._pipe.recv()
                return outcome
        self.stop()
        return None

    def stop(self) -> None:
        """Stop the process."""
        process = self._process
        self._process = None
        if process is not None:
            process.kill()
            process.join()


def _serve(pipe: Connection) -> None:
    """Run the scenarios that come from `pipe`, until it closes."""
    sys.stdout = sys.stderr  # A task may print.
    with suppress(EOFError):
        while True:
            pipe.send(try_run(pipe.recv()))


def try_run(scenario: Scenario) -> RunOutcome:
    """Run a scenario in a worker. A `ConfigError` is returned, so that the parent can raise it."""
    try:
        return run_with_control(scenario)
    except ConfigError as error:
        return error
