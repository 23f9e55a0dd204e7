"""The contract of every built-in task.

Runs for each name in `BUILT_IN`, and skips tasks whose data or packages are missing.
"""

from collections.abc import Callable

import pytest
import torch

from p2pnode import ConfigError, ErrorCode, Task
from p2pnode.protocols.encoding.tensors import state_of
from p2pnode.tasks import downloads
from p2pnode.tasks.loading import make as make_task
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard
from p2pnode.user_code.task_names import BUILT_IN

STEPS = 20  # as many as a node does between two exchanges

each_task = pytest.mark.parametrize("name", BUILT_IN)
Make = Callable[..., Task]


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Make:
    """Create a task as a node does, with all checks but without downloads."""

    def download(url: str, *_: object) -> None:
        pytest.skip(f"needs {url.rpartition('/')[2]} in P2PNODE_DATA")

    def make_or_skip(name: str, shard: Shard, init_seed: int | None = 1) -> Task:
        try:
            return make_task(name, shard, init_seed)
        except ConfigError as error:
            if error.code in (ErrorCode.MISSING_PACKAGE, ErrorCode.DOWNLOAD_FAILED):
                pytest.skip(str(error))
            raise

    monkeypatch.setattr(downloads, "_download", download)
    return make_or_skip


def samples(task: Task) -> int:
    return len(Samples(task.train_data, torch.device("cpu")))


@each_task
def test_nodes_share_the_data_and_start_from_the_same_model(make: Make, name: str) -> None:
    whole = make(name, Shard())
    parts = [make(name, Shard(index, 3, 7, 0.3)) for index in range(3)]
    assert sum(map(samples, parts)) == samples(whole)
    states = [state_of(task.model) for task in (whole, *parts)]
    assert all(torch.equal(state[key], states[0][key]) for state in states for key in states[0])


@each_task
def test_optimizer_lowers_the_loss(make: Make, name: str) -> None:
    task = make(name, Shard())
    data = Samples(task.train_data, torch.device("cpu"))
    inputs, targets, _ = data.take(range(min(len(data), task.batch_size)))
    optimizer = task.optimizer(task.model.parameters())
    losses = []
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = task.loss(task.model(inputs), targets)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < 0.9 * losses[0]
