"""Training uses no more threads than its container or job has CPUs."""

import os
from pathlib import Path

import pytest

from p2pnode import cpus

V1 = "4:memory:/other\n3:cpu,cpuacct:/pods/one\n0::/\n"
V2 = "0::/pods/one\n"


def v1_quota(directory: str, quota_us: int) -> dict[str, str]:
    return {
        f"{directory}/cpu.cfs_quota_us": f"{quota_us}\n",
        f"{directory}/cpu.cfs_period_us": "100000\n",
    }


@pytest.fixture(autouse=True)
def large_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    monkeypatch.setattr(cpus, "CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(cpus, "OWN_CGROUPS", tmp_path / "own")
    for variable in (*cpus.THREAD_VARIABLES, "SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE"):
        monkeypatch.delenv(variable, raising=False)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({}, 64),
        ({"own": V2, "pods/one/cpu.max": "max 100000\n"}, 64),
        ({"own": V2, "pods/one/cpu.max": "50000 100000\n"}, 1),
        ({"own": V2, "pods/one/cpu.max": "800000 100000", "pods/cpu.max": "250000 100000"}, 3),
        ({"own": V2, "cpu.max": "200000 100000\n"}, 2),
        ({"own": V2, "cpu.max": "9900000 100000\n", "pods/cpu.max": "garbage"}, 64),
        ({"own": V1, **v1_quota("cpu,cpuacct/pods/one", 400_000)}, 4),
        ({"own": V1, **v1_quota("cpu", 600_000)}, 6),
        ({"own": V1, **v1_quota("cpu/pods/one", -1), **v1_quota("cpu/other", 100_000)}, 64),
    ],
)
def test_tightest_quota_counts(tmp_path: Path, files: dict[str, str], expected: int) -> None:
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cpus.usable_cpus() == expected


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, 32),
        ({"SLURM_CPUS_PER_TASK": "8", "SLURM_CPUS_ON_NODE": "16"}, 4),
        ({"SLURM_CPUS_ON_NODE": "1"}, 1),
        ({"OMP_NUM_THREADS": "48"}, 48),
        ({"OMP_NUM_THREADS": "3,2"}, 3),
        ({"OMP_NUM_THREADS": "16", "SLURM_CPUS_PER_TASK": "8"}, 8),
        ({"OMP_NUM_THREADS": "", "MKL_NUM_THREADS": "5"}, 5),
        ({"OMP_NUM_THREADS": "0"}, 32),
    ],
)
def test_threads_follow_the_environment(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], expected: int
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert cpus.default_threads() == expected
