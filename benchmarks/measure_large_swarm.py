"""Run a simulated `sparse` swarm of 1,000 members until each has compacted its ledger ten times.

    python -m benchmarks.measure_large_swarm               # about 30 minutes
    python -m benchmarks.measure_large_swarm --members 100

Every member has its own core and its own sum, and publishes random updates (see `untrained`). Each
update reaches every member, so the cost grows with the square of the swarm. To keep it affordable,
the members join one after another and publish rarely, and their ledgers are far smaller than by
default. That is the harder case: most members begin from a checkpoint, and entries are compacted
soon after they arrive.

The exit status is 0 if every member has compacted that often, and all end with one ledger and one
sum.
"""

from __future__ import annotations

import argparse
import gc
import json
import sys
import time
from functools import cache

from benchmarks.untrained import ledger_modes, untrained_swarm
from p2pnode.protocols.api.events import Pause
from p2pnode.protocols.ledger.author_log import BATCH_BYTES
from p2pnode.protocols.sparse.code import SparseCode

PARAMETERS = 256
UPDATES_PER_S = 4.0  # Of the whole swarm.
SETTLE_S = 40.0
SAMPLE_S = 10.0
# Membership traffic is not the subject, so there is less of it than by default.
MEMBERSHIP = ("shuffle_s=60", "swap_s=120", "ping_interval_s=20", "fill_s_max=60")


def measure(members: int, window: int, compactions: int, seed: int) -> dict[str, float]:
    """Run the swarm, with a compaction after each `window` entries, and return its figures."""
    code = SparseCode.named(SparseCode(PARAMETERS).name)  # The instance that all cores share.
    update_memory = BATCH_BYTES + code.update_bytes(code.default_density)
    # All members decode the same entries, so once is enough.
    vars(code).update(
        {name: cache(getattr(code, name)) for name in ("unpack", "sizes", "integers")}
    )
    cycle_s = members / UPDATES_PER_S
    seconds_max = 2 * (cycle_s + (compactions + 2) * window / UPDATES_PER_S)
    settings = [
        f"nodes={members}",
        f"seconds={seconds_max + 2 * SETTLE_S}",
        f"start_s={cycle_s}",
        f"cycle_s={cycle_s}",
        "checkpoint_every_s=0",
        "limits.startup_grace_s=1e-30",  # A member publishes as soon as it starts.
        f"limits.ledger_bytes_max={3 * window * update_memory}",
        *(f"limits.{limit}" for limit in MEMBERSHIP),
    ]
    started = time.process_time()
    with untrained_swarm(code, lambda job: 20, settings, seed) as simulation:
        world = simulation.world
        while world.now < seconds_max:
            world.run(world.now + SAMPLE_S)
            ledgers = [mode.ledger for mode in ledger_modes(simulation)]
            fewest = min(ledger.compactions for ledger in ledgers)
            print(
                f"{world.now:.0f} s: {len(ledgers)} members, {ledgers[0].entries} entries, at "
                f"least {fewest} compactions, {time.process_time() - started:.0f} CPU s",
                file=sys.stderr,
            )
            if len(ledgers) == members and fewest >= compactions:
                break
        running_s = world.now
        for node in simulation.swarm.alive:
            node.handle(Pause(True))
        for _ in range(int(SETTLE_S)):
            world.run(world.now + 1.0)
            modes = ledger_modes(simulation)
            if len({mode.ledger.digest for mode in modes}) == 1:
                break
        world.run(world.now + 1.0)  # The last entries are applied.

    statuses = [mode.status() for mode in modes]
    jobs = [node.ledger_jobs for node in simulation.swarm.alive if node.ledger_jobs]
    return {
        "members": len(modes),
        "virtual_s": running_s,
        "entries": statuses[0].entries,
        "authors": statuses[0].authors,
        "participants": statuses[0].participants,
        "compactions_min": min(status.compactions for status in statuses),
        "adoptions": sum(status.adoptions for status in statuses),
        "ledgers": len({status.ledger for status in statuses}),
        "sums": len({job.model.sum.digest for job in jobs}),
        "violations": len(simulation.checks.violations),
        "cpu_s": round(time.process_time() - started),
    }


def main() -> None:
    """Print the figures as JSON."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, default=1000)
    parser.add_argument("--window", type=int, default=20, help="entries between two compactions")
    parser.add_argument("--compactions", type=int, default=10)
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    gc.disable()  # Nodes create hardly any cycles, and a collection scans millions of objects.
    result = measure(arguments.members, arguments.window, arguments.compactions, arguments.seed)
    print(json.dumps(result))
    has_converged = result["ledgers"] == result["sums"] == 1 and not result["violations"]
    has_run = result["compactions_min"] >= arguments.compactions
    sys.exit(0 if has_converged and has_run else 1)


if __name__ == "__main__":
    main()
