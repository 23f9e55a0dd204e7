"""All monitors give one account of three real daemons, before and after one is killed."""

import asyncio
import json
import re
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import urlopen

import pytest

from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.monitoring.dashboard.address import DashboardAddress
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
from p2pnode.monitoring.dashboard.server import DashboardServer
from tests.support.browser import CHROMIUM, browser
from tests.support.commands import command
from tests.support.daemons import Daemon

NAMES = ("ann", "bob", "eve")


@pytest.fixture
def daemons(tmp_path: Path, mode: str) -> Iterator[list[Daemon]]:
    settings = {"task": "digits", "mode": mode, "shard_count": 3, "cycle_s": 0.5}
    with ExitStack() as stack:

        def start(index: int, **more: object) -> Daemon:
            name = NAMES[index]
            daemon = Daemon(tmp_path / name, name=name, shard_index=index, **settings, **more)
            return stack.enter_context(closing(daemon))

        ann = start(0, metrics=["prometheus:127.0.0.1:0"])
        invitation = ann.wait_ready()
        guests = [start(index, join=[invitation]) for index in (1, 2)]
        ann.until(lambda status: sum(bool(each["value"]) for each in status["members"]) == 3)
        yield [ann, *guests]


def scrape(daemon: Daemon, name: str) -> float:
    with urlopen(re.search(r"http://\S+/metrics", daemon.log.read_text())[0]) as response:
        return float(re.search(rf"\np2pnode_{name} (.*)", response.read().decode())[1])


def last_plotted(daemon: Daemon, metric: str) -> float:
    plot = command("plot", "--data-dir", daemon.directory, "--metric", metric, "--json")
    return json.loads(plot.stdout)["curves"][0]["y"][-1]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sparse", "models", "modest", "scalars"])
def test_monitors_agree_on_scores_and_on_a_killed_member(daemons: list[Daemon], mode: str) -> None:
    ann, bob, eve = daemons
    for _ in range(3):
        status = fetch_status(ann.directory)
        scores = {member.id: member.value for member in status.members}
        assert len(status.evaluation.members) == (1 if mode == "scalars" else 3)
        for member in status.evaluation.members:
            assert member.metrics["accuracy"] == pytest.approx(scores[member.id], abs=1e-5)
        assert not status.members_absent
        ann.until(lambda now, merges=status.merges: now["merges"] > merges)

    eve.end(signal.SIGKILL)
    for survivor in (ann, bob):
        survivor.until(lambda status: status["members_absent"] == 1)
        table = command("status", "--swarm", "--data-dir", survivor.directory).stdout
        assert [row.split()[0] for row in table.splitlines() if "absent" in row] == ["eve"]
        assert "absent: eve" in command("status", "--data-dir", survivor.directory).stdout
    ann.until(lambda _: scrape(ann, "members_absent") == last_plotted(ann, "members_absent") == 1)
    frame = build_frame({ann.directory: fetch_status(ann.directory)})
    [absent] = [node for node in frame["nodes"] if "down" in node]
    assert absent["name"] == "eve"
    assert not any(absent["id"] in link["ends"] for link in frame["links"])
    assert absent["id"] in [alert["subject"] for alert in frame["alerts"]]

    ask(bob.directory, {"do": "stop"})  # That is no problem.
    ann.until(lambda status: status["members_absent"] == 2)
    assert not any("bob is absent" in alert["message"] for alert in ann.status()["alerts"])


@pytest.mark.third_party
@pytest.mark.skipif(CHROMIUM is None, reason="no chromium is installed")
@pytest.mark.parametrize("mode", ["sparse"])
async def test_browser_shows_a_killed_member_as_absent(daemons: list[Daemon]) -> None:
    ann, _, eve = daemons
    server = DashboardServer(
        LocalNodes([ann.directory]), DashboardAddress.parse("127.0.0.1:0"), "t"
    )
    async with server, browser() as page:
        await page.open(server.url)
        await page.until("document.querySelector('#subtitle')?.textContent.startsWith('3 nodes')")
        await asyncio.to_thread(eve.end, signal.SIGKILL)
        await page.until("document.querySelector('#subtitle').textContent.includes('1 absent')")
        assert "eve" in await page.run("document.querySelector('#condition-text').textContent")
        assert "absent" in await page.run("document.querySelector('#rows .down').textContent")
        await page.until("document.querySelectorAll('#graph .links line').length === 1")
        assert page.errors == []
