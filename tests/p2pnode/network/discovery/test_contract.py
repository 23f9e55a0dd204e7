"""The contract of every discovery source.

Runs for each class in `SOURCES`, in an environment without peers.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path

import pytest

from p2pnode import Config
from p2pnode.network.discovery.interface import NodeContext, PollSource, PushSource
from p2pnode.network.discovery.registry import SOURCES, enabled_sources
from p2pnode.network.discovery.runner import Discovery
from p2pnode.protocols.registry import find
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import Contact
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.waiting import COME_S

each_source = pytest.mark.parametrize("name", SOURCES)


@pytest.fixture
def node(tmp_path: Path) -> NodeContext:
    seed = b"a" * 32

    async def known_peers() -> Sequence[Contact]:
        return ()

    config = Config(data_dir=tmp_path, swarm="greenhouse", open=True)
    return NodeContext(
        config, Identity(seed).peer, b"r" * 20, MemoryTransport(MemoryNetwork(), seed), known_peers
    )


@each_source
def test_source_reports_enabled_and_is_poll_or_push(node: NodeContext, name: str) -> None:
    make = find("discovery source", SOURCES, name)
    assert make.enabled(node.config) in (True, False)
    source = make(node)
    assert isinstance(source, PollSource) != isinstance(source, PushSource)
    assert (name in enabled_sources(node)) == make.enabled(node.config)


@pytest.mark.realtime
@each_source
async def test_source_finds_nothing_in_empty_network_and_can_be_cancelled(
    node: NodeContext, name: str
) -> None:
    """A source may fail, as multicast does without a network. The status then shows why."""
    found: list[str] = []
    source = find("discovery source", SOURCES, name)(node)
    discovery = Discovery({name: source}, found.extend, lambda: True, random.Random(1))
    running = asyncio.create_task(discovery.run())
    async with asyncio.timeout(COME_S):
        while not (state := discovery.status(0.0)[0]).error and state.last_success_s is None:  # noqa: ASYNC110 - it tells when asked
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.wait([running], timeout=COME_S)
    assert running.cancelled()
    assert not found
    if isinstance(source, PollSource):
        assert state.error is None
