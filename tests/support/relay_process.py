"""`p2pnode relay` as a process."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.protocols.api.events import Frame, PeerDown
from tests.support.processes import ROOT, environment
from tests.support.transports import Node
from tests.support.waiting import COME_S, until

CHUNK = bytes(256 * 1024)


@dataclass
class RelayProcess:
    """A running relay, and the JSON document that it printed."""

    process: subprocess.Popen[str]
    printed: dict[str, Any]

    @property
    def via(self) -> str:
        return str(self.printed["via"])

    def peak_mib(self) -> float:
        """Return the largest resident size so far. This needs Linux."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.partition("VmHWM:")[2].split()[0]) / 1024

    def has_loaded(self, package: str) -> bool:
        """Return True if the process has loaded a binary library of `package`. This needs Linux."""
        return f"/{package}/" in Path(f"/proc/{self.process.pid}/maps").read_text()

    def stop(self) -> str:
        """Send SIGTERM, check the exit status, and return the log."""
        self.process.terminate()
        _, log = self.process.communicate(timeout=COME_S)
        assert self.process.returncode == 0, log
        return log


@contextmanager
def relay_process(directory: Path, *flags: str) -> Iterator[RelayProcess]:
    """Run a relay. It listens on loopback unless `flags` name a port or an address."""
    if not {"--port", "--listen"} & set(flags):
        flags = (*flags, "--listen", "/ip4/127.0.0.1/tcp/0")
    argv = [sys.executable, "-m", "p2pnode", "relay", "--json", "--data-dir", directory, *flags]
    with subprocess.Popen(
        argv, cwd=ROOT, env=environment(), text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, process.communicate()[1]
            yield RelayProcess(process, json.loads(line))
        finally:
            process.kill()


async def send_chunks(sender: Node, receiver: Node, count: int) -> None:
    """Send `count` bulk frames over an existing link, and wait until all have arrived."""
    before = len(receiver.all(Frame))
    for _ in range(count):
        await until(lambda: not sender.transport.has_bulk_queued(receiver.peer), "an empty queue")
        assert sender.transport.send(receiver.peer, CHUNK, bulk=True)
    await receiver.until(
        lambda: len(receiver.all(Frame)) >= before + count or bool(receiver.all(PeerDown)),
        2 * COME_S,
    )
    assert not receiver.all(PeerDown), receiver.all(PeerDown)
