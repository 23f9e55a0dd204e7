"""In a real browser, the dashboard gives the same account as `status`, `invite` and `simulate`."""

import asyncio
import signal
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.cli.node.status_view import evaluation_lines, member_rows, status_lines
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.dashboard import server
from p2pnode.monitoring.dashboard.address import DashboardAddress
from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
from p2pnode.monitoring.dashboard.replay import SimulationReplay
from p2pnode.monitoring.dashboard.server import DashboardServer
from p2pnode.node.control import control_server
from p2pnode.status.refit import EARLIER_MODEL
from p2pnode.status.serialization import to_json
from tests.support.browser import CHROMIUM, Page, browser
from tests.support.daemons import Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.processes import PLAIN, plain_daemon, running
from tests.support.statuses import BOB, status_with
from tests.support.waiting import COME_S

pytestmark = [
    pytest.mark.third_party,
    pytest.mark.skipif(CHROMIUM is None, reason="no chromium is installed"),
]

QUIET = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "mdns=false", "--set", "upnp=false")
STATES = "[...document.querySelectorAll('#rows td:last-child')].map((cell) => cell.textContent)"
SCORES = """[...document.querySelectorAll('#evaluation tr')].map(
    (row) => [...row.cells].map((cell) => cell.textContent))"""
# Only the page's limit for a silent stream is this long.
SHORTEN_LONG_TIMERS = """
const wait = setTimeout;
setTimeout = (action, ms) => wait(action, ms > 10_000 ? 200 : ms);
"""


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with browser() as opened:
        yield opened


