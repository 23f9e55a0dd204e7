"""What a large model costs a training loop before its first step, in `shared` and in `close`."""

import json
import math
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.learning.files import stash
from p2pnode.loop.link.joining import JOIN_VARIABLE
from p2pnode.protocols.encoding.streamed import StreamedModel
from tests.support.large_loop import MODEL_BYTES, large_model
from tests.support.processes import environment
from tests.support.sites import ALONE, Site


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("has_same_weights", [pytest.param(True, marks=pytest.mark.quality), False])
def test_a_newcomer_needs_three_copies_at_most_and_fetches_only_weights_that_it_lacks(
    has_same_weights: bool, tmp_path: Path
) -> None:
    directory = tmp_path / "newcomer"
    seed = 0 if has_same_weights else 1
    with p2pnode.join(
        large_model(0), steps=math.inf, data_dir=tmp_path / "creator", config=ALONE
    ) as creator:
        done = subprocess.run(
            [sys.executable, "-m", "tests.support.large_loop", directory, str(seed)],
            env={**environment(), JOIN_VARIABLE: creator.invite()},
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        creator.close()

    copies = {name: size / MODEL_BYTES for name, size in json.loads(done.stdout).items()}
    assert copies["written_by_node"] == pytest.approx(0 if has_same_weights else 1, abs=0.1)
    assert 0.9 < copies["written_in_join"] < 1.1
    assert 2 < copies["peak_in_join"] <= copies["peak_in_shared"] < 3, copies
    assert copies["peak_in_close"] < 4, copies  # Constant costs are large at this size.


@pytest.mark.parametrize("has_room", [True, False])
def test_stash_is_unaffected_by_later_changes(
    has_room: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stash, "IN_MEMORY_BYTES_MAX", 0)
    model = {"weight": torch.randn(3, 5).bfloat16().T, "bias": torch.randn(7)}
    expected = {name: value.clone() for name, value in model.items()}
    copy = stash.stash(model, tmp_path if has_room else tmp_path / "missing")
    for value in model.values():
        value.zero_()
    torch.testing.assert_close(dict(copy), expected, rtol=0, atol=0)
    assert isinstance(copy, StreamedModel) == has_room
    assert not list(tmp_path.iterdir())


@pytest.mark.long
def test_shared_restores_tied_weights_from_a_file(
    ann: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stash, "IN_MEMORY_BYTES_MAX", 0)
    words = nn.Embedding(9, 4)
    head = nn.Linear(4, 9)
    head.weight = words.weight
    model = nn.Sequential(words, head, nn.BatchNorm1d(9))
    expected = {name: value.clone() for name, value in model.state_dict().items()}
    with ann.join(math.inf, model) as swarm, swarm.shared():
        for value in model.state_dict().values():
            value.add_(1)
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)
