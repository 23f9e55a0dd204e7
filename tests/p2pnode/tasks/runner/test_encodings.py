"""Training sessions that send their models in a lossy encoding."""

from functools import partial
from pathlib import Path

import pytest
import torch

from p2pnode.protocols.encoding import AUTO, ENCODINGS, PLAIN, encoding_named, settled
from p2pnode.protocols.encoding.tensors import state_of
from tests.support.learners import blob, make_session, merge_blobs


@pytest.mark.parametrize(
    ("mode", "name"), [("models", "int8"), ("sparse", PLAIN), ("scalars", PLAIN)]
)
def test_auto_encoding_compresses_only_in_models_mode(mode: str, name: str) -> None:
    assert settled(AUTO, mode) == name
    assert settled(PLAIN, mode) == PLAIN


@pytest.mark.parametrize("encoding", [name for name in ENCODINGS if name != PLAIN])
def test_encoded_models_merge_without_changing_the_sender(tmp_path: Path, encoding: str) -> None:
    start = partial(make_session, shard_count=2, merge="Mean", encoding=encoding)
    first, second = (start(tmp_path / str(index), shard_index=index) for index in (0, 1))
    plain = start(tmp_path / "plain", encoding=PLAIN)
    assert (
        first.ready().schema_digest == second.ready().schema_digest != plain.ready().schema_digest
    )
    for node in (first, second, plain):
        trained = node.train(20)
        path = node.offered.directory / trained.digest.hex()
        assert path.stat().st_size == trained.size <= node.ready().size_max
    local_state = state_of(first.local.model)
    exact = state_of(plain.local.model)
    assert all(torch.equal(local_state[name], exact[name]) for name in exact), (
        "sending a model doesn't change it"
    )

    sent = encoding_named(encoding).decode(second.offered.schema, blob(second)[1].read_bytes())
    expected = {name: (value + sent[name]) / 2 for name, value in local_state.items()}
    merged = merge_blobs(first, 1.0, [(*blob(second), 1.0)])
    assert merged.kept, merged
    assert merged.faults == ()
    assert all(
        torch.allclose(value, expected[name], atol=1e-6)
        for name, value in state_of(first.local.model).items()
    )

    again = start(tmp_path / "0", at=(blob(first)[1], 20))
    assert again.offered.tree.digest == first.offered.tree.digest, (
        "a replacement process resumes from the bytes that peers know"
    )
