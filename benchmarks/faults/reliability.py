"""Run the fault-injection campaigns, and generate docs/design/reliability.md from their counts.

    python -m benchmarks reliability [--short] [--list] [NAME …]

The campaigns are defined in `reliability_runs.py`. Their counts are stored in `reliability.jsonl`,
each with its commit and date, so they can be repeated one at a time. All of them take several
hours, or about one hour with `--short`. The exit status is 1 if a trial or a command has failed.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any

from benchmarks import RESULTS, ROOT, store
from benchmarks.faults.reliability_runs import RUNS, Row, Run

KEPT = RESULTS / "reliability.jsonl"
PAGE = ROOT / "docs/design/reliability.md"
FIGURES_MAX = 4  # Additional measurements in one row.
COUNTS = (  # These measurements are summed.
    *("noticed", "refused", "no_effect", "forgotten", "altered", "errors"),
    *("with_compaction", "with_conflict", "with_adoption", "with_probation"),
)
UNSHOWN = ("key", "failed", "of", "took_s", "life", "left")  # shown elsewhere


def upper_bound(tries: int) -> float:
    """Return the 95% upper bound on the failure rate after `tries` trials without a failure."""
    return 1.0 - math.exp(math.log(0.05) / tries)


def percent(share: float) -> str:
    """Format with at least two significant digits: `2.95 %`, `0.030 %`."""
    value = 100 * share
    return (
        f"{value:.0f} %" if value >= 10 else f"{value:.2f} %" if value >= 0.1 else f"{value:.2g} %"
    )


# --- running --------------------------------------------------------------------------------------


def run_campaign(run: Run, *, short: bool) -> tuple[dict[str, dict[str, Any]], bool]:
    """Run a command. Return its counts by key, and whether it succeeded."""
    command = (short and run.short) or run.command
    extra = run.env_short if short else run.env
    command_line = " ".join([*(f"{name}={value}" for name, value in extra.items()), command])
    print(f"--- {run.name}: {command_line}", file=sys.stderr, flush=True)
    words = shlex.split(command)
    words[:1] = [sys.executable] if words[0] == "python" else [sys.executable, "-m", words[0]]
    began = time.monotonic()
    origin = replace(store.current_origin(), command=command_line, commit=store.commit_of(ROOT))
    with tempfile.TemporaryDirectory(prefix="reliability-") as directory:
        lines = Path(directory) / "tally.jsonl"
        environment = {**os.environ, **extra, "P2PNODE_TALLY": str(lines)}
        done = subprocess.run(words, cwd=ROOT, env=environment, stdout=sys.stderr)
        counted = (
            [json.loads(line) for line in lines.read_text("utf-8").splitlines()]
            if lines.exists()
            else []
        )
    about = asdict(origin) | {"exit_status": done.returncode}
    found = {
        key: entry | about | {"seconds": round(time.monotonic() - began)}
        for key, entry in summed(counted).items()
    }
    print(
        f"--- {run.name}: ended with {done.returncode}, {len(found)} counts",
        file=sys.stderr,
        flush=True,
    )
    # Nothing is counted if this machine cannot run the test; the run reports why.
    return found, done.returncode == 0


def summed(lines: Iterable[Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Add up the tallies of one key.

    Extra measurements are summed if they are counts, and otherwise collected unless they are lists.
    """
    found: dict[str, dict[str, Any]] = {}
    for line in lines:
        entry = found.setdefault(line["key"], {"failed": 0, "of": 0, "figures": {}})
        entry["failed"] += line["failed"]
        entry["of"] += line["of"]
        for name, value in line.items():
            if name in COUNTS:
                entry["figures"][name] = [entry["figures"].get(name, [0])[0] + value]
            elif isinstance(value, int | float | str) and name not in UNSHOWN:
                values = entry["figures"].setdefault(name, [])
                values += [] if value in values else [value]
    return {key: entry for key, entry in found.items() if entry["of"]}


def read() -> dict[str, dict[str, Any]]:
    """Return the latest stored counts, each with the fields of its origin."""
    return {row.case["count"]: row.runs[-1] | asdict(row.origin) for row in store.read_rows(KEPT)}


def save(name: str, entry: Mapping[str, Any]) -> None:
    """Store a count, which includes the fields of its origin."""
    record = {"count": name, **entry}
    origin = store.Origin(**{key.name: record.pop(key.name) for key in fields(store.Origin)})
    store.add(KEPT, record, case=["count"], origin=origin)


def place(run: Run, key: str) -> str:
    """Return the name under which a count is stored. Several runs may test the same promise."""
    return f"{run.name}: {key}"


# --- rendering ------------------------------------------------------------------------------------


