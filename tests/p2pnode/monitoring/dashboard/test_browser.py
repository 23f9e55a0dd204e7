"""The dashboard in a real browser, at narrow and wide sizes and in both color schemes."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.dashboard import server
from p2pnode.monitoring.dashboard.address import DashboardAddress
from p2pnode.monitoring.dashboard.frames import build_frame
from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
from p2pnode.monitoring.dashboard.replay import SimulationReplay
from p2pnode.monitoring.dashboard.server import DashboardServer
from p2pnode.node.control import control_server
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.simulations.recording import describe_run, frame
from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.alerts import Alert, AlertCode, Severity
from p2pnode.status.node import MemberStatus, NodeState, NodeStatus, StoragePart
from p2pnode.status.serialization import to_json
from tests.support.browser import CHROMIUM, Page, browser
from tests.support.processes import running
from tests.support.waiting import until

pytestmark = [
    pytest.mark.third_party,
    pytest.mark.skipif(
        CHROMIUM is None, reason="no chromium is installed (Debian: apt-get install chromium)"
    ),
]

PHONE_WIDTH = 390
SCREENS = [(390, 844, False), (390, 844, True), (1280, 900, False), (1280, 900, True)]
UNNAMED = """
[...document.querySelectorAll("button, select, input, textarea, [role=button], svg[role]")]
    .filter(element => !element.closest("[hidden], dialog"))
    .filter(element => !element.getAttribute("aria-label"))
    .filter(element => !element.getAttribute("aria-labelledby"))
    .filter(element => !element.closest("label") && !element.textContent.trim())
    .map(element => element.outerHTML.slice(0, 200))
"""
CUT_TABLES = """
[...document.querySelectorAll(".scroll")]
    .filter(box => box.scrollWidth > box.clientWidth)
    .map(box => box.parentElement.id)
"""
OVERFLOWING_LABELS = """
[...document.querySelectorAll("#curves text, #graph text")]
    .filter(label => {
        const edge = label.closest("svg").getBoundingClientRect().right;
        return label.getBoundingClientRect().right > edge + 2;
    })
    .map(label => label.textContent)
