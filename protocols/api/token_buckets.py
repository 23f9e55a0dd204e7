"""Token buckets for rate limits that reject excess traffic. Callers pass the time in seconds."""

from collections.abc import Hashable

from p2pnode.protocols.wire.limits import remember


class TokenBucket:
    """Holds up to `burst` tokens, starts full, and gains `per_s` tokens per second."""

    def __init__(self, per_s: float, burst: float) -> None:
        self.per_s = per_s
        self._burst = burst
        self.tokens = burst
        self._refilled_at = 0.0

    def take(self, now: float, count: float = 1) -> bool:
        """Take `count` tokens. If there are too few, take none and return False."""
        self.tokens = min(self._burst, self.tokens + (now - self._refilled_at) * self.per_s)
        self._refilled_at = now
        if self.tokens < count:
            return False
        self.tokens -= count
        return True


class TokenBuckets[K: Hashable]:
    """One bucket per key.

    Beyond `keys_max`, the least recently used is dropped: it is likely full.
    """

    def __init__(self, per_s: float, burst: float, keys_max: int) -> None:
        self._per_s = per_s
        self._burst = burst
        self._keys_max = keys_max
        self._buckets: dict[K, TokenBucket] = {}

    def __len__(self) -> int:
        return len(self._buckets)

    def take(self, key: K, now: float, count: float = 1) -> bool:
        """Take `count` tokens from the key's bucket, as `TokenBucket.take` does."""
        bucket = self._buckets.get(key) or TokenBucket(self._per_s, self._burst)
        remember(self._buckets, key, bucket, self._keys_max)
        return bucket.take(now, count)
