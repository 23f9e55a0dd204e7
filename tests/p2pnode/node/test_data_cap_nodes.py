"""A data cap on a node that is training.

Model transfers stop, the node stays connected, no peer is penalized, and transfers resume the next
day.
"""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2pnode import Config, Node
from p2pnode.config.config import DATA_CAP_MIN
from p2pnode.node.traffic.data_cap import BULK_SHARE, DAY_S
from p2pnode.status.node import DataCapStatus
from tests.support.tasks import make_large_task
from tests.support.threaded_trainer import ThreadedTrainer
from tests.support.waiting import until

SETTINGS: dict[str, Any] = {
    "evaluate_every_s": 5,
    "cycle_s": 0.2,
    "local_steps": 5,
    "threads": 1,
    "shard_count": 2,
    "open": True,
    "swarm": "test",
    "mdns": False,
    "upnp": False,
    "listen": ["/ip4/127.0.0.1/tcp/0"],
}


def data_cap(node: Node) -> DataCapStatus:
    found = node.status().data_cap
    assert found is not None
    return found


@pytest.mark.quality
async def test_nodes_stay_within_daily_data_cap(
    tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    metered = Config(**SETTINGS, data_dir=tmp_path / "a", data_cap="10 MB")
    a = Node(metered, make_large_task, trainer=ThreadedTrainer)
    b = Node(Config(**SETTINGS, data_dir=tmp_path / "b"), make_large_task, trainer=ThreadedTrainer)
    async with b:
        async with a:
            await a.join(b.addresses[0])
            assert (data_cap(a).state, b.status().data_cap) == ("free", None)
            await until(lambda: data_cap(a).state == "no models")
            await until(lambda: a.status().peers == 1)
            await asyncio.sleep(2)  # rounds continue without models
            used = data_cap(a).used
            record_property("used_of_budget", used / DATA_CAP_MIN)
            assert 0.9 * DATA_CAP_MIN <= used <= 1.05 * DATA_CAP_MIN
            assert data_cap(a).state == "no models"
            steps = a.status().steps
            merges = a.status().merges
            await until(lambda: a.status().steps > steps)
            assert a.status().merges <= merges + 1, "one may have been under way"
            for node in (a, b):
                assert node.status().errors == 0
                assert node.status().faults == {}
        a = Node(metered, make_large_task, trainer=ThreadedTrainer)
        async with a:
            assert data_cap(a).used >= used, "a restart resets nothing"
            parts = a._parts
            assert parts is not None
            await until(lambda: a.status().peers == 1)
            assert data_cap(a).state == "no models"
            merges = a.status().merges
            tomorrow = time.time() + DAY_S
            parts.data_cap._clock = lambda: tomorrow
            await until(lambda: data_cap(a).state == "free")
            assert data_cap(a).used < (1 - BULK_SHARE) * DATA_CAP_MIN
            await until(lambda: a.status().merges > merges + 1)
            assert a.status().errors == 0


@pytest.mark.long
@pytest.mark.parametrize("slow", ["max_upload", "max_download"])
async def test_slow_link_causes_no_penalties(tmp_path: Path, slow: str) -> None:
    """At 300 kB/s, a 400 kB model takes seconds, but a round trip stays fast."""
    a = Node(
        Config(**SETTINGS, data_dir=tmp_path / "a", **{slow: "300 kB"}),
        make_large_task,
        trainer=ThreadedTrainer,
    )
    b = Node(Config(**SETTINGS, data_dir=tmp_path / "b"), make_large_task, trainer=ThreadedTrainer)
    async with a, b:
        assert getattr(a.status().rates, slow.removeprefix("max_")) == 300_000
        await a.join(b.addresses[0])
        await until(lambda: a.status().merges > 1 and b.status().merges > 1)
        for node in (a, b):
            assert node.status().errors == 0
            assert node.status().faults == {}
