"""docs/design/reliability.md: what was tried how often, and how often it failed.

    python benchmarks/reliability.py [--short] [--list] [NAME …]

runs the commands below (all of them without a name) with `P2PNODE_TALLY` set, keeps what they
counted in `benchmarks/reliability.json` and renders the page from that file. Rows of commands that
weren't run stay as they were, each with its own commit and date. `--short` runs what fits into a
quarter of an hour on two cores. Exit status: 1 when anything failed or a command didn't end well.

The page contains only figures that a command counted, and marks promises that were never tested.
Bounds follow the rule of three: with no failure in N independent trials, the true rate is below 1 -
0.05^(1/N), about 3/N, with 95 % confidence.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from reliability_runs import RUNS, Row, Run

ROOT = Path(__file__).resolve().parent.parent
KEPT = ROOT / "benchmarks" / "reliability.json"
PAGE = ROOT / "docs/design/reliability.md"
FIGURES_MAX = 4  # measured besides, in one row
COUNTS = (  # what adds up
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


def machine() -> str:
    """Cores, memory and system, and nothing that names the machine."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    cores = len(os.sched_getaffinity(0))
    return (
        f"{cores} cores, {memory:.0f} GiB, {platform.system()} {platform.machine()}, Python "
        f"{platform.python_version()}"
    )


def commit() -> str:
    """Return the tested commit, and whether the tree differs from it."""

    def git(*words: str) -> str:
        return subprocess.run(
            ["git", *words], cwd=ROOT, capture_output=True, text=True, check=True
        ).stdout.strip()

    changed = [
        line
        for line in git("status", "--porcelain", "--untracked-files=no").splitlines()
        if not line.endswith(_OWN)
    ]
    return git("rev-parse", "--short=10", "HEAD") + (" and changes" if changed else "")


_OWN = (PAGE.name, KEPT.name)


def carry_out(run: Run, *, short: bool) -> tuple[dict[str, dict[str, Any]], bool]:
    """Run a command. Return its counts by key, and whether it succeeded."""
    command = (short and run.short) or run.command
    extra = run.env_short if short else run.env
    command_line = " ".join([*(f"{name}={value}" for name, value in extra.items()), command])
    print(f"--- {run.name}: {command_line}", file=sys.stderr, flush=True)
    words = shlex.split(command)
    words[:1] = [sys.executable] if words[0] == "python" else [sys.executable, "-m", words[0]]
    began = time.monotonic()
    tried = commit()
    with tempfile.TemporaryDirectory(prefix="reliability-") as directory:
        lines = Path(directory) / "tally.jsonl"
        environment = {**os.environ, **extra, "P2PNODE_TALLY": str(lines)}
        done = subprocess.run(words, cwd=ROOT, env=environment, stdout=sys.stderr)
        counted = (
            [json.loads(line) for line in lines.read_text("utf-8").splitlines()]
            if lines.exists()
            else []
        )
    about = {
        "command": command_line,
        "commit": tried,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "machine": machine(),
    }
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
    """Return the stored counts."""
    kept: dict[str, dict[str, Any]] = json.loads(KEPT.read_text("utf-8")) if KEPT.exists() else {}
    return kept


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
        "| what was tried | failed | at most, with 95 % confidence | commit | date | run |",
        "|---|---|---|---|---|---|",
    ]
    for number, run in enumerate(RUNS, 1):
        lines += [_line(row, kept.get(place(run, row.key)), number) for row in run.rows]
    lines += ["", "The runs, as they were last made:", ""]
    for number, run in enumerate(RUNS, 1):
        entry = next(
            (kept[place(run, row.key)] for row in run.rows if place(run, row.key) in kept), None
        )
        where = (
            f", {_minutes(entry['seconds'])}, machine {machines.index(entry['machine']) + 1}"
            if entry
            else ": not run"
        )
        lines.append(f"{number}. `{entry['command'] if entry else _said(run)}`{where}")
    if machines:
        lines += [
            "",
            "Machines: "
            + "; ".join(f"{number}: {text}" for number, text in enumerate(machines, 1))
            + ".",
        ]
    return "\n".join([*lines, "", NOT_COVERED])


