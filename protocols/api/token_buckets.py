"""Token buckets: they allow a burst after a quiet time, and then a steady rate.

Owns the rate limits that refuse what comes too fast, here and in `p2pnode`. Must never read a
clock: `now` is an argument, in seconds. Bytes that wait for their turn instead of being refused are
`p2pnode.network.rate_limit`'s.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Generic, TypeVar

from p2pnode.protocols.wire.limits import remember

K = TypeVar("K", bound=Hashable)


class TokenBucket:
    """Bucket of `burst` tokens, full at first, that gets `per_s` new ones a second."""

    def __init__(self, per_s: float, burst: float) -> None:
        self.per_s = per_s
        self._burst = burst
        self.tokens = burst
        self._counted = 0.0

    def take(self, now: float, count: float = 1) -> bool:
        """Take `count` tokens, or none. Returns False when there are fewer."""
        self.tokens = min(self._burst, self.tokens + (now - self._counted) * self.per_s)
        self._counted = now
        if self.tokens < count:
            return False
        self.tokens -= count
        return True


class TokenBuckets(Generic[K]):
    """Bucket for each key, `keys_max` at most: the least recently used key is dropped, as its
    bucket is likely full.
    """

    def __init__(self, per_s: float, burst: float, keys_max: int) -> None:
        self._per_s = per_s
        self._burst = burst
        self._keys_max = keys_max
        self._buckets: dict[K, TokenBucket] = {}

    def __len__(self) -> int:
        return len(self._buckets)

    def take(self, key: K, now: float, count: float = 1) -> bool:
        """Take `count` tokens from the bucket of `key`, or none.

        Returns False when it has fewer.
        """
        bucket = self._buckets.get(key) or TokenBucket(self._per_s, self._burst)
        remember(self._buckets, key, bucket, self._keys_max)
        return bucket.take(now, count)
