"""`modest` mode, in which few nodes train per round, with real models and in-memory links."""

from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from p2pnode import Node
from tests.support.nodes import make as make
from tests.support.nodes import network as network
from tests.support.waiting import until


@pytest.mark.quality
async def test_nodes_take_turns_and_all_learn(make: Callable[..., Node]) -> None:
    """Two nodes train in each round, and the others report that they are idle."""
    settings = {"mode": "modest", "trainers": 2, "local_steps": 5, "cycle_s": 0.2}
    nodes = [make(name, shard_index=0, shard_count=1, **settings) for name in "abcd"]
    doing: set[str] = set()
    async with AsyncExitStack() as stack:
        for node in nodes:
            await stack.enter_async_context(node)
        for node in nodes[1:]:
            await node.join(nodes[0].addresses[0])

        def good() -> bool:
            every = [node.status() for node in nodes]
            parts = [report.participation for report in every]
            doing.update(part.activity for part in parts)
            took_part = all(
                part.trained and report.merges for part, report in zip(parts, every, strict=True)
            )
            return (
                took_part
                and all((report.test_accuracy or 0) > 0.9 for report in every)
                and "resting" in doing
            )

        await until(good)
        assert len({node.status().participation.round for node in nodes}) <= 2, (
            "all are in one round, or the next"
        )
    assert all(node.status().errors == 0 and not node.status().faults for node in nodes)


@pytest.mark.realtime
async def test_gossip_node_is_refused_by_modest_swarm(make: Callable[..., Node]) -> None:
    a = make("a", mode="modest")
    b = make("b")
    async with a, b:
        await b.join(a.addresses[0])
        await until(lambda: a.status().refusals and b.status().refusals)
        assert "modest, but this node uses models" in str(b.status().refusals)
