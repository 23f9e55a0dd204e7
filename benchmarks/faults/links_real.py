"""Three real training loops, of which one joins late: `python -m benchmarks links real`.

The late member has its own network namespace, behind a link that the kernel shapes. All limits are
the defaults. To save CPU time, one step in 30 computes a gradient, and the others reuse it.
"""

from __future__ import annotations

import ctypes
import itertools
import math
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch import nn

import p2pnode
from p2pnode.protocols.ledger.settings import SUM_BYTES
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.sparse.code import SparseCode
from p2pnode.protocols.sparse.pace import STEPS
from tests.support.namespaces import CLONE_NEWNET
from tests.support.nat_lab import Place, namespace
from tests.support.sized_swarm import BYTES_PER_MBIT, IN_STEP_UPDATES, Recovery

WIDTH = 4096
HIDDEN = 2442
CODE = SparseCode(2 * WIDTH * HIDDEN)  # 20 million parameters.
ROUND_S = 6.0  # The waiting time in a round of `STEPS` steps. Early rounds have fewer steps.
WATCH_ROUNDS = 20
PATIENCE_S = 300.0
EXIT_S = 60.0


class _Command(Enum):
    STATUS = auto()
    INVITE = auto()
    PAUSE = auto()
    EXIT = auto()


def _run_loop(place: Place, directory: str, invitation: str | None, pipe: Connection) -> None:
    """Train an autoencoder, and answer commands between the steps."""
    with Path(f"/proc/{place.pid}/ns/net").open("rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(WIDTH, HIDDEN, bias=False), nn.ReLU(), nn.Linear(HIDDEN, WIDTH, bias=False)
    )
    basis = torch.randn(16, WIDTH) / 4
    torch.seed()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    config = {"listen": [f"/ip4/{place.address}/tcp/0"], "mdns": False, "upnp": False}
    is_paused = False
    with p2pnode.join(model, invitation=invitation, data_dir=directory, config=config) as swarm:
        for step in itertools.count():
            if not is_paused:
                if not step % STEPS:
                    inputs = torch.randn(16, len(basis)) @ basis
                    loss = nn.functional.mse_loss(model(inputs), inputs)
                    optimizer.zero_grad()
                    torch.autograd.backward(loss)
                optimizer.step()
                swarm.step(loss)
            time.sleep(ROUND_S / STEPS)
            match pipe.recv() if pipe.poll() else None:
                case _Command.STATUS:
                    pipe.send(swarm.status().ledger)
                case _Command.INVITE:
                    pipe.send(swarm.invite())
                case _Command.PAUSE:
                    is_paused = True
                case _Command.EXIT:
                    swarm.close(wait_s=0)
                    return


class _Loops:
    """The members' processes, which end with `stack`."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._pipes: list[Connection] = []

    def start(self, place: Place) -> None:
        invitation = None
        if self._pipes:
            self._pipes[0].send(_Command.INVITE)
            invitation = _receive(self._pipes[0])
        directory = self._stack.enter_context(tempfile.TemporaryDirectory())
        context = multiprocessing.get_context("spawn")
        near, far = context.Pipe()
        process = context.Process(target=_run_loop, args=(place, directory, invitation, far))
        process.start()
        far.close()
        self._stack.callback(process.kill)
        self._stack.callback(process.join, EXIT_S)
        self._stack.callback(near.send, _Command.EXIT)
        self._pipes.append(near)
        self.ledgers()  # Waits for `join`. Meanwhile, the other answers become outdated.

    def send(self, command: _Command) -> None:
        for pipe in self._pipes:
            pipe.send(command)

    def ledgers(self) -> list[LedgerStatus]:
        self.send(_Command.STATUS)
        return [_receive(pipe) for pipe in self._pipes]

    def watch(
        self, is_done: Callable[[list[LedgerStatus]], object], seconds_max: float
    ) -> list[list[LedgerStatus]]:
        """Return a reading for about every second, until a condition holds or the time is up."""
        deadline = time.monotonic() + seconds_max
        readings = [self.ledgers()]
        while not is_done(readings[-1]) and time.monotonic() < deadline:
            time.sleep(1)
            readings.append(self.ledgers())
        return readings


def _receive(pipe: Connection) -> Any:
    if not pipe.poll(PATIENCE_S):
        raise TimeoutError("a training loop does not answer")
    return pipe.recv()


@contextmanager
def _shaped_link(mbit_per_s: float) -> Iterator[tuple[Place, Place]]:
    with namespace("fast", "10.9.0.1") as fast, namespace("slow", "10.9.0.2") as slow:
        fast.run("sh", "-c", f"ip link add wire type veth peer name wire netns {slow.pid}")
        for place in (fast, slow):
            script = f"""
                ip address add {place.address}/24 dev wire
                ip link set wire up
                tc qdisc add dev wire root tbf rate {mbit_per_s}mbit burst 64k latency 100ms
            """
            place.run("sh", "-ec", script)
        yield fast, slow


def _is_in_step(ledgers: list[LedgerStatus]) -> bool:
    *others, late = ledgers
    lacking = sum(each.own_steps for each in ledgers) - late.entries
    return lacking <= IN_STEP_UPDATES * len(others) * CODE.slices


def download_s(mbit_per_s: float) -> float:
    """Return the time that a checkpoint takes on an idle link."""
    return SUM_BYTES * CODE.parameters / (mbit_per_s * BYTES_PER_MBIT)


def late_join(mbit_per_s: float) -> tuple[Recovery, float]:
    """Start the third member once it needs a checkpoint.

    Returns:
        How it has fared since its process started, and the measured length of a round.
    """
    with _shaped_link(mbit_per_s) as (fast, slow), ExitStack() as stack:
        loops = _Loops(stack)
        loops.start(fast)
        loops.start(fast)
        loops.watch(lambda ledgers: all(each.compacted_entries for each in ledgers), PATIENCE_S)

        started_at = time.monotonic()
        loops.start(slow)
        joining = loops.watch(_is_in_step, 120 + 3 * download_s(mbit_per_s))
        before = joining[-1]
        watched_at = time.monotonic()
        last_round = before[0].rounds + WATCH_ROUNDS
        readings = loops.watch(lambda ledgers: ledgers[0].rounds >= last_round, PATIENCE_S)
        rounds = readings[-1][0].rounds - before[0].rounds
        round_s = (time.monotonic() - watched_at) / rounds

        loops.send(_Command.PAUSE)
        time.sleep(IN_STEP_UPDATES * ROUND_S)  # The last updates are still on their way.
        first, second, late = loops.ledgers()

    arrived = first.entries - first.own_steps - second.own_steps - before[-1].own_steps
    own_entries = [ledgers[-1].own_steps for ledgers in joining + readings]
    dropped = sum(max(0, earlier - later) for earlier, later in itertools.pairwise(own_entries))
    recovery = Recovery(
        catch_up_s=round(watched_at - started_at) if _is_in_step(before) else math.inf,
        checkpoints=first.adoptions + second.adoptions + late.adoptions,
        in_step=sum(map(_is_in_step, readings)) / len(readings),
        arrived=max(0, arrived) / CODE.slices / max(1, late.rounds - before[-1].rounds),
        dropped=dropped // CODE.slices,
    )
    return recovery, round_s
