"""The published race: all systems with their tuned settings, one directly after the other."""

import subprocess
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path

from benchmarks import CACHE, BenchmarkError
from benchmarks.common import network
from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record
from benchmarks.rivals.race import race
from benchmarks.rivals.settings import Run

LIMIT_S = 240.0
ENVIRONMENT = CACHE / "rivals"
REQUIREMENTS = Path(__file__).with_name("requirements.txt")

# Each system's variant, learning rate and interval, as chosen with seed 0.
SIMILAR = {
    "alone": ("moving-average", 0.004, 0),
    "p2pnode": ("defaults", 0.002, 0),
    "flower": ("fedavgm", 0.002, 100),
    "hivemind": ("8-bit", 0.002, 200),
    "ddp": ("rank-4", 0.008, 4),
}
SETTINGS = {"similar": SIMILAR, "skewed": SIMILAR | {"hivemind": ("8-bit", 0.004, 100)}}


def python_for(system: str) -> Path:
    """Return the interpreter of a system's scripts. Two rivals have an environment of their own."""
    is_separate = system in ("flower", "hivemind")
    return ENVIRONMENT / "bin" / "python" if is_separate else Path(sys.executable)


def prepare() -> None:
    """Install the rivals, if they are missing. Raises `BenchmarkError` if no race can run here."""
    if not network.is_available():
        raise BenchmarkError(
            "the race needs Linux, root, `unshare`, `ip` and /dev/net/tun",
            "run this as root",
            "name the other tables to measure only those",
        )
    python = python_for("flower")
    print(f"checking the rivals' packages in {ENVIRONMENT}", file=sys.stderr)
    try:
        if not python.exists():
            subprocess.run([sys.executable, "-m", "venv", ENVIRONMENT], check=True)
        install = ["install", "--quiet", "--disable-pip-version-check", "-r", REQUIREMENTS]
        subprocess.run([python, "-m", "pip", *install], check=True)
    except subprocess.CalledProcessError as error:
        raise BenchmarkError(
            "installing the rivals has failed", f"delete {ENVIRONMENT}, and try again"
        ) from error


def measure(data: str, seed: int) -> Record:
    """Return the settings and the figures of each system."""
    prepare()
    results = {}
    for system, (variant, rate, interval) in SETTINGS[data].items():
        run = Run(
            system=system, variant=variant, data=data, rate=rate, interval=interval, seed=seed
        )
        figures = race(run, python=python_for(system), limit_s=LIMIT_S)
        del figures["output"]
        results[system] = asdict(run) | figures
    return results


MEASUREMENTS = [
    Measurement(
        name=f"rivals/{data}", run=partial(measure, data), seeds=[1, 2], minutes=11, is_timed=True
    )
    for data in SETTINGS
]
