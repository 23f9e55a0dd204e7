"""A refusal names the frozen tensors that differ, and other quantized bytes only give a warning."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from p2pnode.errors import ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files.initial_frozen import (
    CHECKPOINT_HINT,
    ENTRY_LENGTH_MAX,
    HEADER_KEY,
    QUANTIZATION_HINT,
    SEED_HINT,
    describe_frozen_mismatch,
    frozen_entries,
    quantization_warnings,
)
from p2pnode.protocols.encoding.frozen import summarize_frozen
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.storage.safetensors import write_tensors
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from tests.support.errors import raises
from tests.support.sites import Captured, Site


def build(
    *, checkpoint: int = 0, seed: int = 0, rounding: int = 0, dtype: torch.dtype = torch.uint8
) -> nn.Module:
    """Return a head with a pretrained base, a quantized tensor and a random pooler."""
    model = nn.Linear(8, 2)
    model.packed = nn.Parameter((torch.arange(64) + rounding).to(dtype), requires_grad=False)
    torch.manual_seed(checkpoint)
    model.base = nn.GRUCell(8, 8).requires_grad_(False)
    torch.manual_seed(seed)
    model.pooler = nn.Linear(8, 8, bias=False).requires_grad_(False)
    return model


@pytest.mark.long
@pytest.mark.parametrize(
    ("difference", "name", "hint"),
    [
        ({"dtype": torch.float32}, "packed", QUANTIZATION_HINT),
        ({"seed": 1}, "pooler.weight", SEED_HINT),
        ({"checkpoint": 1}, "base.bias_hh", CHECKPOINT_HINT),
    ],
    ids=["quantization", "seed", "checkpoint"],
)
def test_refusal_names_the_tensor_and_its_first_hint_works(
    difference: dict[str, Any], name: str, hint: str, ann: Site, bob: Site
) -> None:
    creator = ann.join(math.inf, build())
    with raises(ErrorCode.MODEL_MISMATCH) as caught:
        bob.join(math.inf, build(**difference))
    line, first_hint, *_ = str(caught.value).splitlines()
    assert repr(name) in line
    assert first_hint.endswith(hint)
    assert bob.join(math.inf, build()).run.id == creator.run.id


@pytest.mark.long
def test_refused_model_can_start_a_run_with_another_name(ann: Site, bob: Site) -> None:
    creator = ann.join(math.inf, build())
    with raises(ErrorCode.MODEL_MISMATCH):
        bob.join(math.inf, build(seed=1))
    assert bob.join(math.inf, build(seed=1), run="other").run.id != creator.run.id


@pytest.mark.long
@pytest.mark.parametrize(("rounding", "warnings"), [(0, 0), (1, 1)])
def test_loop_with_other_quantized_bytes_joins_with_one_warning(
    rounding: int, warnings: int, ann: Site, bob: Site, capsys: Captured
) -> None:
    creator = ann.join(math.inf, build())
    assert bob.join(math.inf, build(rounding=rounding)).run.id == creator.run.id
    assert capsys.readouterr().err.count("'packed'") == warnings


def make_task(shard: Shard) -> Task:
    data = torch.randn(200, 8), torch.randint(2, (200,))
    model = build(rounding=shard.index, seed=shard.index // 2)
    return Task(model, data, data, cross_entropy, lambda values: torch.optim.SGD(values, 0.1))


def test_task_is_warned_of_quantized_bytes_and_refused_for_other_values(tmp_path: Path) -> None:
    def start(site: int) -> TaskSession:
        settings = TrainerSettings(
            f"{__name__}:make_task",
            shard_index=site,
            shard_count=3,
            mode="sparse",
            swarm=bytes(16),
            author=bytes(32),
            is_invited=True,
        )
        return TaskSession(settings, tmp_path / "blobs")

    (tmp_path / "blobs").mkdir()
    assert not start(0).warnings
    [warning] = start(1).warnings
    assert "'packed'" in warning
    with raises(ErrorCode.MODEL_MISMATCH) as caught:
        start(2)
    assert "'pooler.weight'" in str(caught.value)


def test_header_is_the_same_in_any_precision() -> None:
    entries = frozen_entries(summarize_frozen(build()))
    assert frozen_entries(summarize_frozen(build().bfloat16())) == entries


@pytest.mark.parametrize(
    "entry",
    ["", "[" * 100_000, '{"packed": [1, 2]}', "\ud800", "{}" + " " * ENTRY_LENGTH_MAX],
    ids=["empty", "nested", "numbers", "surrogate", "too long"],
)
def test_invalid_summaries_are_ignored(entry: str, tmp_path: Path) -> None:
    path = tmp_path / INITIAL_WEIGHTS_FILE
    write_tensors(path, [], {HEADER_KEY: entry})
    frozen = summarize_frozen(build())
    assert describe_frozen_mismatch(path, frozen) is None
    assert not quantization_warnings(tmp_path, frozen)


def test_malicious_names_give_a_short_printable_message(tmp_path: Path) -> None:
    path = tmp_path / INITIAL_WEIGHTS_FILE
    hashes = {f"\x1b\n{number}" + "x" * 5000: ["", ""] for number in range(100)}
    write_tensors(path, [], {HEADER_KEY: json.dumps(hashes)})
    mismatch = describe_frozen_mismatch(path, {})
    assert mismatch is not None
    line, _ = mismatch
    assert line.isprintable()
    assert len(line) < 2000
