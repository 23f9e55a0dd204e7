"""With default settings, a node trains without pauses, then idles, all within 512 MiB."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from p2pnode.config.learning import CYCLE_S
from p2pnode.monitoring.client import ask
from p2pnode.protocols.resting.plateau import PLATEAU_STEPS_MIN
from p2pnode.protocols.sparse.sync_interval import ROUND_STEPS
from tests.support.processes import P2PNODE, environment
from tests.support.waiting import wait_for

BOARD_BYTES = 512 << 20


@pytest.fixture
def board() -> Iterator[Path]:
    """A child cgroup with the memory of a single-board computer and no swap."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    places = {kinds: place for _, kinds, place in (line.split(":", 2) for line in lines)}
    is_v1 = "memory" in places
    parent = f"/memory{places['memory']}" if is_v1 else places.get("", "")
    group = Path(f"/sys/fs/cgroup{parent}", f"board{os.getpid()}")
    try:
        group.mkdir()
        (group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).write_text(str(BOARD_BYTES))
    except OSError:
        pytest.skip("no control group with a memory limit can be made here")
    else:
        with suppress(OSError):  # A kernel without swap lacks this file.
            (group / ("memory.swappiness" if is_v1 else "memory.swap.max")).write_text("0")
        yield group
        processes = group / "cgroup.procs"
        wait_for(lambda: not processes.read_text(), "the end of the training process")
    finally:
        with suppress(OSError):
            group.rmdir()


@pytest.fixture
def node(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """The directory of a daemon that trains on digits, inside `board` if the test uses it."""
    enter = (
        f"echo $$ > {request.getfixturevalue('board')}/cgroup.procs && "
        if "board" in request.fixturenames
        else ""
    )
    words = [
        *P2PNODE,
        "run",
        "--data-dir",
        str(tmp_path / "n"),
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--set",
        "threads=1",
    ]
    with subprocess.Popen(
        ["sh", "-c", f'{enter}exec "$@"', "sh", *words], env=environment(), stdout=subprocess.PIPE
    ) as daemon:
        try:
            assert daemon.stdout is not None
            assert daemon.stdout.readline()
            yield tmp_path / "n"
        finally:
            daemon.terminate()


def status(directory: Path) -> dict[str, Any]:
    return ask(directory, {"do": "status"}, 60)


@pytest.mark.quality
def test_a_small_model_is_learned_and_saved_within_512_mib(board: Path, node: Path) -> None:
    wait_for(lambda: (status(node)["test_accuracy"] or 0) > 0.8, "a good model")
    ask(node, {"do": "checkpoint"})
    seen = status(node)
    assert seen["trainer"]["restarts"] == 0
    assert {str(seen["pid"]), str(seen["trainer"]["pid"])} <= set(
        (board / "cgroup.procs").read_text().split()
    )


@pytest.mark.quality
def test_rounds_wait_only_once_the_model_no_longer_improves(node: Path) -> None:
    paces: list[float] = []  # rounds per `CYCLE_S`
    usual_pace_max = 1.3  # Four cycles may hold the ends of five rounds.
    last = status(node)

    def has_rested() -> bool:
        nonlocal last
        if (now := status(node))["uptime_s"] > last["uptime_s"] + 4 * CYCLE_S:
            paces.append(
                (now["steps"] - last["steps"])
                / ROUND_STEPS
                / (now["uptime_s"] - last["uptime_s"])
                * CYCLE_S
            )
            last = now
        return len(paces) > 1 and paces[-1] <= usual_pace_max

    wait_for(has_rested, "the usual pace")
    assert max(paces) > usual_pace_max
    assert last["steps"] > PLATEAU_STEPS_MIN
