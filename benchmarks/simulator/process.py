"""The entry point of a measurement's process, and the resources that the process has used."""

from __future__ import annotations

import resource
import sys
from contextlib import suppress
from pkgutil import resolve_name

import psutil

from benchmarks.common.records import Record, cpu_seconds


def call(function: str, settings: Record) -> Record:
    """Call "module:function" of this package. No system pays for the imports of another."""
    return dict(resolve_name(f"{__package__}.{function}")(**settings))


def total_cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, including those still running."""
    total = cpu_seconds()
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            times = child.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return round(total, 2)


def peak_rss_mib() -> int:
    """Return the peak resident memory of this process."""
    units_per_mib = 1 << 20 if sys.platform == "darwin" else 1 << 10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // units_per_mib
