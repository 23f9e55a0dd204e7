"""Run training scripts in forks of one process that has already imported their dependencies.

A script would otherwise spend 7 CPU seconds on imports, or 15 with a framework. The parent is
multiprocessing's fork server, which ends with the test process. Each script runs unchanged, as
`__main__`, with its own arguments and environment.
"""

import json
import os
import runpy
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from multiprocessing import get_context
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil

from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask
from tests.support.waiting import COME_S

# Modules that `join`, the first optimizer and a test file import, and the frameworks that the
# documented examples use, if installed.
IMPORTS = (
    "p2pnode.loop.swarm",
    "torch._dynamo",
    "pytest",
    "transformers.trainer",
    "transformers.models.vit.modeling_vit",
    "lightning",
)
RESULT_FILE = "result.json"
ALONE = {
    "P2PNODE_LISTEN": "/ip4/127.0.0.1/tcp/0",
    "P2PNODE_MDNS": "false",
    "P2PNODE_UPNP": "false",
    "OMP_NUM_THREADS": "1",
}

_forks = get_context("forkserver")
_forks.set_forkserver_preload(list(IMPORTS))

Fit = Callable[..., dict[str, Any]]


def run_script(path: Path, *arguments: str | Path) -> None:
    """Do the equivalent of `python path arguments`."""
    sys.argv = [str(path), *map(str, arguments)]
    runpy.run_path(str(path), run_name="__main__")


def run_interruptibly(path: Path, *arguments: str | Path) -> None:
    """Like `run_script`, but react to SIGINT, which a background job ignores."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    run_script(path, *arguments)


@contextmanager
def forked(
    work: Callable[..., None], *arguments: Any, output: Path, count: int = 1, **environment: object
) -> Iterator[list[BaseProcess]]:
    """Run `work` in a fork that stays on this machine, prints to `output` and is killed at the end.

    `count` processes run together, as under `torchrun`. Only the first one's output is kept.
    """
    job = (
        {}
        if count == 1
        else {"WORLD_SIZE": count, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": _free_port()}
    )
    processes = []
    for rank in range(count):
        place = {"RANK": rank, "LOCAL_RANK": rank} if job else {}
        variables = {
            name: str(value) for name, value in {**ALONE, **environment, **job, **place}.items()
        }
        args = (work, arguments, Path(os.devnull) if rank else output, variables)
        processes.append(_forks.Process(target=_work, args=args, daemon=True))
    try:
        for process in processes:
            process.start()
        yield list(processes)
    finally:
        for process in processes:
            process.kill()
            process.join()


def end_well(processes: list[BaseProcess]) -> None:
    for process in processes:
        process.join()
        assert process.exitcode == 0, process


def invitation_of(directory: Path, script: Sequence[BaseProcess] = ()) -> str:
    """Return an invitation from the node in the directory, once the script has started it."""
    end = time.monotonic() + COME_S
    while True:
        try:
            return str(ask(directory, {"do": "invite"})["invitation"])
        except NotRunning, ControlError:
            assert time.monotonic() < end, "no node came up"
            assert not script or script[0].is_alive()
            time.sleep(0.2)


def kill_with_node(*ignored: object) -> None:
    """Send SIGKILL to this script and its node."""
    for process in (*psutil.Process().children(), psutil.Process()):
        process.kill()


def _work(
    work: Callable[..., None],
    arguments: tuple[Any, ...],
    output: Path,
    environment: Mapping[str, str],
) -> None:
    with output.open("w") as file:
        os.dup2(file.fileno(), 1)
    os.environ.update(environment)
    work(*arguments)


def _free_port() -> int:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def run_member(fit: Fit, directory: Path) -> None:
    (directory / RESULT_FILE).write_text(json.dumps(fit(directory)))


def run_in_processes(fit: Fit, directory: Path) -> list[dict[str, Any]]:
    """Return the results of Ann and Bob, who run in two processes."""
    ann = directory / "ann"
    bob = directory / "bob"
    with forked(run_member, fit, ann, output=directory / "ann.out") as first:
        invitation = invitation_of(ann / "node", first)
        output = directory / "bob.out"
        with forked(run_member, fit, bob, output=output, P2PNODE_JOIN=invitation) as second:
            end_well([*first, *second])
    return [json.loads((member / RESULT_FILE).read_text()) for member in (ann, bob)]
