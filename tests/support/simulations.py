"""A merge job for simulated models."""

from p2pnode.protocols.api.effects import Merge, MergeInput
from p2pnode.protocols.wire.merkle import Digest, Tree


def merge_job(*received: bytes) -> tuple[Merge, dict[Digest, bytes]]:
    """Return the arguments of `GossipModel.merge` for encoded models of equal weight."""
    blobs = {Tree.of(data).digest: data for data in received}
    return Merge(1.0, tuple(MergeInput(digest, 1.0) for digest in blobs)), blobs
