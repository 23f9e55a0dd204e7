"""Measures the bytes on the wire per gradient, with real daemons over libp2p on loopback.

    python benchmarks/measure_bytes.py --run-entries 256 16 --seconds 120

For each batch size, starts a new swarm, waits until it is connected, and measures for `--seconds`.
Prints bytes per gradient and link (mean, minimum and maximum over nodes) and gradients per second
and node. All socket traffic is counted, but not TCP and IP headers.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from p2pnode.cli.demo import Plan, start
from p2pnode.cli.demo_nodes import DemoNode, stop
from p2pnode.cli.demo_targets import SharedModelTarget
from p2pnode.monitoring.status import LedgerProgress

WARM_UP_S = 30.0  # from the first gradients until all handshakes are complete
Figures = dict[str, Any]


async def measure(
    batch_entries: int, nodes: int, seconds: float, pace_s: float, probes: int, directory: Path
) -> str:
    """Run one swarm from start to stop, and return its figures."""
    plan = Plan(
        nodes, seconds, "digits", 0.3, 0, "scalars", SharedModelTarget("digits", 1.0, "scalars")
    )
    more: Figures = {
        "batch_entries": batch_entries,
        "batch_wait_s": 3600.0,
        "cycle_s": pace_s,
        "local_steps": probes,
    }
    team = [
        DemoNode(replace(plan.config(index, directory), evaluate_every_s=3600.0, **more))
        for index in range(nodes)
    ]
    try:
        await start(team)
        await asyncio.sleep(WARM_UP_S)
        before = await _look(team)
        await asyncio.sleep(seconds)
        after = await _look(team)
    finally:
        await stop(team)
    each = [
        (then.link_bytes - now.link_bytes) / (then.link_entries - now.link_entries)
        for now, then in zip(before, after, strict=True)
    ]
    rate = fmean(
        (then.own_steps - now.own_steps) / seconds for now, then in zip(before, after, strict=True)
    )
    return (
        f"runs of {batch_entries}: {fmean(each):.2f} bytes per gradient and link ({min(each):.2f} "
        f"to {max(each):.2f}), {nodes} nodes, {rate:.0f} gradients a second each, {seconds:.0f} s"
    )


async def _look(team: list[DemoNode]) -> list[LedgerProgress]:
    await asyncio.gather(*(node.refresh() for node in team))
    return [node.figure("ledger") for node in team]


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--run-entries", type=int, nargs="+", default=[256, 16])
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument(
        "--pace",
        type=float,
        default=0.5,
        help="minimum seconds per round (cycle_s)",
    )
    parser.add_argument("--probes", type=int, default=20, help="gradients per round")
    args = parser.parse_args()
    for batch_entries in args.batch_entries:
        with tempfile.TemporaryDirectory() as directory:
            print(
                asyncio.run(
                    measure(
                        batch_entries,
                        args.nodes,
                        args.seconds,
                        args.pace,
                        args.probes,
                        Path(directory),
                    )
                ),
                flush=True,
            )


if __name__ == "__main__":
    main()
