"""Sign and verify batches. None of this needs a ledger.

Entries that are published together, such as an update or a fragment, cost one signature. Their
batches are the leaves of a Merkle tree, whose root is signed. Each batch carries its path to the
root, so that it can be verified, applied and forwarded before the rest arrives. A leaf includes its
position in the log, so the tree need not prove the order of the leaves. The two children of a node
are therefore hashed in sorted order, and a path needs no left or right markers.

Source: Wong and Lam 1999 (tree chaining).
"""

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from p2pnode.protocols.ledger.author_log import POSITION_MAX
from p2pnode.protocols.ledger.log_table import is_valid_log
from p2pnode.protocols.wire.entries import PATH_HASH_BYTES, EntryCode, SignedBatch
from p2pnode.protocols.wire.fields import malformed
from p2pnode.protocols.wire.identity import Identity, Verify, author_of, log_id
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.signatures import bad_signature

BATCH_CONTEXT = b"p2pnode/1 update\x00"
VERIFIED_MAX = 256  # Remembered signatures, of updates whose batches may still be arriving.


def _leaf(batch: SignedBatch) -> bytes:
    position = batch.first.to_bytes(8, "big") + batch.count.to_bytes(4, "big")
    return sha256(b"\x00" + position + batch.payload).digest()


def _parent(left: bytes, right: bytes) -> bytes:
    return sha256(b"\x01" + min(left, right) + max(left, right)).digest()


def _root(batch: SignedBatch) -> bytes:
    node = _leaf(batch)
    for offset in range(0, len(batch.path), PATH_HASH_BYTES):
        node = _parent(node, batch.path[offset : offset + PATH_HASH_BYTES])
    return node


def _tree(leaves: Sequence[bytes]) -> tuple[bytes, list[bytes]]:
    """Return the root of a tree, and the path of each leaf."""
    if len(leaves) == 1:
        return leaves[0], [b""]
    middle = len(leaves) // 2
    left, left_paths = _tree(leaves[:middle])
    right, right_paths = _tree(leaves[middle:])
    paths = [path + right for path in left_paths] + [path + left for path in right_paths]
    return _parent(left, right), paths


def sign_update(
    identity: Identity, scope: bytes, batches: Sequence[SignedBatch]
) -> tuple[SignedBatch, ...]:
    """Return one or more batches of one of this node's logs, with their paths and one signature.

    Args:
        identity: The author.
        scope: Digests of swarm and schema (32 bytes). They are signed but not sent.
        batches: The batches. Their signatures and paths are ignored.
    """
    root, paths = _tree([_leaf(batch) for batch in batches])
    signature = identity.sign(BATCH_CONTEXT + scope, batches[0].log + root)
    return tuple(
        replace(batch, signature=signature, path=path)
        for batch, path in zip(batches, paths, strict=True)
    )


def sign_batch(
    identity: Identity, scope: bytes, first: int, count: int, payload: bytes, start: int = 0
) -> SignedBatch:
    """Sign an update of a single batch, in the log that the node began at its start `start`."""
    unsigned = SignedBatch(log_id(identity.peer, start), first, count, payload, b"")
    return sign_update(identity, scope, [unsigned])[0]


class BatchVerifier:
    """Checks batches against the signatures for `scope`, with one call of `verify` per update."""

    def __init__(self, scope: bytes, verify: Verify) -> None:
        self._context = BATCH_CONTEXT + scope
        self._verify = verify
        self._verified: dict[tuple[bytes, bytes], None] = {}

    def is_signed(self, batch: SignedBatch) -> bool:
        """Return True if the log's author has signed this batch."""
        body = batch.log + _root(batch)
        key = (body, batch.signature)
        if key in self._verified:
            return True
        if not self._verify(author_of(batch.log), self._context, body, batch.signature):
            return False
        if batch.path:
            remember(self._verified, key, None, VERIFIED_MAX)
        return True

    def check(self, batch: SignedBatch) -> None:
        """Raise `RemoteError` unless the log's author has signed this batch."""
        if not self.is_signed(batch):
            raise bad_signature("batch with a wrong signature")


def unpack_batch(batch: SignedBatch, code: EntryCode, limits: Limits) -> bytes:
    """Return a batch's entries in canonical form.

    Raises:
        RemoteError: The batch is malformed. All nodes reject the same batches, so no honest peer
            would have forwarded it.
    """
    if (
        not 1 <= batch.count <= limits.batch_entries_max
        or batch.first < 0
        or batch.end > POSITION_MAX
    ):
        raise malformed(f"batch of {batch.count} entries from step {batch.first} on")
    if not is_valid_log(batch.log):
        raise malformed("batch of a log with an impossible id")
    try:
        return code.unpack(batch.payload, batch.count)
    except ValueError as error:
        raise malformed(f"batch whose payload holds no valid entries: {error}") from None
