"""Count the CPUs that this process may use.

A container or a cluster job sees all CPUs of its machine, but may use only a few. Threads beyond
that number wait for each other while the kernel throttles them.
"""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
THREAD_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS")


def usable_cpus() -> int:
    """Return the tightest limit among affinity, cgroup quotas and SLURM's allocation."""
    limits = [os.process_cpu_count() or 1, *_quotas()]
    # Not every cluster enforces its allocations.
    if allocated := _count_in("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE"):
        limits.append(allocated)
    return min(limits)


def default_threads() -> int:
    """Return the number of training threads if the `threads` setting is 0.

    That is what `OMP_NUM_THREADS` asks for, up to the usable CPUs. Without it, half of them are
    left to the network.
    """
    cpus = usable_cpus()
    requested = _count_in(*THREAD_VARIABLES)
    return min(requested, cpus) if requested else max(1, cpus // 2)


def _count_in(*variables: str) -> int | None:
    """Return the first positive number in these variables. OpenMP allows a list such as "4,2"."""
    for variable in variables:
        with suppress(ValueError):
            if (count := int(os.environ.get(variable, "").partition(",")[0])) > 0:
                return count
    return None


def _quotas() -> Iterator[int]:
    """Yield the quota, in whole CPUs, of each cgroup that limits this process."""
    for directory in cgroup_directories("cpu"):
        # Version 2 has both numbers in one file. Without a limit, the quota is "max" or -1.
        for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):
            with suppress(OSError, ValueError):
                text = " ".join((directory / name).read_text("ascii") for name in names)
                quota_us, period_us = map(int, text.split())
                if quota_us > 0 and period_us > 0:
                    yield math.ceil(quota_us / period_us)


def cgroup_directories(controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroups for `controller`, and of their ancestors.

    Some may not exist: a container has its own cgroup mounted as the root.
    """
    try:
        lines = OWN_CGROUPS.read_text("utf-8", "replace").splitlines()
    except OSError:
        return
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:
            mounts = {CGROUP_ROOT}
        elif controller in controllers.split(","):
            mounts = {CGROUP_ROOT / controller, CGROUP_ROOT / controllers}
        else:
            continue
        group = PurePosixPath(path.lstrip("/"))
        for mount in mounts:
            yield from (mount / ancestor for ancestor in (group, *group.parents))
