"""Check with real daemons that every part of a swarm keeps learning, and that parts converge.

    python -m benchmarks.measure_availability alone
    python -m benchmarks.measure_availability halves --limit ledger_bytes_max=30000

`alone`: one daemon with a model the size of a LoRA waits for its first peer. Prints the shared
model's progress, until `--entries` are published or nothing has been for half a minute. It is
then restarted, which must lose nothing.

`halves`: four daemons meet. Then one pair runs while the other is off, and the reverse, until each
pair has compacted entries that the other lacks. Then all four run, and should end with one model.

Each prints one JSON document. The exit status is 1 if the swarm stopped or stayed split.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.real_daemon import ROOT, TASKS_FILE, RealDaemon, Status, wait_for

FROZEN_S = 30.0  # Several rounds, even on a busy machine.
SAMPLES = 6  # Of the lone daemon's progress.
WAIT_S_MAX = 300.0
MERGE_S_MAX = 60.0

MakeDaemon = Callable[[str, dict[str, object]], RealDaemon]


def summarize(status: Status) -> dict[str, Any]:
    """Return the figures of a status that both scenarios report."""
    keys = ("steps", "ledger_entries", "test_loss", "test_accuracy", "state_digest")
    ledger = {key: status["ledger"].get(key) for key in ("compactions", "adoptions", "held_back")}
    alerts = [alert["code"] for alert in status["alerts"]]
    return {key: status[key] for key in keys} | ledger | {"alerts": alerts}


def alone(make: MakeDaemon, entries: int) -> dict[str, Any]:
    """Run one daemon until it has published `entries` entries, or publishes no more."""
    daemon = make("alone", {"task": f"{TASKS_FILE}:adapter"})
    daemon.start()
    samples = []
    published = 0
    while published < entries:
        if not _publishes_more(daemon, published):
            break
        status = daemon.status()
        published = status["ledger_entries"]
        if published >= len(samples) * entries / SAMPLES:
            samples.append(summarize(status))
    end = summarize(daemon.status())
    daemon.stop()
    daemon.start()
    restarted = summarize(daemon.status())
    has_lost_nothing = all(restarted[key] >= end[key] for key in ("steps", "ledger_entries"))
    return {
        "ok": published >= entries and has_lost_nothing,
        "samples": samples,
        "end": end,
        "restarted": restarted,
    }


def _publishes_more(daemon: RealDaemon, published: int) -> bool:
    return wait_for(lambda: daemon.status()["ledger_entries"] > published, FROZEN_S)


def halves(make: MakeDaemon) -> dict[str, Any]:
    """Run two pairs at different times, and then together."""
    daemons = [
        make(f"node{index}", {"shard_count": 4, "shard_index": index, "cycle_s": 1})
        for index in range(4)
    ]
    invitation = daemons[0].start()
    for daemon in daemons[1:]:
        daemon.start(invitation)
    _require(daemons, lambda status: status["peers"] == 3 and status["ledger"]["authors"] == 4)
    apart = [_run_only(daemons[:2], daemons), _run_only(daemons[2:], daemons)]

    for daemon in daemons[:2]:
        daemon.start()
    _require(daemons, lambda status: status["peers"] == 3)
    met_at = time.monotonic()
    for daemon in daemons:
        daemon.ask("pause")
    has_merged = wait_for(lambda: _have_one_model(daemons), MERGE_S_MAX)
    return {
        "ok": has_merged,
        "apart": apart,
        "merged_after_s": round(time.monotonic() - met_at) if has_merged else None,
        "end": [summarize(daemon.status()) for daemon in daemons],
    }


def _run_only(pair: Sequence[RealDaemon], daemons: Sequence[RealDaemon]) -> dict[str, Any]:
    """Run `pair` without the others, until it has compacted entries that they lack."""
    for daemon in daemons:
        if daemon not in pair:
            daemon.stop()
    for daemon in pair:
        if not daemon.is_running:
            daemon.start()
    _require(pair, lambda status: status["peers"] == 1)
    entries = max(daemon.status()["ledger_entries"] for daemon in pair)
    _require(pair, lambda status: status["ledger"]["compacted_entries"] > entries)
    return summarize(pair[0].status())


def _have_one_model(daemons: Sequence[RealDaemon]) -> bool:
    statuses = [daemon.status() for daemon in daemons]
    digests = {(status["ledger_digest"], status["state_digest"]) for status in statuses}
    is_idle = all(status["ledger"]["settled"] and status["evaluated"] for status in statuses)
    return is_idle and len(digests) == 1


def _require(daemons: Sequence[RealDaemon], condition: Callable[[Status], bool]) -> None:
    if not wait_for(lambda: all(condition(daemon.status()) for daemon in daemons), WAIT_S_MAX):
        statuses = [summarize(daemon.status()) for daemon in daemons]
        raise TimeoutError(f"the scenario could not be set up: {statuses}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", choices=("alone", "halves"))
    parser.add_argument("--entries", type=int, default=12_000, help="entries for `alone`")
    parser.add_argument("--limit", action="append", default=[], metavar="NAME=NUMBER")
    parser.add_argument("--source", type=Path, default=ROOT, help="the checkout that daemons run")
    options = parser.parse_args()
    pairs = (limit.split("=") for limit in options.limit)
    limits = {name: json.loads(value) for name, value in pairs}
    with tempfile.TemporaryDirectory(prefix="p2pnode-parts-") as scratch, ExitStack() as stack:

        def make(name: str, settings: dict[str, object]) -> RealDaemon:
            directory = Path(scratch) / name
            daemon = RealDaemon(directory, settings, source=options.source, limits=limits)
            stack.callback(daemon.stop)
            return daemon

        result = alone(make, options.entries) if options.scenario == "alone" else halves(make)
    print(json.dumps(result))
    sys.exit(0 if result["ok"] else 1)


if __name__ == "__main__":
    main()
