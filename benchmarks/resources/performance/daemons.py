"""Measures the cost of many idle daemons, each with its training process.

Daemons are started, watched and stopped by the demo's code.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import fmean

import psutil

from benchmarks.resources.performance.children import BenchError, Document, bench_config, progress
from benchmarks.resources.performance.hosts import IDLE_CPU_MAX, Seen, meet, memory_mib
from p2pnode.cli.demo.command import start
from p2pnode.cli.demo.nodes import DaemonEnded, DemoNode, Team, refresh, stop

STARTS_AT_ONCE = 4  # importing torch takes seconds of a core
POLL_S = 0.5
# After all have met: nodes without room for more peers soon ask only once a minute.
CALM_S_PER_NODE = 2.0
# For the first round of training to end, on a busy machine; the next one is a day away.
SETTLE_S_MAX = 60.0


async def measure(count: int, seconds: float, idle_s: float) -> Document:
    """Start `count` daemons, wait for them to meet and settle, and measure them idle.

    They get at most `seconds` to meet. Raises BenchError or ConfigError.
    """
    calm_s = CALM_S_PER_NODE * count
    with tempfile.TemporaryDirectory(prefix="p2pnode-bench-") as directory:
        names = [f"node{number + 1}" for number in range(count)]
        team = [
            DemoNode(
                bench_config(
                    Path(directory, name),
                    name=name,
                    shard_index=at,
                    shard_count=count,
                    threads=1,
                    cycle_s=86_400,
                )
            )
            for at, name in enumerate(names)
        ]
        try:
            progress(f"starting {count} daemons")
            began = time.monotonic()
            await start(team, STARTS_AT_ONCE)
            start_s = time.monotonic() - began
            progress("waiting until all know all")
            connected_s, known_s, _ = await meet(partial(_look, team, [0] * count), seconds)
            await _wait_until_idle(team)
            progress(f"{calm_s:.0f} s to calm down, {idle_s:.0f} s of rest")
            await asyncio.sleep(calm_s)
            idle = await _measure_idle(team, idle_s)
        except DaemonEnded as error:
            raise BenchError(str(error)) from None
        finally:
            await stop(team)
    return {
        "ok": idle["idle_cpu_percent_per_node"] <= 100 * IDLE_CPU_MAX,
        "count": count,
        "start_s": round(start_s, 1),
        "connected_s": connected_s,
        "all_known_s": known_s,
        "calm_s": calm_s,
        "idle_s": idle_s,
        **idle,
    }


async def _look(team: Team, heard: list[int]) -> list[Seen]:
    """Return what each daemon sees. `heard` keeps the most peers that each has known."""
    await refresh(team)
    seen: list[Seen] = []
    for index, node in enumerate(team):
        node.check()
        active = [peer.peer_id for peer in node.figure("peer_list") or () if peer.active]
        heard[index] = max(heard[index], len(active) + (node.figure("peers_known") or 0))
        seen.append((node.figure("peer_id") or node.config.name, active, heard[index]))
    return seen


async def _wait_until_idle(team: Team) -> None:
    """Wait until the first round of every daemon is over. Raises BenchError."""
    end = time.monotonic() + SETTLE_S_MAX
    while busy := [node.config.name for node in team if not _is_idle(node)]:
        if time.monotonic() > end:
            raise BenchError(f"{', '.join(busy)} did not come to rest within {SETTLE_S_MAX:.0f} s")
        await asyncio.sleep(POLL_S)
        await refresh(team)


def _is_idle(node: DemoNode) -> bool:
    """Return True if the node neither trains nor fetches.

    A fetch that waits for a peer with the model doesn't count.
    """
    return node.figure("phase") == "resting" and all(
        fetch.parked for fetch in node.figure("fetches")
    )


async def _measure_idle(team: Team, idle_s: float) -> Document:
    """Measure memory, and CPU time over `idle_s` seconds without any request."""
    await refresh(team)
    try:
        nodes = [psutil.Process(node.status.pid) for node in team]
        trainers = [psutil.Process(node.status.trainer.pid) for node in team]
        before = {process: _cpu_s(process) for process in nodes + trainers}
        began = time.monotonic()
        await asyncio.sleep(idle_s)
        percent = [
            100 * (_cpu_s(process) - used) / (time.monotonic() - began)
            for process, used in before.items()
        ]
        return {
            "idle_cpu_percent_per_node": round(fmean(percent[: len(team)]), 3),
            "idle_cpu_percent_most": round(max(percent[: len(team)]), 3),
            "idle_cpu_percent_per_trainer": round(fmean(percent[len(team) :]), 3),
            "mib_per_node": round(fmean(map(memory_mib, nodes)), 1),
            "mib_per_node_with_trainer": round(sum(map(memory_mib, before)) / len(team), 1),
        }
    except psutil.Error as error:
        raise BenchError(f"a process was gone before it was measured ({error})") from None


def _cpu_s(process: psutil.Process) -> float:
    """Return the CPU seconds that a process has used, all threads."""
    times = process.cpu_times()
    return float(times.user + times.system)
