"""Real daemons add up their updates in the network, with a lowered threshold."""

import signal
from collections.abc import Callable

import pytest
import torch
from safetensors.torch import load_file

from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long

MEMBERS = 6
SUMS = 5


def await_aggregator(daemons: list[Daemon]) -> Daemon:
    """Wait until one of the daemons has published several sums of all their updates."""
    by_id = {each.status()["peer_id"]: each for each in daemons}
    entries: dict[str, set[int]] = {peer: set() for peer in by_id}  # Seen while all followed it.

    def has_published() -> bool:
        views = [each.status()["ledger"]["aggregation"] or {} for each in daemons]
        seen = {(view.get("aggregator"), view.get("contributors")) for view in views}
        (peer, members), *others = seen
        if others or members != len(daemons) or peer not in by_id:
            return False
        entries[peer].add(by_id[peer].status()["ledger"]["own_steps"])
        return len(entries[peer]) > SUMS

    wait_for(has_published, "one aggregator")
    return by_id[max(entries, key=lambda peer: len(entries[peer]))]


def test_daemons_survive_their_aggregator_and_end_with_one_model(
    start_daemon: Callable[..., Daemon],
) -> None:
    def start(index: int, **more: object) -> Daemon:
        name = f"site{index}"
        settings = {"mode": "sparse", "name": name, "shard_count": MEMBERS, "shard_index": index}
        return start_daemon(name, ForkedDaemon, aggregation_members_min=4, **settings, **more)

    creator = start(0)
    invitation = creator.wait_ready()
    daemons = [creator, *(start(index, join=[invitation]) for index in range(1, MEMBERS))]
    for each in daemons:
        each.wait_ready()

    victim = await_aggregator(daemons)
    victim.end(signal.SIGKILL)
    survivors = [each for each in daemons if each is not victim]
    await_aggregator(survivors)
    victim.settings["join"] = [survivors[0].address]
    victim.start()
    victim.wait_ready()
    await_aggregator(daemons)
    assert "for 6 contributing" in command("status", "--data-dir", victim.directory).stdout
    assert "adds up the updates of" in victim.log.read_text()
    creator.until(lambda status: status["test_accuracy"] > 0.9)  # Each has only one class.

    assert command("finish", "--data-dir", creator.directory).returncode == 0
    models = []
    for each in daemons:
        assert each.process.wait(COME_S) == 0, each.log.read_text()
        path = each.directory.with_suffix(".safetensors")
        assert "does not prove" in command("export", path, "--data-dir", each.directory).stderr
        models.append(load_file(path))
    torch.testing.assert_close(models[1:], models[:-1], rtol=0, atol=0)
