"""Daemons that start in a fraction of a second, for tests that are not about their processes.

A `Daemon` spends five CPU seconds on imports. A `ForkedDaemon` is a fork of a server that has done
them once, and trains in a thread. It has a real directory, libp2p, control socket and signals, but
no training process, and nothing audits the code that it executes.
"""

import gc
import importlib
import os
import signal
import sys
import traceback
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch

from p2pnode.node.startup import trainer_setup
from p2pnode.tasks.runner.eager_optimizers import defer_compiler_import
from tests.support.daemons import RUNNER, Daemon
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import COME_S, wait_for


class ForkedDaemon(Daemon):
    def _spawn(self) -> Any:
        arguments = self._command()[-2:]
        return _Fork(_server().submit(_fork, arguments, self._output, self.log).result())


class _Fork:
    """The part of `subprocess.Popen` that tests use, for a child of the server."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            ended_pid, status = _server().submit(os.waitpid, self.pid, os.WNOHANG).result()
            if ended_pid:
                self.returncode = os.waitstatus_to_exitcode(status)
        return self.returncode

    def wait(self, timeout_s: float = COME_S) -> int | None:
        wait_for(lambda: self.poll() is not None, "the daemon's exit", timeout_s=timeout_s)
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@cache
def _server() -> ProcessPoolExecutor:
    return ProcessPoolExecutor(1, get_context("spawn"), initializer=_preload)


def _preload() -> None:
    importlib.import_module("p2pnode.node.daemon")
    importlib.import_module("p2pnode.network.libp2p.transport")
    defer_compiler_import()
    trainer_setup.TrainerSupervisor = ThreadedTrainer  # type: ignore[assignment,attr-defined,misc]
    gc.freeze()


def _fork(arguments: list[str], output: Path, log: Path) -> int:
    if pid := os.fork():
        return pid
    try:
        for descriptor, path in ((1, output), (2, log)):
            with path.open("ab") as file:
                os.dup2(file.fileno(), descriptor)
        torch.seed()
        sys.argv[1:] = arguments
        exec(RUNNER, {"audit": lambda event, args: None})
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
