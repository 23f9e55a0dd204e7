"""A daemon process on loopback, for benchmarks that observe it only from the outside."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from p2pnode.monitoring.client import ask

TASKS_FILE = Path(__file__).resolve().with_name("wide_digits.py")
POLL_S = 0.5
STOP_S_MAX = 120.0
LOOPBACK = {"listen": "/ip4/127.0.0.1/tcp/0", "mdns": "false", "upnp": "false", "threads": 1}
# Runs the command line, with the changes to the default limits that its first argument holds.
PROGRAM = """
import dataclasses, json, sys
from p2pnode.cli.main import main
from p2pnode.config.config import PRESETS
PRESETS["laptop"] = dataclasses.replace(PRESETS["laptop"], **json.loads(sys.argv.pop(1)))
main()
"""

Status = dict[str, Any]


class RealDaemon:
    """A daemon that can be stopped and started again in the same directory.

    Args:
        directory: Its data directory. The log is next to it.
        settings: Keys of the config file.
        source: The checkout to run, so that two versions can be compared.
        limits: Changes to the default `Limits`.
    """

    def __init__(
        self,
        directory: Path,
        settings: Mapping[str, object],
        *,
        source: Path = ROOT,
        limits: Mapping[str, float] | None = None,
    ) -> None:
        self.directory = directory
        self.log = directory.with_suffix(".log")
        self._settings = {**LOOPBACK, **settings}
        self._source = source
        self._limits = dict(limits or {})
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None

    def start(self, invitation: str | None = None) -> str:
        """Start the daemon, wait until it listens, and return an invitation to its swarm."""
        command = [sys.executable, "-P", "-c", PROGRAM, json.dumps(self._limits), "run", "--json"]
        command += ["--until-stdin-closes", "--data-dir", str(self.directory)]
        for key, value in self._settings.items():
            command += ["--set", f"{key}={value}"]
        environment = os.environ | {"PYTHONPATH": str(self._source)}
        if invitation is not None:
            environment["P2PNODE_JOIN"] = invitation
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=environment
            )
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(f"the daemon did not start:\n{self.log.read_text()}")
        return str(json.loads(line)["join"])

    def stop(self) -> None:
        """Stop the daemon cleanly, if it is running."""
        if self._process is not None:
            self._process.communicate(timeout=STOP_S_MAX)  # This closes its stdin.
            self._process = None

    def ask(self, command: str) -> Status:
        """Send a command to the control socket, and return the answer."""
        return ask(self.directory, {"do": command}, STOP_S_MAX)

    def status(self) -> Status:
        return self.ask("status")


def wait_for(condition: Callable[[], object], seconds: float) -> bool:
    """Return True as soon as `condition` holds, or False after `seconds`."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True
