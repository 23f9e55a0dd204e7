"""Runs one system inside a private network namespace, and prints one JSON line per run.

Nothing else uses the namespace's loopback interface, so its byte counter measures the traffic of
every system in the same way. Members are forked, so that they share the cost of the imports.
"""

from __future__ import annotations

import importlib
import json
import signal
import subprocess
import sys
import tempfile
from contextlib import chdir
from dataclasses import asdict
from multiprocessing.connection import Connection
from types import ModuleType
from typing import Any

import psutil

from benchmarks.rivals.member import FORK, Meeting, Member, kill_process_tree
from benchmarks.rivals.settings import TIMEOUT_S, Run


def measure(run: Run) -> dict[str, Any]:
    """Return the survivors' results and the traffic.

    Raises:
        RuntimeError: A member has failed or timed out.
    """
    system = importlib.import_module(f"benchmarks.rivals.run_{run.system}")
    meeting = Meeting(run)
    receiver, sender = FORK.Pipe(duplex=False)
    processes = [
        FORK.Process(target=_train, args=(system, Member(run, index), meeting, sender))
        for index in range(run.members)
    ]
    if hasattr(system, "serve"):
        processes.append(FORK.Process(target=system.serve, args=(run,)))
    bytes_before = _loopback_bytes()
    members = []
    try:
        for process in processes:
            process.start()
        while len(members) < run.survivors:
            if not receiver.poll(TIMEOUT_S) or (result := receiver.recv()) is None:
                raise RuntimeError(f"a member has failed or timed out in {run}")
            members.append(result)
    finally:
        for process in processes:
            if process.is_alive():
                kill_process_tree(process.pid)
    return {
        "run": asdict(run),
        "members": members,
        "bytes": _loopback_bytes() - bytes_before,
        "load_average": round(psutil.getloadavg()[0], 1),
    }


def _train(system: ModuleType, member: Member, meeting: Meeting, results: Connection) -> None:
    try:
        system.train(member, meeting)
        results.send(member.result())
    except Exception:
        sys.excepthook(*sys.exc_info())
        results.send(None)
    signal.pause()  # Stay alive, so that the parent can find and stop our child processes.


def _loopback_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for argument in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as directory, chdir(directory):
            print(json.dumps(measure(Run(**json.loads(argument)))), flush=True)


if __name__ == "__main__":
    main()
