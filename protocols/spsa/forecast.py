"""Predict the entries that peers have made, but that have not arrived yet.

Entries travel in batches. Meanwhile, each of N members corrects the same error, so that their sum
overshoots N-fold and diverges. A member therefore measures its gradients as if each peer had made
the same recent entries, as in CoCoA+ (Ma et al. 2015, arXiv 1502.03508). The forecast is local: it
never enters the sum, and shrinks as the real entries arrive.

Half of that forecast would leave an overshoot of nearly two, which converges only without delays.
With delays, a large swarm then diverges, even at a quarter of the rate.
"""

from collections.abc import Iterable

from p2pnode.protocols.encoding.tensors import blocks
from p2pnode.protocols.spsa.sums import Entry, Sums

ENTRIES_PER_PEER_MAX = 256  # A batch of the default size. A slower peer is not waited for.


class Forecast:
    """An offset in the units of `like`.

    Attributes:
        sums: None while no entries are expected.
    """

    def __init__(self, like: Sums) -> None:
        self.sums: Sums | None = None
        self._like = like
        self._expected = 0

    def expect(self, own_entries: Iterable[Entry], peers: int) -> None:
        """Assume that each of `peers` has made similar entries."""
        if not peers:
            return
        if self.sums is None:
            self.sums = Sums(self._like.values.numel(), self._like.values.device)
        for key, weight in own_entries:
            self.sums.add([(key, peers * weight)])
            self._expected += peers

    def settle(self, arrived: int) -> None:
        """Remove the part that stood for this many entries."""
        if self.sums is None or arrived <= 0:
            return
        remaining = max(0, self._expected - arrived)
        for block in blocks(self.sums.values):
            block.copy_(block * (remaining / self._expected))
        self._expected = remaining
        if not remaining:
            self.sums = None

    def limit(self, peers: int) -> None:
        """Stop expecting more than a batch from each of `peers`."""
        self.settle(self._expected - peers * ENTRIES_PER_PEER_MAX)