def render(kept: Mapping[str, Mapping[str, Any]]) -> str:
    """Render the page from the stored counts."""
    machines = list(dict.fromkeys(entry["machine"] for entry in kept.values()))
    promises = {place(run, row.key) for run in RUNS for row in run.rows if not row.control}
    failures = sum(entry["failed"] for key, entry in kept.items() if key in promises)
    lines = [
        INTRODUCTION.format(failures=failures),
        "| trial | failed | upper bound | commit | date | run |",
        "|---|---|---|---|---|---|",
    ]
    for number, run in enumerate(RUNS, 1):
        lines += [_line(row, kept.get(place(run, row.key)), number) for row in run.rows]
    lines += ["", "## Commands", ""]
    for number, run in enumerate(RUNS, 1):
        entry = next(
            (kept[place(run, row.key)] for row in run.rows if place(run, row.key) in kept), None
        )
        where = (
            f", {_minutes(entry['seconds'])}, machine {machines.index(entry['machine']) + 1}"
            if entry
            else ": not run"
        )
        if entry and entry.get("exit_status"):  # An aborted run may have counted no failure.
            where += ", **failed**"
        lines.append(f"{number}. `{entry['command'] if entry else _command_line(run)}`{where}")
    if machines:
        lines += [
            "",
            "Machines: "
            + "; ".join(f"{number}: {text}" for number, text in enumerate(machines, 1))
            + ".",
        ]
    return "\n".join([*lines, "", NOT_COVERED])


def _command_line(run: Run) -> str:
    return " ".join([*(f"{name}={value}" for name, value in run.env.items()), run.command])


def _line(row: Row, entry: Mapping[str, Any] | None, number: int) -> str:
    if entry is None:
        return f"| {row.promise} | not run | | | | {number} |"
    count = f"**{entry['failed']:,} of {entry['of']:,}**"
    if row.is_exhaustive or row.control:
        bound = "for comparison" if row.control else "exhaustive"
    else:
        bound = percent(upper_bound(entry["of"])) if not entry["failed"] else "see the run"
    figures = ", ".join(
        f"{name} {_short(values)}" for name, values in list(entry["figures"].items())[:FIGURES_MAX]
    )
    promise = f"{row.promise} ({figures})" if figures else row.promise
    return f"| {promise} | {count} | {bound} | {entry['commit']} | {entry['date']} | {number} |"


def _short(values: Sequence[float | str]) -> str:
    """Format values as a single value, a range, or a list of words."""
    if any(isinstance(value, str) for value in values):
        return ", ".join(map(str, values))
    low = min(map(float, values))
    high = max(map(float, values))
    return f"{low:g}" if low == high else f"{low:g} to {high:g}"


def _minutes(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{seconds / 60:.0f} min"


INTRODUCTION = """\
# Reliability

These campaigns kill real daemons, fill their disks and cut their connections. Power failures and
large swarms are simulated. The latest run of each campaign is listed below, with
**{failures:,} failures** in total.

The upper bound is the highest failure rate that is consistent with the trials, at 95% confidence.
With no failure in N independent trials, it is 1 - 0.05^(1/N), or about 3/N. Parentheses hold
additional measurements; names that contain "_s" are in seconds. See also the
[limitations](#limitations).

`python -m benchmarks reliability` runs the campaigns and generates this page.
"""

NOT_COVERED = """\
## Limitations

- **Modes.** Real daemons run in the default mode, `sparse`, with a model of 42 parameters. The
  campaigns with SIGSTOP, a full file system and network namespaces use `models` mode, as do a
  quarter of the SIGKILLs of daemons.
- **Disks that ignore fsync.** Data counts as durable once fsync returns. Power failures are
  simulated for p2pnode's own writes, fsyncs and renames, and SQLite is trusted. No machine was
  unplugged.
- **Simultaneous faults** occur only in the simulated swarms. If both of a node's checkpoints are
  damaged, the node reports it and starts from scratch.
- **Corrupted values in `state.db`.** SQLite detects damage to its structure, but not to values, and
  it discards its log after a damaged record. An address or a recent ban can be altered or lost.
  Keys and checkpoints are separate files with checksums.
- **Memory errors.** A bit that flips before its checksum is computed is saved and sent undetected.
- **Many machines.** Four to eight real processes share one machine. Larger swarms exist only in the
  simulator, which runs the same protocol core without the transport.
- **Long runs.** The campaigns last minutes to hours, so they would miss a slow leak. A daemon's
  memory still grows after an hour, at a falling rate (`mib_per_hour_max` above). Its live
  allocations stayed level in shorter runs, which suggests heap fragmentation. Our target of 1 MiB
  per hour has not been demonstrated.
- **GPUs.** CUDA errors are injected as exceptions. No real GPU was used.
- **Other systems.** Only Linux with a local file system was tested.
- **Clocks.** If the wall clock jumps while a node is down, it misjudges the age of saved offers by
  a bounded amount.
- **Independence.** The bounds assume independent trials, but trials that share a process or a seed
  are correlated.
"""


def main(arguments: Sequence[str]) -> int:
    """Returns the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="the campaigns (default: all)")
    parser.add_argument("--short", action="store_true", help="run fewer trials")
    parser.add_argument("--list", action="store_true", help="only print the commands")
    options = parser.parse_args(arguments)
    known = {run.name: run for run in RUNS}
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"no run is called {unknown[0]}; there are: {', '.join(known)}")
    runs = [known[name] for name in options.names] or list(RUNS)
    if options.list:
        for run in runs:
            print(f"{run.name}: {(options.short and run.short) or run.command}")
        return 0
    all_passed = True
    for run in runs:
        found, succeeded = run_campaign(run, short=options.short)
        promises = [row.key for row in run.rows if not row.control]
        all_passed = (
            all_passed
            and succeeded
            and not any(found[key]["failed"] for key in promises if key in found)
        )
        for row in run.rows:
            if row.key in found:
                save(place(run, row.key), found[row.key])
        PAGE.write_text(render(read()), "utf-8")
    return 0 if all_passed else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
