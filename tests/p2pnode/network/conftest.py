"""Runs each test that takes a `world` on both transports."""

import sys
from collections.abc import AsyncIterator
from types import ModuleType

import pytest

from tests.support.transports import Libp2pWorld, MemoryWorld, World

# Stock libp2p imports this for secp256k1 keys, which no test uses. It has no build for Python 3.14.
sys.modules.setdefault("coincurve", ModuleType("coincurve"))


@pytest.fixture(params=[MemoryWorld, Libp2pWorld], ids=["memory", "libp2p"])
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    made: World = request.param()
    yield made
    await made.close()
