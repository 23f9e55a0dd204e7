"""`p2pnode export model.onnx` writes a model that answers in onnxruntime as the node does."""

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

import p2pnode
from p2pnode import BackgroundNode, Config, SampleBuffer, Shard, SubspaceAdapter, Task
from p2pnode.errors import ErrorCode
from p2pnode.tasks.onnx_export import write_onnx
from tests.support.commands import command
from tests.support.errors import printed_code, raises
from tests.support.tasks import a_task
from tests.support.waiting import wait_for

pytestmark = pytest.mark.third_party

LOCAL: dict[str, Any] = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
INPUTS = np.random.default_rng(0).normal(size=(60, 4)).astype(np.float32)


@pytest.fixture(autouse=True)
def _needs_onnx() -> None:
    pytest.importorskip("onnxscript")
    pytest.importorskip("onnxruntime")


def run_onnx(path: Path, **inputs: Any) -> list[Any]:
    import onnxruntime

    return list(onnxruntime.InferenceSession(path).run(None, inputs))


def device_task(shard: Shard, *, width: int, shift: float = 0.0) -> Task:
    """Return a task with a random frozen layer, BatchNorm, dropout and a local head."""
    frozen = nn.Linear(4, width).requires_grad_(False)
    frozen.weight += shift
    layers = (nn.Linear(width, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 2 + shard.index))
    samples = SampleBuffer(torch.zeros(4), 0, capacity=100)
    return a_task(
        model=nn.Sequential(frozen, *layers),
        train_data=samples.train,
        test_data=samples.test,
        share=lambda name: not name.startswith("4."),
    )


def adapted_task(shard: Shard) -> Task:
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
    return a_task(model=model, adapter=SubspaceAdapter(["2"]))


def assert_exports(directory: Path, expected: Any) -> None:
    path = directory.with_suffix(".onnx")
    done = command("export", path, "--data-dir", directory, "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["inputs"] == {"inputs": ["batch", 4]}
    for size in (1, len(INPUTS)):
        [outputs] = run_onnx(path, inputs=INPUTS[:size])
        np.testing.assert_allclose(outputs, expected[:size], atol=1e-5)
    assert set(directory.parent.iterdir()) == {directory, path}


def assert_refuses(directory: Path, code: ErrorCode, *flags: str) -> None:
    before = set(directory.parent.iterdir())
    done = command("export", directory.with_name("no.onnx"), "--data-dir", directory, *flags)
    assert (done.returncode, printed_code(done.stderr)) == (2, code)
    assert set(directory.parent.iterdir()) == before


def settled_answers(node: BackgroundNode) -> Any:
    wait_for(lambda: node.status().steps > 20, "some steps")
    node.call(lambda inner: inner.pause(True))
    answers = [None]

    def is_settled() -> bool:
        answers.append(node.predict(INPUTS))
        return np.array_equal(answers[-1], answers[-2])

    wait_for(is_settled, "the end of the last round")
    return answers[-1]


@pytest.mark.parametrize("settings", [{}, {"mode": "models", "open": True}], ids=["sparse", "open"])
def test_exports_what_a_device_predicts_while_it_runs_and_afterward(
    settings: dict[str, Any], tmp_path: Path
) -> None:
    directory = tmp_path / "node"
    config = Config(data_dir=directory, swarm="fleet", threads=1, **LOCAL, **settings)
    config = replace(config, shard_index=1, shard_count=2)
    with BackgroundNode(config, partial(device_task, width=6)) as node:
        for row in INPUTS:
            node.add_sample(row, int(row[0] > 0))
        expected = settled_answers(node)
        assert_exports(directory, expected)
    assert_exports(directory, expected)

    others = ["width=7"] if config.open else ["width=7", "width=6, shift=0.3"]
    for arguments in others:
        task = f"{__name__}:device_task({arguments})"
        assert_refuses(directory, ErrorCode.MODEL_MISMATCH, "--task", task)


def test_exports_a_merged_adapter(tmp_path: Path) -> None:
    config = Config(data_dir=tmp_path / "node", mode="scalars", threads=1, **LOCAL)
    with BackgroundNode(config, adapted_task) as node:
        assert_exports(config.data_dir, settled_answers(node))


def test_the_model_of_a_script_needs_a_task(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "node"
    p2pnode.join(nn.Linear(4, 3), steps=1, data_dir=directory, config=LOCAL).close()
    assert_refuses(directory, ErrorCode.TASK_NOT_FOUND)
    monkeypatch.setitem(sys.modules, "onnxscript", None)
    assert_refuses(directory, ErrorCode.MISSING_PACKAGE)


class Tagger(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(9, 3)

    def forward(self, words: Tensor, mask: Tensor) -> dict[str, Tensor]:
        return {"logits": (self.embedding(words) * mask[..., None]).sum(1), "length": mask.sum(1)}


def pad(samples: list[Any]) -> tuple[Any, Any]:
    words = pad_sequence([inputs for inputs, _ in samples], batch_first=True)
    return {"words": words, "mask": words > 0}, torch.tensor([target for _, target in samples])


def test_named_and_padded_inputs_have_any_length(tmp_path: Path) -> None:
    data = [(torch.arange(1, length), 0) for length in (3, 5, 8)]
    task = a_task(model=Tagger(), train_data=data, collate=pad)
    signature = write_onnx(task, tmp_path / "model.onnx")
    assert list(signature["outputs"]) == ["logits", "length"]
    inputs, _ = pad(data)
    arrays = {name: value.numpy() for name, value in inputs.items()}
    logits, _ = run_onnx(tmp_path / "model.onnx", **arrays)
    np.testing.assert_allclose(logits, task.model(**inputs)["logits"].detach(), atol=1e-5)


class Branching(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input if input.sum() > 0 else -input)


class FixedBatch(nn.Linear):
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input.view(2, 4))


@pytest.mark.parametrize("kind", [Branching, FixedBatch])
def test_a_model_that_torch_cannot_export_leaves_no_file(
    kind: type[nn.Linear], tmp_path: Path
) -> None:
    with raises(ErrorCode.UNSUPPORTED_MODEL):
        write_onnx(a_task(model=kind(4, 3)), tmp_path / "model.onnx")
    assert not list(tmp_path.iterdir())