"""


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    async with browser() as opened:
        yield opened


async def check_layout(page: Page, width: int) -> None:
    """Check that everything fits. Only on a phone may a table scroll sideways."""
    for _ in range(3):  # The page observes a resize in one frame, and redraws in the next.
        await page.run("new Promise(requestAnimationFrame)")
    assert await page.run("document.documentElement.scrollWidth") <= width
    if width > PHONE_WIDTH:
        assert await page.run(CUT_TABLES) == []
    assert await page.run(OVERFLOWING_LABELS) == []


async def read_everywhere(page: Page) -> None:
    """Check each screen for overflow, unnamed controls and console messages."""
    for width, height, dark in SCREENS:
        await page.look(width, height, dark=dark)
        await page.until(f"document.documentElement.clientWidth === {width}")
        await check_layout(page, width)
        ink, face = [
            await page.run(f"getComputedStyle(document.documentElement).{key}")
            for key in ("color", "backgroundColor")
        ]
        assert (brightness(ink) > brightness(face)) == dark
        assert await page.run(UNNAMED) == []
    assert page.errors == []


def brightness(color: str) -> int:
    return sum(int(part) for part in color.strip("rgb()").split(","))


async def test_shows_and_controls_a_running_demo(page: Page, tmp_path: Path) -> None:
    # Otherwise, the demo eventually pauses them itself.
    endless = ("--seconds", "600", "--target-accuracy", "1")
    flags = ("--nodes", "2", *endless, "--dashboard", "127.0.0.1:0", "--keep", tmp_path)
    with running("demo", *flags) as demo:
        assert demo.stderr is not None
        while not (line := await asyncio.to_thread(demo.stderr.readline)).startswith(
            "watch them at "
        ):
            assert line, "the demo has ended"
        await page.look(1280, 900, dark=False)
        await page.open(line.split()[-1])
        await page.until("document.querySelectorAll('#events li').length > 0")  # merges
        await page.until("document.querySelectorAll('#curves .lines path[d*=L]').length === 2")
        await page.until("document.querySelectorAll('#graph .links line').length === 1")
        assert await page.run(
            "[...document.querySelectorAll('#graph .nodes g text')].map(label => "
            "label.textContent).join(' ')"
        )
        await read_everywhere(page)

        await page.run("document.querySelector('#graph .nodes g').focus()")
        for kind in ("keyDown", "keyUp"):
            await page.do(
                "Input.dispatchKeyEvent",
                type=kind,
                key="Enter",
                code="Enter",
                windowsVirtualKeyCode=13,
                text="\r",
            )
        await page.until(
            "document.querySelector('#graph .nodes g').getAttribute('aria-pressed') === 'true'"
        )
        await page.until("document.getElementById('pause').textContent === 'Pause node1'")
        await page.run("document.getElementById('pause').click()")
        await page.until("document.getElementById('pause').textContent === 'Resume node1'")
        await page.run("document.getElementById('invite').click()")
        await page.until(
            "document.getElementById('invitation-text').value.startsWith('p2pnode run --join "
            "p2pnode1')"
        )
        async with DashboardServer(
            LocalNodes([tmp_path / "node1"]), DashboardAddress("127.0.0.1", 0)
        ) as alone:
            await page.open("about:blank")
            page.errors.clear()
            await page.open(alone.url)  # one node reports on all
            await page.until("document.getElementById('graph')?.textContent.includes('node2')")
            assert page.errors == []
            await page.open("about:blank")
        demo.terminate()
        await asyncio.to_thread(demo.wait, 60)


async def test_timeline_shows_a_partition(page: Page) -> None:
    keys: dict[str, Any] = {
        "name": "halves",
        "mode": "models",
        "nodes": 8,
        "seconds": 20.0,
        "hidden": [8],
        "local_steps": 1,
        "cycle_s": 2.0,
    }
    scenario = build(keys | {"evaluate_s": 5.0, "partition_s": 6.0, "partition_for_s": 8.0})
    replay = SimulationReplay(describe_run(scenario))
    run(scenario, watch=lambda simulation: replay.buffer.add_frame(frame(simulation)))
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        await page.until("document.querySelectorAll('#graph .nodes > g').length === 8")
        assert (
            await page.run("document.getElementById('clock').textContent.replace(/\\s/g, ' ')")
            == "20 s of 20 s"
        )
        assert not await page.run("document.querySelectorAll('#graph .rift path').length")
        await page.run("document.getElementById('moment').focus()")
        for _ in range(100):  # frames of a tenth of a second
            await page.do(
                "Input.dispatchKeyEvent",
                type="keyDown",
                key="ArrowLeft",
                code="ArrowLeft",
                windowsVirtualKeyCode=37,
            )
        await page.until("document.getElementById('clock').textContent.startsWith('10')")
        await page.until("document.querySelectorAll('#graph .rift path').length === 1")
        await read_everywhere(page)


@pytest.mark.parametrize("axis", ["time", "steps", "bytes"])
async def test_curves_follow_the_slider(page: Page, axis: str) -> None:
    replay = SimulationReplay({"kind": "simulation", "seconds": 4})
    for time in (1, 2, 3, 4):
        node = {"id": "0", "name": "n0", "value": time / 10, "steps": time**2}
        replay.buffer.add_frame({"time": time, "bytes": time**3, "nodes": [node], "links": []})
    curve = "document.querySelector('#curves .lines path').getAttribute('d').slice(1, -2)"
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        await page.until_text("curves", "40.0")
        await page.run(f"document.getElementById('against').value = '{axis}'")
        await page.run("document.getElementById('moment').value = 1")
        await page.run("document.getElementById('moment').dispatchEvent(new Event('input'))")
        await page.until_text("clock", "2\u202fs of")
        _, end = (await page.run(curve)).split("L")
        assert "20.0" in await page.run("document.querySelector('#curves .names').textContent")
        marker = await page.run("document.querySelector('#curves .until').x1.baseVal.value")
        assert marker == pytest.approx(float(end.split()[0]), abs=0.1)


async def test_shows_an_alert_with_its_hints_and_code(page: Page, tmp_path: Path) -> None:
    status = NodeStatus(
        state=NodeState.RUNNING,
        peer_id="12D3KooWalice",
        name="alice",
        storage_failures={StoragePart.MODEL: "No space left on device"},
    )
    status = replace(status, alerts=derive_alerts(status))
    replay = SimulationReplay({"kind": "nodes"})
    replay.buffer.add_frame({"time": 0.0, **build_frame({tmp_path: status})})
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        await page.until("document.getElementById('condition')?.dataset.severity === 'error'")
        shown = await page.run("document.getElementById('condition-text').textContent")
        alert = status.alerts[0]
        assert shown == f"{alert.message} [{alert.code}]"
        hints = await page.run("[...document.querySelectorAll('.hint')].map((p) => p.textContent)")
        assert hints == list(alert.hints)
        await read_everywhere(page)
        (tmp_path / "alert.png").write_bytes(await page.screenshot())


async def test_shows_progress_and_does_not_headline_a_note(page: Page, tmp_path: Path) -> None:
    note = Alert(code=AlertCode.UPNP_FAILED, severity=Severity.INFO, message="no UPnP")
    alice = Contribution(
        id="alice", name="alice", steps=250, plan=1000, is_partial=False, is_missing=False
    )
    status = NodeStatus(
        state=NodeState.RUNNING, peer_id="alice", name="alice", progress=(alice,), alerts=(note,)
    )
    replay = SimulationReplay({"kind": "nodes"})
    replay.buffer.add_frame({"time": 0.0, **build_frame({tmp_path: status})})
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        await page.until("document.getElementById('rows')?.textContent.includes('of 1,000')")
        headline = await page.run("document.getElementById('condition-text').textContent")
        assert headline == "No problems (1 note)"
        assert "no UPnP" in await page.run("document.getElementById('alerts').textContent")


async def test_draws_what_a_peer_reported_before_the_page_opened(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "REFRESH_INTERVAL_S", 0.02)
    monkeypatch.setattr(server, "IDLE_REFRESH_INTERVAL_S", 0.02)
    reports = [
        MemberStatus(id="bob", name="bob", age=age, metric="accuracy", value=value, seconds_ago=ago)
        for age, value, ago in ((10, 0.2, 60), (20, 0.9, 30), (30, 0.9, 0))
    ]
    polls = 0

    async def answer(request: dict[str, Any]) -> Any:
        nonlocal polls
        report = reports[min(polls, len(reports) - 1)]
        polls += 1
        status = NodeStatus(
            state=NodeState.RUNNING, peer_id="alice", metric="accuracy", members=(report,)
        )
        return to_json(status)

    async with (
        control_server(tmp_path, answer),
        DashboardServer(LocalNodes([tmp_path]), DashboardAddress("127.0.0.1", 0)) as dashboard,
    ):
        await until(lambda: polls > len(reports), "a poll after the last report")
        await page.open(dashboard.url)
        await page.until("document.querySelectorAll('#curves .lines path').length === 1")
        curve = await page.run("document.querySelector('#curves .lines path').getAttribute('d')")
        assert len(curve.split("L")) == len(reports)


@pytest.mark.parametrize("width", [PHONE_WIDTH, 1280])
@pytest.mark.parametrize("name", ["9mkVddJ8", "radiology_workstation_basement_2"])
async def test_two_nodes_fit_the_screen(page: Page, tmp_path: Path, name: str, width: int) -> None:
    status = NodeStatus(
        state=NodeState.RUNNING,
        peer_id="alice",
        name=name,
        age=2_400_000,
        steps=1_200_000,
        merges=12_000,
        merges_refused=30,
        metric="accuracy",
        test_metric=0.975,
        test_accuracy=0.975,
        alone_metric=0.71,
        members=(MemberStatus(id="bob", name=name, version="1.0.0", seconds_ago=75),),
    )
    replay = SimulationReplay({"kind": "nodes"})
    replay.buffer.add_rows(
        [
            {
                "time": 1.0,
                "event": "test",
                "id": "alice",
                "steps": 1,
                "metrics": {"accuracy": 0.975},
            },
            {"time": 2.0, "event": "merge", "id": "alice", "from": ["bob"]},
        ]
    )
    replay.buffer.add_frame({"time": 3.0, **build_frame({tmp_path: status})})
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.look(width, 900, dark=False)
        await page.open(dashboard.url)
        await page.until("document.querySelectorAll('#rows tr').length === 2")
        await check_layout(page, width)


async def test_plots_the_main_metric_even_if_a_loss_came_first(page: Page, tmp_path: Path) -> None:
    status = NodeStatus(state=NodeState.RUNNING, peer_id="alice", name="alice", metric="accuracy")
    row = {"event": "test", "id": "alice", "steps": 1, "train_loss": 0.5}
    replay = SimulationReplay({"kind": "nodes"})
    replay.buffer.add_rows([{**row, "time": 1.0}])
    replay.buffer.add_frame({"time": 1.0, **build_frame({tmp_path: status})})
    async with DashboardServer(replay, DashboardAddress("127.0.0.1", 0)) as dashboard:
        await page.open(dashboard.url)
        await page.until("document.getElementById('metric')?.value === 'train loss'")
        replay.buffer.add_rows([{**row, "time": 2.0, "metrics": {"accuracy": 0.9}}])
        await page.until("document.getElementById('metric').length === 2")
        assert await page.run("document.getElementById('metric').value") == "accuracy"
