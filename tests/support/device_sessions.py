"""Training sessions on a chosen device, for use inside `GpuProcess.run`."""

import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode import Shard, Task
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.protocols.api.jobs import Apply, Merged, TakeSteps
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.runner.session import TaskSession
from tests.support.learners import merge_blobs

FEATURES = 16
CLASSES = 4
SAMPLES = 128


def table() -> tuple[Tensor, Tensor]:
    """Return inputs and labels that a linear model can learn."""
    inputs = torch.randn(SAMPLES, FEATURES, generator=torch.Generator().manual_seed(0))
    return inputs, inputs[:, :CLASSES].argmax(1)


def table_task(model: nn.Module | None = None, **changes: Any) -> Task:
    """Return a task that learns `table` with Adam."""
    task = Task(
        model or nn.Linear(FEATURES, CLASSES),
        table(),
        table(),
        cross_entropy,
        lambda parameters: torch.optim.Adam(parameters, 0.01),
        batch_size=32,
    )
    return replace(task, **changes)


def without_heartbeat(waits: Counter[str]) -> Counter[str]:
    """Leave out the heartbeat's checks of the device, which depend on time and not on steps."""
    return Counter({line: n for line, n in waits.items() if "runner.startup" not in line})


class Session(TaskSession):
    """A training session that is driven without a node."""

    def __init__(
        self,
        directory: Path,
        make_task: Callable[[], Task] = table_task,
        *,
        author: int = 1,
        device: str = "cuda",
        mode: str = "models",
        **settings: Any,
    ) -> None:
        def task(shard: Shard) -> Task:
            return make_task()

        self.directory = Path(tempfile.mkdtemp(dir=directory))
        (self.directory / "blobs").mkdir()
        peer = PeerId(bytes([author]) * 32)
        settings |= {"init_seed": 1, "swarm": bytes(16), "author": peer}
        super().__init__(
            TrainerSettings(task, device=device, mode=mode, **settings), self.directory / "blobs"
        )
        self._log = log_id(peer, 0)
        self._entries = 0

    def publish(self, count: int = 1) -> EntryRange:
        """Run a round in a ledger mode, and return its entries."""
        first = self._entries
        codes = self.train_locally(TakeSteps(first, count, authors=2)).codes
        self._entries += len(codes) // self.learner.model.width  # type: ignore[attr-defined]
        return EntryRange(self._log, first, codes)

    def merge(self, *others: Session) -> Merged:
        """Merge the models that `others` have published."""
        offers = [other.offered for other in others]
        return merge_blobs(
            self,
            1.0,
            [(each.tree.digest, each.directory / each.tree.digest.hex(), 1.0) for each in offers],
        )

    def exported(self) -> Tensor:
        """Return the values of the exported model as one vector."""
        path = self.directory / "model.safetensors"
        self.save(path, {})
        return torch.cat([value.flatten() for value in load_file(path).values()])


def exchange(sessions: Sequence[Session], *, rounds: int, count: int = 1) -> None:
    """Let each session publish `count` entries per round, which all others apply."""
    for session in [*sessions] * rounds:
        entries = session.publish(count)
        assert entries.codes
        for other in sessions:
            if other is not session:
                other.answer(Apply((entries,)))
