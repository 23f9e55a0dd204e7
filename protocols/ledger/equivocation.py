"""Sign and verify batches, and check proofs of equivocation. None of this needs a ledger.

A proof consists of two batches of one log that differ at a step. Only the author's own signatures
can produce one; any other input raises a `RemoteError` against the peer that sent it.

Source: Haeberlen et al. 2007 (PeerReview), section 4.
"""

from __future__ import annotations

from p2pnode.protocols.errors import RemoteError, Violation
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
    """Sign consecutive entries of one of this node's logs.

    Args:
        identity: The author.
        scope: Digests of swarm and schema (32 bytes). They are signed but not sent.
        first: The step of the first entry.
        count: The number of entries.
        payload: The entries, as packed by the swarm's code.
        start: The number of the node's start that began the log.
    """
    log = log_id(identity.peer, start)
    signature = identity.sign(BATCH_CONTEXT + scope, _body(log, first, count, payload))
    return SignedBatch(log, first, count, payload, signature)


def check_batch(batch: SignedBatch, scope: bytes, verify: Verify) -> None:
    """Raise `RemoteError` unless the log's author signed this batch for `scope`."""
    body = _body(batch.log, batch.first, batch.count, batch.payload)
    if not verify(author_of(batch.log), BATCH_CONTEXT + scope, body, batch.signature):
        raise RemoteError(
            "batch with a wrong signature", PENALTY_SIGNATURE, code=Violation.BAD_SIGNATURE
        )


def unpack_batch(batch: SignedBatch, code: EntryCode, limits: Limits) -> bytes:
    """Return a batch's entries in canonical form.

    Raises:
        RemoteError: The batch is malformed. All nodes reject the same batches, so no honest peer
            would have forwarded it.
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
    """Return the first step at which a proof's batches differ. Signatures are not checked.

    Raises:
        RemoteError: The batches are malformed, or don't contradict each other.
    """
    start = max(proof.first.first, proof.second.first)
    end = min(proof.first.first + proof.first.count, proof.second.first + proof.second.count)
    width = code.entry_bytes

    def overlap(batch: SignedBatch) -> bytes:
        codes = unpack_batch(batch, code, limits)
        return codes[(start - batch.first) * width : (end - batch.first) * width]

    left = overlap(proof.first)
    right = overlap(proof.second)
    if proof.first.log == proof.second.log and start < end:
        step = first_difference(left, right, start, width)
        if step is not None:
            return step
    raise RemoteError(
        "proof of two batches that don't contradict each other",
        PENALTY_SIGNATURE,
        code=Violation.MALFORMED,
    )
