"""Runs each test that takes a `world` on both transports."""

from collections.abc import AsyncIterator

import pytest

from tests.support.transports import Libp2pWorld, MemoryWorld, World


@pytest.fixture(params=[MemoryWorld, Libp2pWorld], ids=["memory", "libp2p"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    made: World = request.param()
    yield made
    await made.close()
