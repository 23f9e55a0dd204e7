"""Signed batches, and proofs that two entries were signed at one step of a log; both can be checked
without a ledger.

Owns the bytes that a batch's signature covers, the form of its payload, and the conditions under
which two batches are a proof. Must never accept a proof that the author's own signatures don't
make: all other input raises a RemoteError against its sender.

Idea: two conflicting signed statements convict their author before all others (PeerReview,
Haeberlen et al. 2007, §4).
"""

from __future__ import annotations

from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.ledger.author_log import STEPS_MAX, first_difference
from p2pnode.protocols.wire.entries import EntryCode, EquivocationProof, SignedBatch
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import Identity, LogId, Verify, author_of, is_past, log_id
from p2pnode.protocols.wire.limits import Limits
from p2pnode.protocols.wire.signatures import PENALTY_SIGNATURE

BATCH_CONTEXT = b"p2pnode/1 run\x00"


def _body(log: LogId, first: int, count: int, payload: bytes) -> bytes:
    return log + first.to_bytes(8, "big") + count.to_bytes(4, "big") + payload


def sign_batch(
    identity: Identity, scope: bytes, first: int, count: int, payload: bytes, start: int = 0
) -> SignedBatch:
    """Sign a batch of the log that `identity` began at `start`.

    `scope`: digests of swarm and schema (32 bytes, not sent).
    """
    log = log_id(identity.peer, start)
    return SignedBatch(
        log,
        first,
        count,
        payload,
        identity.sign(BATCH_CONTEXT + scope, _body(log, first, count, payload)),
    )


def check_batch(batch: SignedBatch, scope: bytes, verify: Verify) -> None:
    """Raise RemoteError unless its author signed this very batch for `scope`."""
    if not verify(
        author_of(batch.log),
        BATCH_CONTEXT + scope,
        _body(batch.log, batch.first, batch.count, batch.payload),
        batch.signature,
    ):
        raise RemoteError("batch with a wrong signature", PENALTY_SIGNATURE)


def unpack_batch(batch: SignedBatch, code: EntryCode, limits: Limits) -> bytes:
    """Return the entries of a batch.

    RemoteError if no honest node would pass it on; all nodes refuse the same batches.
    """
    if (
        not 1 <= batch.count <= limits.batch_entries_max
        or not 0 <= batch.first <= STEPS_MAX - batch.count
    ):
        raise malformed(f"batch of {batch.count} entries from step {batch.first} on")
    if is_past(batch.log):
        raise malformed("batch of several logs")
    try:
        return code.unpack(batch.payload, batch.count)
    except ValueError as error:
        raise malformed(f"batch whose payload holds no valid entries: {error}") from None


def disputed_step(proof: EquivocationProof, code: EntryCode, limits: Limits) -> int:
    """Return the first step at which the two batches differ.

    RemoteError if there is none. Doesn't check signatures.
    """
    one = proof.one
    other = proof.other
    width = code.entry_bytes
    mine = unpack_batch(one, code, limits)
    theirs = unpack_batch(other, code, limits)
    low = max(one.first, other.first)
    high = min(one.first + one.count, other.first + other.count)
    if one.log == other.log and low < high:
        pieces = (
            mine[(low - one.first) * width : (high - one.first) * width],
            theirs[(low - other.first) * width : (high - other.first) * width],
        )
        step = first_difference(*pieces, low, width)
        if step is not None:
            return step
    raise RemoteError("proof of two batches that don't contradict each other", PENALTY_SIGNATURE)
