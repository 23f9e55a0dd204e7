"""Token buckets allow a burst and then a steady rate, separately for each key."""

from p2pnode.protocols.api.token_buckets import TokenBucket, TokenBuckets


def test_allows_a_burst_and_then_the_steady_rate() -> None:
    bucket = TokenBucket(per_s=2.0, burst=3)
    assert [bucket.take(100.0) for _ in range(4)] == [True, True, True, False]
    assert [bucket.take(now) for now in (100.4, 100.5, 100.6, 101.0)] == [False, True, False, True]
    assert [bucket.take(1000.0) for _ in range(4)] == [True, True, True, False], (
        "a long idle time refills only one burst"
    )


def test_several_tokens_are_taken_at_once_or_not_at_all() -> None:
    bucket = TokenBucket(per_s=1.0, burst=10)
    assert [bucket.take(0.0, 8), bucket.take(0.0, 3), bucket.take(0.0, 2)] == [True, False, True]


def test_each_key_has_a_bucket_and_the_table_a_limit() -> None:
    buckets = TokenBuckets[str](per_s=0.001, burst=1, keys_max=2)
    assert [buckets.take(key, 0.0) for key in "abab"] == [True, True, False, False]
    assert buckets.take("c", 0.0)
    assert len(buckets) == 2
    assert not buckets.take("b", 0.0)
    assert buckets.take("a", 0.0), "an evicted key has a full bucket"
