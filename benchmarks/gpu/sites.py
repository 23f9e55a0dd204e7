"""How the scripts of one case find each other, through a directory that they share."""

import hashlib
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

import p2pnode
from benchmarks.common.processes import LOOPBACK
from benchmarks.gpu.rows import Case
from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask
from p2pnode.status.node import NodeStatus

POLL_INTERVAL_S = 0.02


@dataclass(frozen=True, slots=True)
class Site:
    """One script of a case. Its waits have no limit, because the launcher ends a failed case."""

    case: Case
    index: int
    directory: Path

    @property
    def data_dir(self) -> Path:
        return self.directory / f"member-{self.index}"

    @property
    def output_file(self) -> Path:
        return self.data_dir.with_suffix(".out")

    @property
    def figures_file(self) -> Path:
        return self.data_dir.with_suffix(".json")

    def join(self, model: nn.Module) -> p2pnode.Swarm:
        """Join the swarm of the first site, and wait for all members."""
        return p2pnode.join(
            model,
            steps=self.case.steps,
            min_members=self.case.processes,
            invitation=self._invitation() if self.index else None,
            data_dir=self.data_dir,
            config={**LOOPBACK, "name": self.data_dir.name, **self.case.config},
            quiet=True,
        )

    def meet(self, name: str) -> None:
        """Wait until all sites have called this with the same name."""
        (self.directory / f"{name}-{self.index}").touch()
        while len(list(self.directory.glob(f"{name}-*"))) < self.case.processes:
            time.sleep(POLL_INTERVAL_S)

    def _invitation(self) -> str:
        creator = Site(self.case, 0, self.directory)
        while True:
            try:
                return str(ask(creator.data_dir, {"do": "invite"})["invitation"])
            except NotRunning, ControlError, TimeoutError:
                time.sleep(POLL_INTERVAL_S)


def read_status(swarm: p2pnode.Swarm) -> NodeStatus:
    """Return the status, however long a busy node takes to respond."""
    while True:
        try:
            return swarm.status()
        except TimeoutError:
            log_progress("warning: the node has not responded to a request for its status")


def log_progress(event: str) -> None:
    """Print a line that shows how far a failed script has come."""
    print(time.strftime("%H:%M:%S"), event, flush=True)


def file_digest(model: nn.Module) -> str:
    """Return a digest of all that a saved `state_dict` would hold."""
    digest = hashlib.sha256()
    for _, value in sorted(model.state_dict().items()):
        digest.update(value.cpu().contiguous().view(-1).view(torch.uint8).numpy())
    return digest.hexdigest()[:16]
