"""The contract of every discovery source, in an environment without peers."""

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode import Config
from p2pnode.network.discovery.interface import NodeContext, PollSource, PushSource
from p2pnode.network.discovery.runner import Discovery
from p2pnode.network.discovery.sources import enabled_sources
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import Contact
from tests.support.memory_transport import MemoryNetwork, MemoryTransport
from tests.support.waiting import COME_S

each_source = pytest.mark.parametrize("name", ["remembered", "mdns", "dht", "public"])


@pytest.fixture
def node(tmp_path: Path) -> NodeContext:
    seed = b"a" * 32

    async def known_peers() -> Sequence[Contact]:
        return ()

    config = Config(data_dir=tmp_path, swarm="greenhouse", relay=True, public_network=True)
    return NodeContext(
        config, Identity(seed).peer, b"r" * 20, MemoryTransport(MemoryNetwork(), seed), known_peers
    )


@each_source
def test_source_is_poll_or_push(node: NodeContext, name: str) -> None:
    source = enabled_sources(node)[name]
    assert isinstance(source, PollSource) != isinstance(source, PushSource)


def test_only_known_peers_need_no_setting(node: NodeContext) -> None:
    config = Config(data_dir=node.config.data_dir, mdns=False)
    assert list(enabled_sources(replace(node, config=config))) == ["remembered"]


@pytest.mark.realtime
@each_source
async def test_source_finds_nothing_in_empty_network_and_can_be_cancelled(
    node: NodeContext, name: str
) -> None:
    """A source may fail, as multicast does without a network. The status then shows why."""
    found: list[str] = []
    source = enabled_sources(node)[name]
    discovery = Discovery({name: source}, found.extend, lambda: True, random.Random(1))
    running = asyncio.create_task(discovery.run())
    async with asyncio.timeout(COME_S):
        while (state := discovery.status()[0]).found is None:  # noqa: ASYNC110 - it tells when asked
            await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.wait([running], timeout=COME_S)
    assert running.cancelled()
    assert not found
    if isinstance(source, PollSource):
        assert state.error is None
