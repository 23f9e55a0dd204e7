"""A loop that has stopped calling `step` still gets what its node receives."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from safetensors.torch import load_file

from p2pnode.monitoring.client import ask
from tests.p2pnode.loop.joining import Member
from tests.support.sites import Site
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

# Ann trains the weight to 0.3, and Bob to 1.
LEARNED_MIN = 0.4


@pytest.fixture
def ann(ann: Site, tmp_path: Path) -> Iterator[Member]:
    """Has trained a little, and has made no call while Bob joined, trained and left."""
    ann = Member(ann.directory)
    with ann.join(width=8) as swarm:
        bob = Member(tmp_path / "bob", swarm.invite())
        ann.train(0.3)
        with bob.join(width=8):
            bob.train(1.0, steps=300)
            bob.swarm.close()
        assert ann.weight < LEARNED_MIN, "only the loop's thread may change its model"
        yield ann


def test_shared_has_the_updates_and_the_next_step_builds_on_them(ann: Member) -> None:
    with ann.swarm.shared():
        shared = ann.weight
    assert shared > LEARNED_MIN

    def has_followed() -> bool:
        ann.swarm.step()
        return ann.weight > LEARNED_MIN

    wait_for(has_followed, "the updates in the local model")
    assert ann.weight == pytest.approx(shared, abs=0.31), "they are added once"


def test_close_has_the_updates(ann: Member) -> None:
    assert ann.swarm.close().is_shared
    assert ann.weight > LEARNED_MIN


def test_export_has_the_updates(ann: Member, tmp_path: Path) -> None:
    path = tmp_path / "model.safetensors"
    ask(ann.directory, {"do": "export", "path": str(path)})
    assert load_file(path)["weight"].mean() > LEARNED_MIN
