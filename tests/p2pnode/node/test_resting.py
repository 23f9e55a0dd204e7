"""In every mode, daemons rest once they have converged, and train again with a newcomer."""

from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from p2pnode import Node
from p2pnode.errors import ErrorCode
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.resting import daemon, plateau
from p2pnode.status.node import TrainerState
from tests.support.errors import raises
from tests.support.nodes_with_ledger import make as make
from tests.support.waiting import until

pytestmark = pytest.mark.long


def are_resting(*nodes: Node) -> bool:
    def rests(node: Node) -> bool:
        status = node.status()
        activities = [member.activity for member in status.members]
        knows_that = activities == [Activity.SATISFIED] * len(nodes)
        return knows_that and status.trainer.state is TrainerState.IDLE

    return all(map(rests, nodes))


@pytest.mark.parametrize("mode", ["sparse", "scalars", "models", "modest"])
async def test_daemons_train_and_rest_together(
    make: Callable[..., Node], mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon, "PATIENCE_STEPS_MIN", 200)
    monkeypatch.setattr(daemon, "PATIENCE_GRADIENTS_MIN", 200)
    monkeypatch.setattr(plateau, "IMPROVEMENT_MIN", 10)  # This loss falls for minutes.
    ann, bob = (
        make(name, mode=mode, on_plateau="auto", shard_index=index)
        for index, name in enumerate(("ann", "bob"))
    )
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(ann)
        await until(lambda: are_resting(ann))
        steps = ann.status().steps

        await stack.enter_async_context(bob)
        await bob.join(ann.addresses[0])
        await until(lambda: ann.status().steps > steps)
        await until(lambda: are_resting(ann, bob))
        assert ann.status().errors == bob.status().errors == 0
        await until(lambda: bob.status().checkpoint.steps == bob.status().steps)


async def test_a_paused_node_cannot_accept_a_change(make: Callable[..., Node]) -> None:
    async with make("ann", mode="sparse") as node:
        node.pause(True)
        with raises(ErrorCode.INVALID_REQUEST):
            node.accept_change()
        node.pause(False)
        assert not node.accept_change()
