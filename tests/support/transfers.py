"""Helpers that feed a blob to a core, chunk by chunk."""

from dataclasses import replace

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Tree
from p2pnode.protocols.wire.messages import Chunk, Have, Ping, Want
from tests.support.core import Bench, blob, digest_of, offer_of

CHUNKS = 6
BIG = (CHUNKS - 1) * CHUNK_BYTES + 100
DATA = blob("big", BIG)
DIGEST = digest_of("big", BIG)
TREE = Tree.of(DATA)


def fetching(*sources: int, window: int = 4, **limits: float) -> Bench:
    """Return a core that is fetching `blob("big")` from node 1, and knows other sources."""
    bench = Bench(size=BIG, limits=replace(LAPTOP, window_chunks=window, **limits))  # type: ignore[arg-type]
    bench.tick()
    bench.befriend(*sources)
    for number in sources:
        bench.say(number, offer_of(1, 1, "big", size=BIG) if number == 1 else Have(DIGEST))
    return bench


def send(bench: Bench, number: int, index: int) -> list[fx.WriteChunk]:
    bench.chunk(number, "big", index, BIG)
    return Bench.of(fx.WriteChunk, bench.last)


def asked(bench: Bench, number: int, effects: list[fx.Effect] | None = None) -> list[int]:
    """Return the chunk indices requested from a node, by default during the last call."""
    wants = [m for m in bench.said(number, effects) if isinstance(m, Want)]
    return [index for want in wants for index in range(want.first, want.first + want.count)]


def pass_time(bench: Bench, seconds: float, *alive: int) -> None:
    """Advance time while these peers stay responsive."""
    end = bench.now + seconds
    while bench.now < end:
        bench.wait(min(4.0, end - bench.now))
        for number in alive:
            bench.say(number, Ping(1))


def chunk(true: int, **change: object) -> Chunk:
    (frame,) = blob_frames(DIGEST, DATA, TREE, true, 1)
    message = decode(frame, LAPTOP)
    assert isinstance(message, Chunk)
    return replace(message, **change)  # type: ignore[arg-type]
