"""Four daemons are partitioned into halves, and must become one swarm again after healing.

Each daemon has a network namespace. Another namespace holds two bridges and the trunk between them.
A trunk that is down drops packets silently, like a failed radio link. The idea is from Jepsen.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.soak.swarm import RECONNECT_S_MAX, Swarm, start_swarm
from tests.support.nat_lab import Place, namespace, why_not

WHY_NOT = why_not()
DETECTION_S_MAX = 90.0  # A ping and its retries take 20 s.

pytestmark = [pytest.mark.quality, pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT)]


def ip(place: Place, arguments: str) -> None:
    place.run("ip", *arguments.split())


@pytest.fixture
def hub() -> Iterator[Place]:
    with namespace("hub", "") as hub:
        ip(hub, "link add trunk type veth peer name trunk-end")
        for end, side in (("trunk", "left"), ("trunk-end", "right")):
            ip(hub, f"link add {side} type bridge")
            ip(hub, f"link set {side} up")
            ip(hub, f"link set {end} master {side} up")
        yield hub


@pytest.fixture
def homes(hub: Place) -> Iterator[list[dict[str, Any]]]:
    """The settings of two members on each side."""
    with ExitStack() as stack:
        settings = []
        for number, side in enumerate(("left", "left", "right", "right"), start=1):
            home = stack.enter_context(namespace(f"home{number}", f"10.77.0.{number}"))
            ip(hub, f"link add {home.name} type veth peer name out netns {home.pid}")
            ip(hub, f"link set {home.name} master {side} up")
            ip(home, f"address add {home.address}/24 dev out")
            ip(home, "link set out up")
            settings.append({"prefix": home.inside(()), "listen": f"/ip4/{home.address}/tcp/4001"})
        yield settings


def partition(swarm: Swarm, hub: Place) -> list[Swarm]:
    """Cut the trunk, and return the halves once each has noticed that and learned alone."""
    swarm.wait_for_learning()
    ip(hub, "link set trunk down")
    halves = [replace(swarm, members=half) for half in (swarm.members[:2], swarm.members[2:])]
    for half in halves:
        half.wait_for_links(timeout_s=DETECTION_S_MAX)
    swarm.wait_for_learning()
    return halves


def test_halves_merge_each_others_models_after_healing(
    hub: Place, homes: list[dict[str, Any]], tmp_path: Path
) -> None:
    def has_merged_from(half: Swarm, status: dict[str, Any]) -> bool:
        peer_ids = {member.peer_id for member in half.members}
        ages = [row["last_merged_s"] for row in status["peer_list"] if row["peer_id"] in peer_ids]
        return any(age is not None and age < time.monotonic() - healed_at for age in ages)

    with start_swarm(tmp_path, "models", homes) as swarm:
        left, right = partition(swarm, hub)
        healed_at = time.monotonic()
        ip(hub, "link set trunk up")
        swarm.wait_for_links()
        for half, other in ((left, right), (right, left)):
            for member in half.members:
                member.until(partial(has_merged_from, other), RECONNECT_S_MAX)
        swarm.check_logs()


def own_entries(statuses: list[dict[str, Any]]) -> int:
    return sum(status["ledger"]["own_steps"] for status in statuses)


def test_sparse_halves_converge_after_healing(
    hub: Place, homes: list[dict[str, Any]], tmp_path: Path
) -> None:
    with start_swarm(tmp_path, "sparse", homes) as swarm:
        # The half that yields loses the entries that the other has never received.
        for member in swarm.members:
            member.until(lambda status: status["ledger"]["authors"] == len(homes))
        partition(swarm, hub)
        apart = [member.status() for member in swarm.members]
        known_entries = [status["ledger_entries"] for status in apart]
        assert max(known_entries) < own_entries(apart)

        ip(hub, "link set trunk up")
        swarm.wait_for_links()
        healed = swarm.settle()
        assert healed[0]["ledger_entries"] == own_entries(healed)
        assert healed[0]["ledger_entries"] >= min(known_entries), "one history has survived"
        assert healed[0]["ledger"]["authors"] == len(homes)
        swarm.check_logs()