@asynccontextmanager
async def showing(page: Page, source: server.FrameSource) -> AsyncIterator[None]:
    async with DashboardServer(source, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        yield


async def open_announced(page: Page, process: subprocess.Popen[str], words: str) -> None:
    """Open the URL that `process` prints after `words`."""
    assert process.stderr is not None
    while words not in (line := await asyncio.to_thread(process.stderr.readline)):
        assert line, "the process has ended"
    await page.open(line.split()[-1])


async def until_severity(page: Page, severity: str) -> None:
    await page.until(f"document.getElementById('condition')?.dataset.severity === '{severity}'")


async def test_names_each_state_as_status_does(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REFRESH_INTERVAL_S", 0.02)
    cases: list[tuple[str, dict[str, Any]]] = [
        ("running", {"steps": 5}),
        ("idle", {"trainer": {"state": "idle"}}),
        ("paused", {"paused": True}),
        ("idle", {"active": {"hours": "22:00-06:00", "idle": True, "until": "22:00"}}),
        ("waiting", {"trainer": {"state": "no-samples"}}),
        ("evaluating", {"trainer": {"state": "evaluating-only"}}),
        ("stalled", {"steps": 5, "stepped_s": 130.0}),
        ("failing", {"trainer": {"state": "failing", "failure": "no memory"}}),
        ("finished", {"trainer": {"state": "finished"}}),
    ]
    status = status_with(name="ann")

    async def answer(request: dict[str, Any]) -> Any:
        return to_json(status)

    async with control_server(tmp_path, answer), showing(page, LocalNodes([tmp_path])):
        for state, fields in cases:
            status = status_with(name="ann", **fields)
            await page.until_text("subtitle", f"1 node: 1 {state}")
            [shown] = await page.run(STATES)
            assert status_lines(status, tmp_path)[0].startswith(f"training  {shown};")

        members = [{"id": "alice", "name": "ann"}, BOB | {"activity": "satisfied"}]
        status = status_with(name="ann", steps=5, members=members)
        await page.until_text("subtitle", "2 nodes: 1 running, 1 idle")
        assert member_rows(status)[1][-1].endswith("idle")
        status = replace(status, members=status_with(members=[members[0], BOB]).members)
        await page.until_text("subtitle", "2 nodes: 1 running, 1 online")
        assert page.errors == []


async def test_shows_score_ages_and_absences_as_status_does(page: Page, tmp_path: Path) -> None:
    score = {"count": 50, "metrics": {"loss": 0.5}, "model": "new", "position": 9}
    absent = score | {"is_absent": True}
    members = [
        score | {"id": "alice", "name": "ann", "is_local": True, "age_s": 3.0},
        absent | BOB | {"age_s": 3720.0, "model": "old", "is_pooled": False},
        absent | {"id": "e", "name": "eve", "age_s": 40.0},
    ]
    pooled = {"members": 2, "count": 100, "class_count": 0, "metrics": {}, "is_exact": True}
    status = status_with(name="ann", evaluation={"members": members, "pooled": pooled})

    async def answer(request: dict[str, Any]) -> Any:
        return to_json(status)

    async with control_server(tmp_path, answer), showing(page, LocalNodes([tmp_path])):
        await page.until_text("evaluation-rows", "eve")
        head, *rows, total = await page.run(SCORES)
        assert head[-2:] == ["Age", "Note"]
        assert total[-2:] == ["", ""]
        printed = evaluation_lines(status.evaluation)[1 : 1 + len(members)]
        assert [" ".join(row).split() for row in rows] == [line.split() for line in printed]
        assert page.errors == []


async def test_shows_an_earlier_model_only_while_it_is_served(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REFRESH_INTERVAL_S", 0.02)
    name = "<b>ann</b>"  # A name is text, not markup.
    status = status_with(name=name, refit={"serves_earlier": True}, absent_members=[BOB])

    async def answer(request: dict[str, Any]) -> Any:
        return to_json(status)

    async with control_server(tmp_path, answer), showing(page, LocalNodes([tmp_path])):
        await page.until_text("last-layers", f"{name}: {EARLIER_MODEL}")
        assert "bob" in await page.text("condition-text")
        status = status_with(name=name, refit={"serves_earlier": False})
        await page.until("!document.getElementById('last-layers').hasChildNodes()")
        assert page.errors == []


async def test_finished_run_is_no_problem_and_keeps_its_traffic(
    page: Page, start_daemon: Callable[..., Daemon]
) -> None:
    plan = {"mode": "sparse", "steps": 40, "min_members": 2}
    ann = start_daemon("ann", name="ann", **plan)
    invitation = await asyncio.to_thread(ann.wait_ready)
    bob = start_daemon("bob", name="bob", join=[invitation], shard_index=1, **plan)
    for daemon in (ann, bob):
        assert await asyncio.to_thread(daemon.process.wait, COME_S) == 0
    async with showing(page, LocalNodes([ann.directory, bob.directory])):
        await page.until_text("subtitle", "2 nodes: 2 finished")
        await until_severity(page, "ok")
        assert "finished" in await page.text("condition-text")
        assert "p2pnode export" in await page.text("hints")
        traffic = await page.run("[...document.querySelectorAll('dd')].map((d) => d.textContent)")
        assert [float(text.split()[0]) > 0 for text in traffic] == [True, True]
    await page.until("document.getElementById('line').dataset.state === 'lost'")
    await page.run("new Promise(requestAnimationFrame)")
    assert "finished" in await page.text("condition-text"), "that stays true without a server"


async def test_daemons_page_reports_its_death_with_the_restart_command(
    page: Page, tmp_path: Path
) -> None:
    flags = ("--name", "ann", "--shard-index", "1", "--shard-count", "2")
    with plain_daemon("--data-dir", tmp_path, *QUIET, *flags, "--dashboard", "0") as daemon:
        await open_announced(page, daemon, "watch it at")
        await page.until_text("pause", "Pause ann")
        daemon.kill()
        await page.until_text("subtitle", "1 node: 1 stopped")
        await until_severity(page, "error")
        hints = await page.text("hints")
        assert "--name ann" in hints
        assert "--shard-index 1 --shard-count 2" in hints
        assert await page.run("document.getElementById('actions').hidden")


async def test_page_without_its_server_claims_no_state(page: Page, tmp_path: Path) -> None:
    async def answer(request: dict[str, Any]) -> Any:
        return to_json(status_with(name="ann", steps=5))

    async with control_server(tmp_path, answer):
        async with showing(page, LocalNodes([tmp_path])):
            await page.until_text("condition-text", "No problems")
        await until_severity(page, "warning")
        assert await page.run(STATES) == ["unknown"]
        assert await page.run("document.getElementById('actions').hidden")


async def test_silent_stream_counts_as_lost(page: Page) -> None:
    replay = SimulationReplay({"kind": "simulation", "seconds": 1.0})
    replay.buffer.add_frame({"time": 0.0, "nodes": [], "links": []})
    await page.do("Page.addScriptToEvaluateOnNewDocument", source=SHORTEN_LONG_TIMERS)
    async with showing(page, replay):
        await until_severity(page, "warning")


async def test_pauses_the_node_that_it_names_and_warns_like_invite(
    page: Page, start_daemon: Callable[..., Daemon]
) -> None:
    ann = start_daemon("ann", name="ann", trainer=PLAIN)
    invitation = await asyncio.to_thread(ann.wait_ready)
    bob = start_daemon("bob", name="bob", trainer=PLAIN, join=[invitation])
    async with showing(page, LocalNodes([ann.directory])):
        await page.until_text("rows", "bob")
        await page.run("document.querySelector('#rows tr:last-child button').click()")
        await page.until("document.querySelector('#rows [aria-pressed=true]') !== null")
        assert await page.text("pause") == "Pause ann", "bob is not on this dashboard's machine"
        await page.run("document.getElementById('pause').click()")
        await page.until_text("pause", "Resume ann")
        assert "1 paused" in await page.text("subtitle")

        await page.run("document.getElementById('invite').click()")
        await page.until("document.getElementById('invitation').open")
        document = await ask_async(ann.directory, {"do": "invite"})
        dialog = await page.text("invitation")
        assert f"admits {document['uses']} nodes in all, so keep it secret" in dialog
        assert all(line in dialog for line in document["warning"].split("\n  hint: "))

    await page.open("about:blank")
    async with showing(page, LocalNodes([ann.directory, bob.directory])):
        await page.until_text("pause", "Pause 2 local nodes")
        await page.run("document.querySelector('#rows tr:first-child button').click()")
        await page.until_text("pause", "Resume ann")
        await asyncio.to_thread(ann.end, signal.SIGKILL)
        await page.until_text("pause", "Pause bob")
        await page.run("document.getElementById('pause').click()")
        await page.until_text("pause", "Resume bob")
        assert (await fetch_status_async(bob.directory)).paused


@pytest.mark.parametrize(
    ("target", "severity", "words"), [(0.999, "error", "below 0.999"), (0.2, "ok", "finished")]
)
async def test_simulation_shows_the_commands_verdict(
    page: Page, target: float, severity: str, words: str
) -> None:
    keys = ("nodes=2", "seconds=5", "evaluate_s=3", f"target_accuracy={target}")
    changes = [word for key in keys for word in ("--set", key)]
    with running("simulate", "--task", "digits", *changes, "--dashboard", "0") as simulation:
        await open_announced(page, simulation, "dashboard: ")
        await page.until_text("condition", words)
        await until_severity(page, severity)
        if severity == "error":
            shown = float((await page.text("reading-value")).split()[0])
            verdict = (await page.text("condition-text")).partition("ends at ")[2]
            assert shown == pytest.approx(100 * float(verdict.split(",")[0]), abs=0.11)
