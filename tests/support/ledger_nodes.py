"""In-process trainers for the ledger modes, and a ledger that feeds them."""

import threading
from hashlib import sha256
from pathlib import Path

import torch

from p2pnode.ipc.messages import RestoreSum, TrainerSettings
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.ledger import LedgerLearner
from p2pnode.protocols.api.jobs import Apply, SaveSum, SumSaved
from p2pnode.protocols.spsa.config import ScalarsConfig
from p2pnode.protocols.wire.entries import EntryRange, PrefixHash
from p2pnode.protocols.wire.identity import KEY_BYTES, PeerId, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from tests.support.tasks import make_task

SWARM = bytes(range(16))
AUTHORS = [log_id(PeerId(bytes([i]) * 32), 0) for i in range(1, 5)]
ME = AUTHORS[0]
LEDGER = tuple(
    EntryRange(author, 0, bytes((5 * i + n) % 127 + 1 for i in range(300 + 100 * n)))
    for n, author in enumerate(AUTHORS)
)
VECTOR = (PrefixHash(AUTHORS[1], 256, b"c" * 32), PrefixHash(AUTHORS[3], 512, b"d" * 32))
TAIL = (
    LEDGER[0],
    EntryRange(AUTHORS[1], 256, LEDGER[1].codes[256:]),
    LEDGER[2],
    EntryRange(AUTHORS[3], 512, LEDGER[3].codes[512:]),
)
BELOW = (
    EntryRange(AUTHORS[1], 0, LEDGER[1].codes[:256]),
    EntryRange(AUTHORS[3], 0, LEDGER[3].codes[:512]),
)


def learner(
    directory: Path,
    task: str = "tests.support.tasks:make_task",
    interrupt: threading.Event | None = None,
    heartbeat: Heartbeat | None = None,
    **more: object,
) -> TaskSession:
    (directory / "blobs").mkdir(parents=True, exist_ok=True)
    chosen = {"init_seed": 7, "mode": "scalars", "swarm": SWARM, "author": ME, **more}
    chosen["author"] = chosen["author"][:KEY_BYTES]  # of the log's id  # type: ignore[index]
    return TaskSession(
        TrainerSettings(task, **chosen),
        directory / "blobs",
        interrupt=interrupt,
        heartbeat=heartbeat,
    )  # type: ignore[arg-type]


def of(node: TaskSession) -> LedgerLearner:
    assert isinstance(node.learner, LedgerLearner)
    return node.learner


def state(node: TaskSession) -> dict[str, bytes]:
    return {
        name: bytes(value.reshape(-1).view(torch.uint8).numpy().data)
        for name, value in node.local.model.state_dict().items()
    }


def full(directory: Path, **more: object) -> TaskSession:
    """A node that has applied all of the ledger."""
    node = learner(directory, **more)  # type: ignore[arg-type]
    node.answer(RestoreSum(None, ()))
    node.answer(Apply(LEDGER))
    return node


def saved(directory: Path, **more: object) -> tuple[TaskSession, SumSaved]:
    """Return a node that has saved its sum at `VECTOR`, and has then applied `TAIL`."""
    node = learner(directory, **more)  # type: ignore[arg-type]
    node.answer(Apply(BELOW))
    checkpoint = node.answer(SaveSum(VECTOR))
    node.answer(Apply(TAIL))
    return node, checkpoint


def put_blob(directory: Path, data: bytes) -> Digest:
    """Store a blob in a node's directory, as if it had been fetched."""
    digest = Digest(sha256(data).digest())  # The trainer uses it only as a name.
    (directory / "blobs" / digest.hex()).write_bytes(data)
    return digest


def without_scalars(shard: Shard) -> Task:
    task = make_task(shard)
    task.scalars = None
    return task


def with_other_scalars(shard: Shard) -> Task:
    task = make_task(shard)
    task.scalars = ScalarsConfig(lr=0.051, epsilon=1e-3, scale=4.0)
    return task


def with_bad_moments(shard: Shard) -> Task:
    """Make every tenth loss non-finite."""
    task = make_task(shard)
    losses = iter(range(1 << 30))
    loss = task.loss
    task.eval_batch_size = 1000
    task.loss = lambda outputs, targets: (
        loss(outputs, targets) * (float("nan") if next(losses) % 10 == 9 else 1.0)
    )
    return task
