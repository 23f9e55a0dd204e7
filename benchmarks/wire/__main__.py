"""Measure the CPU time per GB of blobs and of the ledger, and how well a download fills a link.

    python -m benchmarks wire                     # all cases
    python -m benchmarks wire ledger --profile

The sender and the receiver are processes with real cores and the real transport, without a store.
Their trainer takes no time. Figures leave out the first fifth of the bytes, and so the handshake
and TCP's slow start. Needs Linux.

* `blob`: a checkpoint over loopback.
* `ledger`: random updates of a model of 20 M parameters over loopback.
* `checkpoint`: a checkpoint over an emulated link, which needs root.
* `weights`: a file of initial weights over that link.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import ctypes
import math
import multiprocessing
import pstats
import random
import socket
import sys
import tempfile
import time
from dataclasses import dataclass
from enum import StrEnum
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import Mock

import numpy as np

from benchmarks.common.network import (
    BYTES_PER_MBIT,
    Access,
    Network,
    address_of,
    enter_namespace,
    is_available,
)
from p2pnode.network.admission import OpenAdmission
from p2pnode.network.libp2p.transport import Libp2pTransport
from p2pnode.network.transport import RunOffer, WeightsRequest
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import SavedState
from p2pnode.protocols.api.settings import CoreSettings
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.settings import SparseSettings
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.sparse.code import SparseCode, UpdateHeader
from p2pnode.protocols.sparse.sync_interval import FRAGMENTS_MAX, fragment_entries
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.entries import PrefixHash, SavedLedger
from p2pnode.protocols.wire.identity import Identity, log_id, peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Tree
from p2pnode.protocols.wire.messages import SCHEMA_BYTES, RunNotice, RunStage

SENDER = 0
RECEIVER = 1
PEERS = [Identity(side.to_bytes(32)).peer for side in (SENDER, RECEIVER)]
LOOPBACK = "127.0.0.1"
CODE = SparseCode(20_000_000)
RUN = b"wire"
PING = b"ping"  # The members exchange this control frame past their cores.
PING_PAUSE_S = 0.1
CYCLE_S = 0.05
POLL_S = 0.02
WARM_UP_SHARE = 0.2
CASE_S_MAX = 300.0
PROFILE_LINES = 25


class Case(StrEnum):
    BLOB = "blob"
    LEDGER = "ledger"
    CHECKPOINT = "checkpoint"
    WEIGHTS = "weights"

    @property
    def is_on_loopback(self) -> bool:
        return self in (Case.BLOB, Case.LEDGER)


MEGABYTES = {Case.BLOB: 200, Case.LEDGER: 40, Case.CHECKPOINT: 200, Case.WEIGHTS: 200}


@dataclass(frozen=True, slots=True, kw_only=True)
class Transfer:
    """What both processes know. `received` counts the receiver's bytes in shared memory."""

    case: Case
    size: int
    port: int
    directory: Path
    is_profiled: bool
    received: ctypes.c_longlong


@dataclass(frozen=True, slots=True, kw_only=True)
class Figures:
    """The results of one process. `loop_s_per_gb` is the event loop's part of the CPU time."""

    cpu_s_per_gb: float
    loop_s_per_gb: float
    bytes_per_s: float
    pings_s: list[float]