def _said(run: Run) -> str:
    return " ".join([*(f"{name}={value}" for name, value in run.env.items()), run.command])


def _line(row: Row, entry: Mapping[str, Any] | None, number: int) -> str:
    if entry is None:
        return f"| {row.promise} | not run | | | | {number} |"
    count = f"**{entry['failed']:,} of {entry['of']:,}**"
    if row.all_of_them or row.control:
        bound = "for comparison" if row.control else "every case there is"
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

**{failures:,} failures** in the last run of each test below. Daemons were killed, disks filled up
and links cut; power cuts and partitions were simulated. The table says how often each was tried,
and what counts as a failure.

"At most" is the highest failure rate that the tries leave possible, with 95 % confidence. With no
failure in N independent tries it is 1 - 0.05^(1/N), about 3/N. [What isn't
covered](#what-isnt-covered) stands at the end.

`python benchmarks/reliability.py` runs the commands below, counts, and writes this page; don't edit
it.
"""

NOT_COVERED = """\
## What isn't covered

- **A disk that lies.** After fsync has answered, the data counts as safe. A drive that keeps it in
  a volatile cache breaks that promise for every program. Power cuts are simulated over the order of
  our own writes, fsyncs and renames; SQLite's are trusted. No machine was unplugged.
- **Two faults at once**, beyond what the simulated swarms draw. If both checkpoints of a node are
  damaged it starts from scratch, and says so.
- **Damage within a row of `state.db`.** SQLite notices damage to its own structure, not to values,
  and silently drops what follows damage in its log. An address or a ban of the last minutes may be
  altered or forgotten. Keys and checkpoints are not: they have files and checksums of their own.
- **Damage in memory.** A bit that flips in RAM before its checksum is made is saved, and sent, as
  it is.
- **Many machines.** Real processes share one machine and its loopback here, four to eight at a
  time. A thousand nodes exist in the simulator only, which runs the same core but not the
  transport.
- **Long runs.** Minutes to hours, not weeks. A leak of a few bytes an hour would not be seen.
- **GPUs.** A training process is killed, stopped and made to fail; a CUDA error was only ever an
  exception of the same kind.
- **Systems other than Linux**, file systems without atomic renames, network file systems.
- **Clocks.** If the wall clock jumps while a node is down, its saved offers look younger or older
  than they are, within bounds.
- **Independence.** The bound assumes tries that have nothing to do with each other; those of one
  process or one seed do.
"""


def main(arguments: Sequence[str]) -> int:
    """Returns the exit status."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="which runs; all without a name")
    parser.add_argument("--short", action="store_true", help="less of each")
    parser.add_argument(
        "--list", action="store_true", help="say what would be run, and run nothing"
    )
    options = parser.parse_args(arguments)
    known = {run.name: run for run in RUNS}
    if unknown := [name for name in options.names if name not in known]:
        parser.error(f"no run is called {unknown[0]}; there are: {', '.join(known)}")
    runs = [known[name] for name in options.names] or list(RUNS)
    if options.list:
        for run in runs:
            print(f"{run.name}: {(options.short and run.short) or run.command}")
        return 0
    sound = True
    for run in runs:
        found, ended_well = carry_out(run, short=options.short)
        promises = [row.key for row in run.rows if not row.control]
        sound = (
            sound
            and ended_well
            and not any(found[key]["failed"] for key in promises if key in found)
        )
        kept = read()  # reread, because another run may have written in the meantime
        kept |= {place(run, row.key): found[row.key] for row in run.rows if row.key in found}
        KEPT.write_text(json.dumps(kept, indent=1, sort_keys=True) + "\n", "utf-8")
        PAGE.write_text(render(read()), "utf-8")
    return 0 if sound else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
