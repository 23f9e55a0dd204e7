"""The loader and its scenarios, on local Parquet files with the columns of the real data sets."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

import p2pnode
from p2pnode import ErrorCode, Shard, huggingface_task
from tests.support.errors import raises

pytestmark = pytest.mark.third_party


@pytest.fixture
def datasets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    module = pytest.importorskip("datasets")
    monkeypatch.setattr(module.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.chdir(tmp_path)  # A directory takes precedence over a name on the Hub.
    return module


def write_images(datasets: Any, file: str, shape: tuple[int, ...], *names: str) -> None:
    """Write dark and bright images by 150 writers, under these names of the columns."""
    rng = np.random.default_rng(0)
    labels = rng.integers(2, size=900).tolist()
    images = [Image.fromarray(rng.integers(50, size=shape, dtype="u1") + 200 * y) for y in labels]
    writers = [f"f{index % 150:04}" for index in range(900)]
    table = datasets.Dataset.from_dict(dict(zip(names, (images, labels, writers), strict=False)))
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    table.cast_column(names[1], datasets.ClassLabel(names=["dark", "bright"])).to_parquet(file)


def test_cifar10_scenario_learns(datasets: Any) -> None:
    for split in ("train", "test"):
        write_images(datasets, f"uoft-cs/cifar10/{split}.parquet", (32, 32, 3), "img", "label")
    [run] = p2pnode.simulate(scenario="cifar10", nodes=2, alpha=10, epochs=8).runs["cifar10"]
    assert run.test_samples == 900
    assert run.series[-1].accuracy_min > 0.95


def test_femnist_scenario_holds_out_a_tenth_of_its_writers_images(datasets: Any) -> None:
    columns = ("image", "character", "writer_id")
    write_images(datasets, "flwrlabs/femnist/train.parquet", (28, 28), *columns)
    [run] = p2pnode.simulate(scenario="femnist", nodes=2, seconds=14).runs["femnist"]
    assert run.test_samples == 60
    assert run.series[-1].accuracy_min > 0.95


@pytest.fixture
def table(datasets: Any, tmp_path: Path) -> dict[str, Any]:
    rows = [{"x": [i % 4, i % 3], "kind": "abc"[i % 3], "site": i % 4} for i in range(80)]
    datasets.Dataset.from_list(rows).save_to_disk(tmp_path / "table")
    return {"path": tmp_path / "table", "inputs": "x", "label": "kind", "owner": "site"}


def test_nodes_get_whole_owners_and_share_the_test_data(table: dict[str, Any]) -> None:
    tasks = [huggingface_task(Shard(index, 4), **table) for index in range(4)]
    assert sorted(task.train_data[0][:, 0].unique().item() for task in tasks) == [0, 1, 2, 3]
    assert tasks[0].test_data[0] is tasks[1].test_data[0]
    assert tasks[0].classes == ["a", "b", "c"]
    for inputs, labels in (tasks[0].train_data, tasks[0].test_data):
        assert inputs[:, 1].tolist() == labels.tolist()


@pytest.mark.parametrize("argument", ["inputs", "label", "owner"])
def test_a_wrong_column_lists_the_right_ones(table: dict[str, Any], argument: str) -> None:
    with pytest.raises(p2pnode.ConfigError, match="x, kind, site"):
        huggingface_task(Shard(), **table | {argument: "y"})


@pytest.mark.parametrize("change", [{"inputs": "kind"}, {"label": "x"}, {"owners_max": 0}])
def test_refuses_an_unsuitable_argument(table: dict[str, Any], change: dict[str, Any]) -> None:
    with raises(ErrorCode.INVALID_VALUE):
        huggingface_task(Shard(), **table | change)


def test_refuses_splits_that_number_their_classes_differently(datasets: Any) -> None:
    splits = datasets.DatasetDict()
    for name, kinds in {"train": "abc", "test": "bc"}.items():
        splits[name] = datasets.Dataset.from_list([{"x": 0.0, "kind": each} for each in kinds])
    splits.class_encode_column("kind").save_to_disk("unlike")
    with raises(ErrorCode.INVALID_VALUE, "label"):
        huggingface_task(Shard(), path="unlike", inputs="x", label="kind")
