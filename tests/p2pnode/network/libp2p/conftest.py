"""In this directory, a `world` has only the libp2p transport."""

from collections.abc import AsyncIterator

import pytest

from tests.support.transports import Libp2pWorld


@pytest.fixture
async def world() -> AsyncIterator[Libp2pWorld]:
    made = Libp2pWorld()
    yield made
    await made.close()
