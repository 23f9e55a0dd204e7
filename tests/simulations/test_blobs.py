"""The blob cache stores each model once, and spills older models to disk."""

import gc

import pytest

from p2pnode.protocols.wire.merkle import CHUNK_BYTES, Tree
from p2pnode.simulations.environment import blobs
from p2pnode.simulations.environment.blobs import BlobCache


def test_older_blobs_are_spilled_and_read_back(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(blobs, "MEMORY_BYTES", 3000)
    blob_cache = BlobCache()
    contents = [bytes([index]) * 1000 for index in range(10)]
    kept = [blob_cache.add(data, Tree.of(data)) for data in contents]
    assert [not blob._data for blob in kept] == [True] * 7 + [False] * 3
    assert [blob.data for blob in kept] == contents
    assert [blob.has_chunk(0, memoryview(contents[0])) for blob in kept] == [True] + [False] * 9
    assert [blob.has(bytes([9]) * 64, 936) for blob in kept] == [False] * 9 + [True]
    assert blob_cache.add(contents[0], Tree.of(contents[0])) is kept[0]
    del kept[2]
    gc.collect()
    # This spills another blob into the slot that was just freed.
    more = blob_cache.add(b"more" * 250, Tree.of(b"more" * 250))
    assert blob_cache._spool is not None
    assert blob_cache._spool._end == 7000
    assert [blob.data for blob in (*kept, more)] == [*contents[:2], *contents[3:], b"more" * 250]


def test_only_chunks_of_unknown_blobs_are_hashed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    blob_cache = BlobCache()
    data = bytes(range(256)) * 2000
    kept = blob_cache.add(data, Tree.of(data))
    digest = kept.tree.digest
    second = data[CHUNK_BYTES:]
    monkeypatch.setattr(blobs, "leaf", lambda chunk: b"hashed")
    assert blob_cache.leaf_of(digest, 1, memoryview(second)) == kept.tree.levels[0][1]
    others = [
        (digest, 0, second),
        (digest, 1, second[:-1]),
        (digest, 1, second[:-1] + b"x"),
        (Tree.of(b"").digest, 1, second),
    ]
    assert all(blob_cache.leaf_of(*other) == b"hashed" for other in others)  # type: ignore[arg-type]
