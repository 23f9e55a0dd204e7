"""Checks daemons and training processes for leaks of memory, descriptors and threads.

A line is fitted to the samples. The first third of the run is warm-up and is ignored. So is the
observer, whose ledger has the default limit and takes hours to fill.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import linear_regression
from threading import Event
from typing import Any

from tests.soak.counts import Outcome
from tests.soak.daemon import Usage, usage
from tests.soak.swarm import Swarm

SLOPES = "soak"
SAMPLE_S = 2.0
WARM_SHARE = 1 / 3
SAMPLES_MIN = 10  # fewer samples give no reliable slope
GROWTH_MIB_MAX = 8.0  # allocator noise over the measured part of a short soak (guess)
SLOPE_MIB_PER_H_MAX = 1.0  # Allows more than `GROWTH_MIB_MAX` in a run of many hours.
HOUR_S = 3600.0
FILES_MORE_MAX = 4


@dataclass(frozen=True, slots=True)
class Row:
    """The usage of a process after warm-up: first and last medians, and the memory slope."""

    process: str
    files: tuple[int, int]
    threads: tuple[int, int]
    memory_mib: tuple[float, float]
    slope_mib_per_h: float


def soak(swarm: Swarm, minutes: float, outcome: Outcome) -> Outcome:
    """Let the swarm train, and check each process for growth."""
    samples: dict[str, list[tuple[float, Usage]]] = {}
    end = time.monotonic() + 60 * minutes
    never = Event()
    while time.monotonic() < end:
        for name, pid in _processes(swarm).items():
            samples.setdefault(name, []).append((time.monotonic(), usage(pid)))
        never.wait(SAMPLE_S)
    rows = [_row(name, taken[int(WARM_SHARE * len(taken)) :]) for name, taken in samples.items()]
    judged_s = (1 - WARM_SHARE) * 60 * minutes
    for row in rows:
        outcome.tried(SLOPES, _complaint(row, judged_s))
    restarts = sum(member.status()["trainer"]["restarts"] for member in swarm.all)
    outcome.figures |= {
        "minutes": minutes,
        "trainer_restarts": restarts,
        "mib_per_hour_max": max(row.slope_mib_per_h for row in rows),
        "slopes": [_printed(row) for row in rows],
    }
    return outcome


def _processes(swarm: Swarm) -> dict[str, int]:
    """Return all processes by name, except a training process that is being replaced."""
    found = {}
    for member in swarm.victims:
        found[member.name] = member.pid
        if trainer := member.status()["trainer"]["pid"]:
            found[f"{member.name} trainer"] = trainer
    return found


def _row(name: str, taken: Sequence[tuple[float, Usage]]) -> Row:
    third = max(1, len(taken) // 3)
    first, last = ([use for _, use in part] for part in (taken[:third], taken[-third:]))
    slope = 0.0
    if len(taken) >= SAMPLES_MIN:
        slope = (
            linear_regression(
                [at for at, _ in taken], [use.memory / (1 << 20) for _, use in taken]
            ).slope
            * HOUR_S
        )
    return Row(
        name,
        (min(use.files for use in first), min(use.files for use in last)),
        (min(use.threads for use in first), min(use.threads for use in last)),
        (_mib(first), _mib(last)),
        round(slope, 2),
    )


def _mib(taken: Sequence[Usage]) -> float:
    """Return the median in MiB."""
    return round(sorted(use.memory for use in taken)[len(taken) // 2] / (1 << 20), 2)


def _complaint(row: Row, judged_s: float) -> str:
    """Describe any resource that grows, or return ''."""
    found = []
    grown = row.memory_mib[1] - row.memory_mib[0]
    if grown > max(GROWTH_MIB_MAX, SLOPE_MIB_PER_H_MAX * judged_s / HOUR_S):
        found.append(f"{grown:.1f} MiB more")
    if row.files[1] > row.files[0] + FILES_MORE_MAX:
        found.append(f"{row.files[1] - row.files[0]} descriptors more")
    if row.threads[1] > row.threads[0]:
        found.append(f"{row.threads[1] - row.threads[0]} threads more")
    return f"{row.process}: {', '.join(found)}" if found else ""


def _printed(row: Row) -> dict[str, Any]:
    return {
        "process": row.process,
        "files": row.files,
        "threads": row.threads,
        "memory_mib": row.memory_mib,
        "slope_mib_per_h": row.slope_mib_per_h,
    }
