"""Run nodes with a ledger in one process, and wait until they agree."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Node
from tests.support.memory_transport import MemoryNetwork
from tests.support.nodes import make_node
from tests.support.waiting import until

SETTINGS: dict[str, Any] = {"checkpoint_every_s": 0.5, "shard_count": 4}
MODE_SETTINGS: dict[str, dict[str, Any]] = {
    "scalars": {"local_steps": 10},
    "models": {"local_steps": 10},
}
DIGESTS = ("state_digest", "ledger_digest")
PAUSES_MAX = 4
EVALUATION_S = 15.0  # If equal sums still evaluate differently after this, the models differ.
UPDATES_BETWEEN_PAUSES = 40  # As many as a repair of the shared model may take.


@pytest.fixture
def make(tmp_path: Path) -> Callable[..., Node]:
    network = MemoryNetwork()

    def make_with_ledger(*args: Any, mode: str = "scalars", **changes: Any) -> Node:
        settings = SETTINGS | MODE_SETTINGS.get(mode, {}) | changes
        return make_node(network, tmp_path, *args, mode=mode, **settings)

    return make_with_ledger


@asynccontextmanager
async def together(*nodes: Node) -> AsyncIterator[None]:
    """Start all nodes concurrently, and stop them on exit.

    A concurrent start requires separate processes. The first node is the bootstrap peer of the
    others.
    """
    async with AsyncExitStack() as stack:
        await asyncio.gather(*(stack.enter_async_context(node) for node in nodes))
        for node in nodes[1:]:
            await node.join(nodes[0].addresses[0])
        yield


def same(nodes: Sequence[Node], keys: Sequence[str] = (*DIGESTS, "test_loss")) -> bool:
    """Return True if all nodes are idle, with the same entries and bit-identical models."""
    statuses = [node.status() for node in nodes]
    quiet = all(report.ledger.settled and report.evaluated for report in statuses)
    return quiet and all(len({getattr(report, key) for report in statuses}) == 1 for key in keys)


async def _pause_with_same_models(nodes: Sequence[Node]) -> None:
    """A node that serves its last good model gives it up only by training, so this may resume."""
    for _ in range(PAUSES_MAX):
        for node in nodes:
            assert node.pause(True)
        await until(lambda: same(nodes, DIGESTS))
        with suppress(AssertionError):
            await until(lambda: same(nodes), timeout_s=EVALUATION_S)
            return
        await _resume_for_some_updates(nodes)
    raise AssertionError("the nodes have the same sum, but other models")


async def _resume_for_some_updates(nodes: Sequence[Node]) -> None:
    def updates(node: Node) -> int:
        ledger = node.status().ledger
        assert ledger is not None
        return ledger.own_steps

    targets = [(node, updates(node) + UPDATES_BETWEEN_PAUSES) for node in nodes]
    for node in nodes:
        node.pause(False)
    await until(lambda: all(updates(node) >= target for node, target in targets))


async def settle(nodes: Sequence[Node]) -> None:
    try:
        await _pause_with_same_models(nodes)
    except AssertionError:
        pytest.fail("\n".join(str(node.status()) for node in nodes))
    for node in nodes:
        status = node.status()
        assert status.errors == 0
        assert status.faults == {}
        assert (status.ledger.diverged, status.ledger.unpublished) == (0, 0)
