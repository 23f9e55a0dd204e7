"""Reference counts that decide when the driver may delete a blob."""

from p2pnode.protocols.api.effects import Discard
from p2pnode.protocols.api.turn import Turn
from p2pnode.protocols.wire.merkle import Digest


class BlobRefs(dict[Digest, int]):
    """Reference counts of blobs. A blob without references is discarded."""

    def keep(self, digest: Digest) -> None:
        self[digest] = self.get(digest, 0) + 1

    def release(self, digest: Digest, turn: Turn) -> None:
        """Remove a reference. After the last one the blob is discarded."""
        self[digest] -= 1
        if not self[digest]:
            del self[digest]
            turn.add(Discard(digest))
