"""Byzantine nodes in the ledger modes: honest cores whose own entries are altered on the way out.

Otherwise such a node follows the protocol, so that its peers accept it. It has only its own keys,
so it cannot forge the entries of others.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random

import numpy as np

from p2pnode.protocols.api.effects import Effect, Send
from p2pnode.protocols.api.events import Event
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.signing import sign_batch
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.sparse.code import NEGATIVE, SparseCode
from p2pnode.protocols.spsa.codes import UNIT, code_named
from p2pnode.protocols.wire.codec import VERSION, decode, encode
from p2pnode.protocols.wire.entries import EntryCode, SignedBatch
from p2pnode.protocols.wire.identity import SIGNATURE_BYTES, Identity, PeerId, author_of, start_of
from p2pnode.protocols.wire.limits import Limits

# Maps a recipient and one of the node's own batches to the frames to send instead.
Tampering = Callable[[PeerId, SignedBatch, BatchesKind], list[bytes]]

GARBAGE_BYTES_MAX = 400
IMPOSSIBLE_STEP = 1 << 47


def handle_with_tampering(
    core: Core, local_peer: PeerId, limits: Limits, tamper: Tampering, event: Event, now: float
) -> list[Effect]:
    """Pass an event to the core, and return its effects with the node's own batches tampered."""
    effects: list[Effect] = []
    for effect in core.handle(event, now):
        if not (
            isinstance(effect, Send)
            and effect.data[1] == SignedBatches.TYPE
            and bytes(local_peer) in effect.data
        ):
            effects.append(effect)
            continue
        message = decode(effect.data, limits)
        assert isinstance(message, SignedBatches)
        if others := tuple(
            batch for batch in message.batches if author_of(batch.log) != local_peer
        ):
            effects.append(Send(effect.peer, encode(SignedBatches(others, message.kind))))
        for batch in message.batches:
            if author_of(batch.log) == local_peer:
                effects += [
                    Send(effect.peer, data) for data in tamper(effect.peer, batch, message.kind)
                ]
    return effects


def equivocation(identity: Identity, scope: bytes, code: EntryCode) -> Tampering:
    """Send negated entries to half of the peers, chosen by their ids."""

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        if peer[0] % 2:
            payload = code.pack(_negated(code, code.unpack(batch.payload, batch.count)))
            batch = sign_batch(
                identity, scope, batch.first, batch.count, payload, start_of(batch.log)
            )
        return [encode(SignedBatches((batch,), part))]

    return tamper


def _negated(code: EntryCode, codes: bytes) -> bytes:
    if isinstance(code, SparseCode):
        negated = bytearray(codes)
        code.blocks_of(negated)[:, :, 1:] ^= NEGATIVE | NEGATIVE << 4  # Not the levels.
        return bytes(negated)
    rule = code_named(code.name)
    values = rule.integers(codes).tolist()
    return b"".join(rule.encode(-float(value), float(UNIT)) for value in values)


def garbage(identity: Identity, scope: bytes, code: EntryCode, randomness: Random) -> Tampering:
    """Replace each batch with bad entries, a bad length, a bad step, a bad signature or noise."""
    nonsense = {
        "float32": b"\x7f\xc0\x00\x00",
        "log": b"\x80",
        "sign": b"\xff\xff",
        "sparse": b"\xff\xff",
    }[code.name.partition("-")[0]]

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        first = batch.first
        count = batch.count
        payload = batch.payload
        start = start_of(batch.log)
        meaningless = (nonsense * len(payload))[: len(payload)]
        huge = (np.full(len(payload), 1e30, ">f4").tobytes())[: len(payload)]
        noise = randomness.randbytes(randomness.randrange(GARBAGE_BYTES_MAX))
        wrong = (
            (first, meaningless),
            (first, huge),
            (first, payload * 2),
            (IMPOSSIBLE_STEP, payload),
        )
        forgeries = [
            sign_batch(identity, scope, step, count, codes, start) for step, codes in wrong
        ]
        forgeries.append(replace(batch, signature=bytes(SIGNATURE_BYTES)))
        frames = [
            *(encode(SignedBatches((forgery,), part)) for forgery in forgeries),
            bytes((VERSION, SignedBatches.TYPE)) + noise,
            noise,
        ]
        return [randomness.choice(frames)]

    return tamper


def sybil_copies(identities: Sequence[Identity], scope: bytes) -> Tampering:
    """Publish each batch again under each identity (Douceur 2002, *The Sybil Attack*)."""

    def tamper(peer: PeerId, batch: SignedBatch, part: BatchesKind) -> list[bytes]:
        others = (
            sign_batch(
                identity, scope, batch.first, batch.count, batch.payload, start_of(batch.log)
            )
            for identity in identities
        )
        return [encode(SignedBatches((copy,), part)) for copy in (batch, *others)]

    return tamper
