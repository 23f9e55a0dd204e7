"""examples/sentiment.py: its errors, its agreement with BERT, and that it learns."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import normalize

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, log_id
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard, Task
from tests.support.errors import raises
from tests.support.sentiment import minilm, sentiment

PRAISE = "an utterly charming film , warm and wise ."
BLAME = "a tedious mess that bores from its first minute on ."


@pytest.fixture
def hub() -> None:
    """Skip unless the language model is cached or can be downloaded."""
    try:
        minilm.pretrained()
    except ConfigError as error:
        pytest.skip(str(error))


def with_model(test: Any) -> Any:
    """Mark as long, because the hub's client is installed only for the long tests."""
    return pytest.mark.long(pytest.mark.usefixtures("hub")(test))


def needs_sentences() -> None:
    """Skip unless the real files are available. Tests never download them."""
    if not (Path(os.environ.get("P2PNODE_DATA", "")) / "text/rt-polarity.pos").is_file():
        pytest.skip("needs text/rt-polarity.pos and .neg in P2PNODE_DATA")


@pytest.fixture(autouse=True)
def fresh() -> None:
    """Clear whatever earlier tests have cached."""
    for remembers in (minilm._file, sentiment._language_model):
        remembers.cache_clear()


@pytest.mark.parametrize(
    ("missing", "act"),
    [("huggingface_hub", sentiment.Top), ("tokenizers", lambda: minilm.tokenize(["a"]))],
)
def test_reports_a_missing_package(
    missing: str, act: Callable[[], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, missing, None)  # as if it weren't installed
    with raises(ErrorCode.MISSING_PACKAGE, missing):
        act()


@with_model
def test_tokens_are_those_of_bert() -> None:
    """IDs match BERT's published vocabulary. Long input is truncated but keeps its end token."""
    tokens = minilm.tokenize(["A great movie .", "word " * 100])
    assert tokens.shape == (2, minilm.TOKENS_MAX)
    assert tokens[0].tolist() == [101, 1037, 2307, 3185, 1012, 102] + [minilm.PADDING] * (
        minilm.TOKENS_MAX - 6
    )
    assert tokens[1, -2:].tolist() == [2773, 102]


@with_model
def test_model_outputs_match_bert() -> None:
    """Compares a mixed-length batch with transformers, and checks the published similarities."""
    bert = (
        pytest.importorskip("transformers")
        .BertModel.from_pretrained(minilm.REPOSITORY, revision=minilm.REVISION)
        .eval()
    )
    tokens = minilm.tokenize([PRAISE, BLAME, "mixed .", PRAISE + " " + BLAME])
    with torch.no_grad():
        for row, found in zip(tokens, minilm.mean_pool(minilm.pretrained()(tokens)), strict=True):
            assert torch.allclose(
                found,
                bert(row[row != minilm.PADDING][None]).last_hidden_state[0].mean(0),
                atol=2e-5,
            )
        texts = [
            "That is a happy person",
            "That is a happy dog",
            "That is a very happy person",
            "Today is a sunny day",
        ]
        vectors = normalize(minilm.mean_pool(minilm.pretrained()(minilm.tokenize(texts))))
    assert (vectors[1:] @ vectors[0]).tolist() == pytest.approx([0.695, 0.943, 0.257], abs=1e-3)


@with_model
def test_a_damaged_file_is_downloaded_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    minilm._file.cache_clear()
    path = minilm._file("tokenizer.json")
    assert tmp_path in path.parents
    path.resolve().write_text("half")
    minilm._file.cache_clear()
    assert minilm._file("tokenizer.json").stat().st_size > 100_000


@pytest.mark.long  # CI installs huggingface_hub only for the long tests.
def test_reports_a_failed_download(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("huggingface_hub")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with raises(ErrorCode.DOWNLOAD_FAILED, "model.safetensors"):
        minilm.pretrained()


def compute_head() -> torch.Tensor:
    """Compute the initial head, as stored in `sentiment.safetensors`.

    It is the difference between positive and negative sentences: shape (384,), int8, in units of
    HEAD_UNIT.
    """
    scale = 4.0  # of its logits, where the untrained loss is lowest; measured at 2, 4, 6, 10
    with torch.no_grad():
        praise, blame = torch.nn.functional.normalize(
            minilm.mean_pool(
                minilm.pretrained()(minilm.tokenize(["a great movie .", "a terrible movie ."]))
            )
        )
    return torch.round((praise - blame) * (scale / 2 / sentiment.HEAD_UNIT)).to(torch.int8)


@with_model
def test_stored_head_matches_the_computed_head() -> None:
    """Allows a difference of one unit.

    Machines differ in the last bits of a float, which is why all nodes start from a file.
    """
    stored = sentiment.Top().head.weight[1] * sentiment.HEAD_GAIN / sentiment.HEAD_UNIT
    assert (stored - compute_head()).abs().max() <= 1
    assert stored.abs().max() > 20


@with_model
def test_top_layers_on_frozen_blocks_equal_the_whole_model() -> None:
    data = sentiment.Sentences([PRAISE, BLAME], torch.tensor([1, 0]))
    whole = minilm.pretrained()
    with torch.no_grad():
        scores = sentiment.Top().eval()(Samples(data, torch.device("cpu")).take([0, 1])[0])
        praise = (
            minilm.mean_pool(whole(minilm.tokenize([PRAISE, BLAME])))
            @ sentiment.Top().head.weight[1]
            * sentiment.HEAD_GAIN
        )
    # The frozen blocks' outputs are stored in half precision.
    assert torch.allclose(scores[:, 1], praise, atol=5e-3)
    assert torch.equal(scores[:, 0], -scores[:, 1])
    assert scores.argmax(1).tolist() == [1, 0]  # accurate before any training


def the_task(monkeypatch: pytest.MonkeyPatch, shard: Shard) -> Task:
    """The real task, with few validation sentences because each runs through the language model."""
    needs_sentences()
    monkeypatch.setattr(sentiment, "TEST_SAMPLES", 32)
    sentiment._test_data.cache_clear()
    task = make(sentiment.make_task, shard, 0)
    sentiment._test_data.cache_clear()
    return task


@with_model
def test_shards_cover_all_sentences(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks = [the_task(monkeypatch, Shard(index, 4, 0, 0.3)) for index in range(4)]
    assert sum(len(task.train_data) for task in tasks) == 2 * 5331 - 32
    assert len(tasks[0].test_data) == 32
    state = tasks[0].model.state_dict()
    assert all(
        torch.equal(state[name], value) for name, value in tasks[1].model.state_dict().items()
    )
    # Frozen tensors are not sent.
    assert sum(value.numel() for value in state.values()) == 1_775_234


@with_model
def test_learns_by_gradients_and_by_scalars(monkeypatch: pytest.MonkeyPatch) -> None:
    """Trains with gradients on a batch of the shard first, where learning is certain.

    Then two nodes apply the same entries, and must get identical bits.
    """
    task, other = (the_task(monkeypatch, Shard(0, 40, 0, None)) for _ in range(2))
    inputs, targets, _ = Samples(task.train_data, torch.device("cpu")).take(range(32))
    assert task.scalars is not None
    nodes = [
        SpsaModel(of.model, task.scalars, bytes(16), log_id(PeerId(bytes(32)), 0))
        for of in (task, other)
    ]
    at_start = nodes[0].digest
    for step in range(2):
        gradient = nodes[0].probe(step, lambda: task.loss(task.model(inputs), targets))
        assert 0 < abs(gradient) < 100
        span = EntryRange(nodes[0].log, step, task.scalars.encode(gradient))
        assert [node.add(span) for node in nodes] == [1, 1]
    assert nodes[0].digest == nodes[1].digest != at_start
    optimizer = task.optimizer(task.model.parameters())
    losses = []
    for _ in range(8):
        optimizer.zero_grad()
        losses.append(task.loss(task.model(inputs), targets))
        losses[-1].backward()
        optimizer.step()
    assert losses[-1] < 0.8 * losses[0]
