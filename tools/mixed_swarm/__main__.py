"""Run a `sparse` swarm of x86-64, arm64 and a GPU, and check that it ends with equal bits.

Usage: python -m tools.mixed_swarm ARM64_PYTHON

`.ci/arm64` builds that interpreter and runs this program. The arm64 node computes other initial
weights from the swarm's seed, so it has to fetch those of the x86-64 node.
"""

import hashlib
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path

from safetensors.numpy import load_file
from torch import nn

from p2pnode import Shard, Task
from p2pnode.monitoring.client import ask
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.tasks.digits import digits
from tests.support.daemons import Daemon
from tests.support.gpu import daemon_settings
from tests.support.runs import run_directory

ENTRIES_EACH = 20
WAIT_S = 600.0  # Emulation is about ten times slower.


def make_task(shard: Shard) -> Task:
    """Return the digits task with normally distributed weights, which depend on the CPU."""
    task = digits(shard)
    for layer in task.model.modules():
        if isinstance(layer, nn.Linear):
            nn.init.normal_(layer.weight, std=0.07)
    return task


def digest_of(path: Path) -> str:
    tensors = load_file(path)
    data = b"".join(tensors[name].tobytes() for name in sorted(tensors))
    return hashlib.sha256(data).hexdigest()[:16]


def request_all(daemons: Iterable[Daemon], action: str) -> None:
    for daemon in daemons:
        ask(daemon.directory, {"do": action}, WAIT_S)


def start(directory: Path, arm64_python: str, stack: ExitStack) -> dict[str, Daemon]:
    """Start the members one by one, and pause each so that it leaves the CPU to the next."""
    members = {"x86-64": {}, "arm64": {"python": arm64_python}, "gpu": daemon_settings()}
    daemons: dict[str, Daemon] = {}
    join: list[str] = []
    for index, (name, settings) in enumerate(members.items()):
        daemon = daemons[name] = Daemon(
            directory / name,
            task="tools.mixed_swarm.__main__:make_task",
            mode="sparse",
            join=join,
            shard_index=index,
            shard_count=len(members),
            cycle_s=2,
            evaluate_every_s=10,
            checkpoint_every_s=60,
            **settings,
        )
        stack.callback(daemon.close)
        stack.callback(daemon.end)
        invitation = daemon.wait_ready()
        join = join or [invitation]
        request_all([daemon], "pause")
    return daemons


def train(daemons: list[Daemon]) -> None:
    """Let every member publish, and wait until all have applied the same ledger."""
    for daemon in daemons:
        daemon.until(lambda status: status["peers"], WAIT_S)
    goals = [daemon.status()["ledger"]["own_steps"] + ENTRIES_EACH for daemon in daemons]
    request_all(daemons, "resume")
    for daemon, goal in zip(daemons, goals, strict=True):
        daemon.until(lambda status, goal=goal: status["ledger"]["own_steps"] >= goal, WAIT_S)
    request_all(daemons, "pause")
    deadline = time.monotonic() + WAIT_S
    while not agree(daemons):
        assert time.monotonic() < deadline, "the ledgers didn't converge"
        time.sleep(1)


def agree(daemons: list[Daemon]) -> bool:
    statuses = [daemon.status() for daemon in daemons]
    is_settled = all(status["ledger"]["settled"] for status in statuses)
    return is_settled and len({status["ledger_digest"] for status in statuses}) == 1


def export(daemons: list[Daemon]) -> None:
    """Export all models at one ledger. A round that was under way at the pause may change it."""
    while True:
        before = daemons[0].status()["ledger_digest"]
        for daemon in daemons:
            path = daemon.directory / "model.safetensors"
            ask(daemon.directory, {"do": "export", "path": str(path)}, WAIT_S)
        daemons[0].until(lambda _: agree(daemons), WAIT_S)
        if daemons[0].status()["ledger_digest"] == before:
            return


def main(arm64_python: str) -> None:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        daemons = start(Path(directory), arm64_python, stack)
        train(list(daemons.values()))
        export(list(daemons.values()))
        digests = set()
        for name, daemon in daemons.items():
            status = daemon.status()
            initial = digest_of(run_directory(daemon.directory) / INITIAL_WEIGHTS_FILE)
            final = digest_of(daemon.directory / "model.safetensors")
            digests.add((initial, status["state_digest"], final))
            print(
                f"{name}: device {status['device']}, {status['ledger']['own_steps']} of "
                f"{status['ledger_entries']} entries, initial weights {initial}, "
                f"sum {status['state_digest']}, exported model {final}"
            )
            assert status["errors"] == 0, daemon.log.read_text()
        assert daemons["gpu"].status()["device"] != "cpu", "the GPU member ran on the CPU"
        if len(digests) > 1:
            sys.exit("the same ledger gave different parameters")


if __name__ == "__main__":
    main(*sys.argv[1:])