def random_entry(rng: np.random.Generator) -> bytes:
    """Return an entry with random positions, signs and levels."""
    blocks = rng.integers(256, size=(1, CODE.blocks, 1 + CODE.columns // 2), dtype=np.uint8)
    blocks[:, :, 0] = rng.integers(70, 90, CODE.blocks)
    return CODE.entries(UpdateHeader(), blocks)


def make_core(side: int, saved: SavedLedger) -> Core:
    """Return the core of an open swarm in `sparse` mode."""
    initial_model = b"wire"
    settings = CoreSettings(
        swarm="wire",
        schema=bytes(SCHEMA_BYTES),
        samples=100,
        limits=LAPTOP,
        modes=(SparseSettings(CODE.name, CYCLE_S),),
        model_bytes_max=len(initial_model),
        run_notice=RunNotice(RunStage.TRAINING, b""),
    )
    return Core(
        identity=Identity(side.to_bytes(32)),
        settings=settings,
        model=ModelState(Tree.of(initial_model).digest, len(initial_model)),
        randomness=random.Random(side),
        now=time.monotonic(),
        saved=SavedState(ledger=saved),
    )


class Member:
    """Drives a core over the real transport, and answers its requests to the trainer."""

    def __init__(self, side: int, transfer: Transfer) -> None:
        self.pings_s: list[float] = []
        self._pinged_at = 0.0
        self._weights = transfer.directory / f"weights-{side}"
        self._side = side
        self._transfer = transfer
        self._rng = np.random.default_rng(0)
        self._entries = b""
        saved = SavedLedger()
        if side == SENDER and transfer.case is Case.LEDGER:
            self._entries = b"".join(random_entry(self._rng) for _ in range(CODE.slices))
        elif side == SENDER and transfer.case is Case.WEIGHTS:
            self._weights.write_bytes(self._rng.bytes(transfer.size))
        elif side == SENDER:
            self._blob = self._rng.bytes(transfer.size)
            self._tree = Tree.of(self._blob)
            vector = (PrefixHash(log_id(PEERS[SENDER], 5), 10**6, bytes(32)),)
            saved = SavedLedger(vector, ledger_checkpoint=(self._tree.digest, transfer.size))
        self._core = make_core(side, saved)
        host = LOOPBACK if transfer.case.is_on_loopback else address_of(side)
        port = transfer.port if side == SENDER else 0
        admission = Mock(wraps=OpenAdmission(), tag="")  # An open swarm would serve no weights.
        self._transport = Libp2pTransport(
            side.to_bytes(32), [f"/ip4/{host}/tcp/{port}"], admission=admission
        )
        self._transport.offer = RunOffer(name="wire", run=RUN, path=self._weights)

    async def start(self) -> None:
        """Listen and, as the receiver, join the sender."""
        await self._transport.start(self._on_transport_event)
        self._handle(ev.Pause(not self._entries))
        if self._side == RECEIVER:
            host = LOOPBACK if self._transfer.case.is_on_loopback else address_of(SENDER)
            peer = peer_text(PEERS[SENDER])
            self._handle(ev.Join((f"/ip4/{host}/tcp/{self._transfer.port}/p2p/{peer}",)))

    async def run_until(self, size: float) -> None:
        """Run the core's timers until the receiver has `size` bytes."""
        async with asyncio.timeout(CASE_S_MAX):
            while self._transfer.received.value < size:
                await asyncio.sleep(POLL_S)
                if time.monotonic() >= self._core.deadline:
                    self._handle(ev.Tick())

    def _on_transport_event(self, event: ev.Event) -> None:
        if isinstance(event, ev.Frame) and event.data == PING:
            self._on_ping()
            return
        self._handle(event)
        if self._side == RECEIVER and isinstance(event, ev.PeerUp):
            self._ping()
            if self._transfer.case is Case.WEIGHTS:
                self._download = asyncio.create_task(self._download_weights())

    def _ping(self) -> None:
        self._pinged_at = time.monotonic()
        self._transport.send(PEERS[SENDER], PING)

    def _on_ping(self) -> None:
        if self._side == SENDER:
            self._transport.send(PEERS[RECEIVER], PING)
        elif not self._transfer.case.is_on_loopback:
            self.pings_s.append(time.monotonic() - self._pinged_at)
            asyncio.get_running_loop().call_later(PING_PAUSE_S, self._ping)

    async def _download_weights(self) -> None:
        def count(received: int, size: int) -> None:
            self._transfer.received.value = received

        request = WeightsRequest(
            run=RUN, path=self._weights, bytes_max=self._transfer.size, on_progress=count
        )
        await self._transport.fetch_initial_weights(PEERS[SENDER], request)

    def _handle(self, event: ev.Event) -> None:
        for effect in self._core.handle(event, time.monotonic()):
            self._perform(effect)
        if self._side == RECEIVER and isinstance(event, ev.Frame):
            self._transfer.received.value += len(event.data)

    def _perform(self, effect: fx.Effect) -> None:
        loop = asyncio.get_running_loop()
        match effect:
            case fx.Send(peer, frame):
                self._transport.send(peer, frame)
            case fx.SendBlob(peer, digest, first, count):
                for frame in blob_frames(digest, self._blob, self._tree, first, count):
                    is_queued = self._transport.send(peer, frame, bulk=True)
                    assert is_queued, "the bulk queue holds a window of chunks"
            case fx.Dial(peer, addresses):
                self._transport.dial(peer, addresses)
            case fx.Apply():
                loop.call_soon(self._handle, ev.Applied())
            case fx.Fingerprint():
                loop.call_soon(self._handle, ev.Fingerprinted(bytes(16)))
            case fx.TakeSteps():
                result = self._train(effect)
                loop.call_later(0 if result.codes else CYCLE_S, self._handle, result)

    def _train(self, job: fx.TakeSteps) -> ev.StepsTaken:
        mode = self._core.mode(LedgerMode)
        assert mode is not None
        is_ready = mode.replicator.peer_states and job.count and job.compute_s < math.inf
        count = fragment_entries(CODE, job.first, FRAGMENTS_MAX) if is_ready else 0
        start = int(self._rng.integers(CODE.slices - count)) * CODE.entry_bytes
        codes = self._entries[start : start + count * CODE.entry_bytes]
        is_partial = count > 0 and (job.first + count) % CODE.slices > 0
        return ev.StepsTaken(job.first, codes, loss=1.0, is_partial=is_partial)


async def measure_side(side: int, transfer: Transfer, parent: Connection) -> None:
    """Send None to `parent` when the member listens, and its `Figures` at the end."""

    def counters() -> list[float]:
        return [transfer.received.value, time.process_time(), time.thread_time(), time.monotonic()]

    member = Member(side, transfer)
    await member.start()
    parent.send(None)
    await member.run_until(WARM_UP_SHARE * transfer.size)
    member.pings_s.clear()

    profile = cProfile.Profile(time.thread_time)
    if transfer.is_profiled:
        profile.enable()
    before = counters()
    await member.run_until(transfer.size)
    size, cpu_s, loop_s, elapsed_s = np.subtract(counters(), before)
    profile.disable()
    figures = Figures(
        cpu_s_per_gb=cpu_s / size * 1e9,
        loop_s_per_gb=loop_s / size * 1e9,
        bytes_per_s=size / elapsed_s,
        pings_s=member.pings_s,
    )

    parent.recv()  # The sides take turns to print.
    if transfer.is_profiled:
        print(f"{transfer.case}: event loop of the {'sender' if side == SENDER else 'receiver'}")
        pstats.Stats(profile).strip_dirs().sort_stats("tottime").print_stats(PROFILE_LINES)
        sys.stdout.flush()
    parent.send(figures)
    parent.recv()  # Keep the link open until this process is killed.


def run_side(side: int, transfer: Transfer, parent: Connection) -> None:
    asyncio.run(measure_side(side, transfer, parent))


def measure(case: Case, network: Network, *, size: int, is_profiled: bool) -> list[Figures]:
    """Transfer `size` bytes, and return the figures of the sender and of the receiver."""
    context = multiprocessing.get_context("fork")
    with socket.create_server((LOOPBACK, 0)) as server:
        port = server.getsockname()[1]
    received = context.RawValue(ctypes.c_longlong)
    directory = tempfile.TemporaryDirectory()
    transfer = Transfer(
        case=case,
        size=size,
        port=port,
        directory=Path(directory.name),
        is_profiled=is_profiled,
        received=received,
    )
    try:
        pipes = []
        devices = []
        for side in (SENDER, RECEIVER):
            if not case.is_on_loopback:
                devices.append(enter_namespace(side))
            ours, theirs = context.Pipe()
            with theirs:
                context.Process(target=run_side, args=(side, transfer, theirs)).start()
            ours.recv()
            pipes.append(ours)
        if devices:
            context.Process(target=network.carry, args=(devices,)).start()
        figures = []
        for pipe in pipes:
            pipe.send(None)
            figures.append(pipe.recv())
        return figures
    finally:
        for process in context.active_children():
            process.kill()
            process.join()
        directory.cleanup()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cases", nargs="*", type=Case, default=list(Case))
    parser.add_argument("--megabytes", type=int, help="per case")
    parser.add_argument("--profile", action="store_true", help="this inflates the CPU times")
    parser.add_argument("--mbits", type=float, default=200, help="the link's bandwidth")
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--queue-ms", type=float, default=100, help="the link's buffer")
    return parser.parse_args()


def main() -> None:
    options = parse_arguments()
    link = Access(up=options.mbits * BYTES_PER_MBIT, down=math.inf, queue_s=options.queue_ms / 1000)
    network = Network([link, link], round_trip_s=options.round_trip_ms / 1000)
    costs = {}
    for case in options.cases:
        if not case.is_on_loopback and not is_available():
            print(f"{case}: skipped, because it needs root, `unshare`, `ip` and /dev/net/tun")
            continue
        size = (options.megabytes or MEGABYTES[case]) * 10**6
        sender, receiver = measure(case, network, size=size, is_profiled=options.profile)
        speed = f"{receiver.bytes_per_s / BYTES_PER_MBIT:.1f} Mbit/s"
        if case.is_on_loopback:
            costs[case] = sender.cpu_s_per_gb + receiver.cpu_s_per_gb
            print(
                f"{case}: {costs[case]:.1f} CPU s/GB; "
                f"sender {sender.cpu_s_per_gb:.1f} (event loop {sender.loop_s_per_gb:.1f}), "
                f"receiver {receiver.cpu_s_per_gb:.1f} ({receiver.loop_s_per_gb:.1f}); {speed}"
            )
        else:
            print(
                f"{case}: {speed}, {receiver.bytes_per_s / link.up:.0%} of the link; "
                f"median ping {1000 * np.median(receiver.pings_s):.0f} ms"
            )
    if Case.LEDGER in costs and Case.BLOB in costs:
        print(f"ledger / blob: {costs[Case.LEDGER] / costs[Case.BLOB]:.1f}")


if __name__ == "__main__":
    main()
