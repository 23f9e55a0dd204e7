"""Images as a modality of `p2pnode train`: files, classes, backbones and the ONNX model."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

pytest.importorskip("pandas")
pytest.importorskip("onnxruntime")

import onnxruntime
from PIL import Image

import p2pnode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.images.backbone import MODEL_TYPES
from p2pnode.recipes.images.files import read_image
from p2pnode.recipes.images.modality import Images, LocalImages
from p2pnode.recipes.images.model import ImageDescription
from p2pnode.recipes.model_files import ModelSource
from p2pnode.recipes.supervised.optimization import train_alone
from p2pnode.recipes.supervised.result import ModelCard, write_result
from tests.support.images import write_backbone, write_colors

pytestmark = pytest.mark.long


@pytest.fixture
def modality(tmp_path: Path) -> Images:
    return Images(write_backbone(tmp_path / "backbone"), tmp_path / "node", lambda source: None)


@pytest.fixture
def ours(tmp_path: Path) -> Path:
    return write_colors(tmp_path / "ours", "red", "blue")


def describe(modality: Images, data: LocalImages) -> ImageDescription:
    values, count = data.statistics()
    totals = {name: torch.tensor(value) for name, value in values.items()}
    return modality.describe(data.schema(), totals, count)


def code_of(call: Callable[[], object]) -> ErrorCode:
    with pytest.raises(ConfigError) as caught:
        call()
    return caught.value.code


@pytest.mark.parametrize("model_type", MODEL_TYPES)
def test_onnxruntime_predicts_like_predict_images(
    modality: Images, ours: Path, tmp_path: Path, model_type: str
) -> None:
    modality = replace(modality, backbone=write_backbone(tmp_path / model_type, model_type))
    data = modality.read(ours, None, seed=0)
    description = describe(modality, data)
    model = train_alone(description, *data.tensors(description), seed=0)
    write_result(tmp_path / "model", description, model, ModelCard(["ann"], 1, [], "digest"))

    new = write_colors(tmp_path / "new", "red", "blue", "purple", count=3)
    (new / "red/patient").mkdir()
    (new / "red/0.png").rename(new / "red/patient/0.png")
    result = p2pnode.predict_images(tmp_path / "model", new)
    assert (result.labeled, result.metrics["accuracy"]) == (6, 1.0)
    exported = (tmp_path / "model/model.onnx").read_bytes()
    assert b"site-packages" not in exported
    session = onnxruntime.InferenceSession(exported)
    outputs = [session.run(None, {"image": read_image(path)}) for path in result.files]
    assert [str(name) for name, _ in outputs] == result.predictions
    np.testing.assert_allclose([row for _, row in outputs], result.probabilities, atol=1e-4)


@pytest.mark.parametrize(
    ("name", "length"), [("red/empty.png", 0), ("red/cut.png", 300), ("no-class.png", None)]
)
def test_names_an_unusable_image(
    modality: Images, ours: Path, name: str, length: int | None
) -> None:
    (ours / name).write_bytes((ours / "red/0.png").read_bytes()[:length])
    with pytest.raises(ConfigError) as caught:
        modality.read(ours, None, seed=0)
    assert (caught.value.code, caught.value.subject) == (ErrorCode.INVALID_IMAGES, str(ours / name))


@pytest.mark.parametrize("splits", [("train", "test"), ("seg_train", "seg_test", "extra")])
def test_refuses_splits_as_classes(
    modality: Images, tmp_path: Path, splits: tuple[str, ...]
) -> None:
    for split in splits:
        write_colors(tmp_path / "all" / split, "red", "blue", count=5)
    code = code_of(lambda: modality.read(tmp_path / "all", None, seed=0))
    assert code is ErrorCode.INVALID_IMAGES


def test_reports_and_skips_copies_and_other_files(modality: Images, ours: Path) -> None:
    shutil.copy(ours / "red/0.png", ours / "red/copy.png")
    (ours / "red/notes.txt").touch()
    (ours / "red/._0.png").touch()
    (ours / "red/loop").symlink_to(ours)
    data = modality.read(ours, None, seed=0)
    assert len(data.notices) == 2
    assert sum(map(len, data.tensors(describe(modality, data)))) == 20


def test_reads_16_bit_and_rotated_images(tmp_path: Path) -> None:
    Image.fromarray(np.array([[1000, 1200, 2000]], dtype=np.uint16)).save(tmp_path / "xray.png")
    assert read_image(tmp_path / "xray.png")[0, :, 0].tolist() == [0, 51, 255]
    exif = Image.Exif()
    exif[0x0112] = 6  # The orientation.
    Image.new("RGB", (8, 4)).save(tmp_path / "phone.jpg", exif=exif)
    assert read_image(tmp_path / "phone.jpg").shape == (8, 4, 3)


def test_images_keep_their_role_when_others_are_removed_or_relabeled(
    modality: Images, ours: Path
) -> None:
    description = describe(modality, modality.read(ours, None, seed=0))

    def split() -> list[set[tuple[float, ...]]]:
        parts = modality.read(ours, None, seed=0).tensors(description)
        return [set(map(tuple, part.inputs.tolist())) for part in parts]

    trained, held_out = split()
    assert held_out
    for number in range(8):
        (ours / f"red/{number}.png").replace(ours / f"blue/{number}.png")
        training, validation = split()
        assert training <= trained
        assert validation <= held_out


def test_rare_class_is_not_published(modality: Images, ours: Path) -> None:
    data = modality.read(write_colors(ours, "green", count=3), None, seed=0)
    assert set(data.statistics()[0]) == {"features", "squares", "count red", "count blue"}


def test_creator_trains_without_its_rare_class(modality: Images, ours: Path) -> None:
    data = modality.read(write_colors(ours, "green", count=4), None, seed=0)
    description = describe(modality, data)
    assert len(data.notices) == len(data.check(description)) == 1
    assert sum(map(len, data.tensors(description))) == 20


def test_leaves_out_an_image_with_two_classes(modality: Images, ours: Path) -> None:
    shutil.copy(ours / "red/0.png", ours / "blue/misfiled.png")
    data = modality.read(ours, None, seed=0)
    assert sum(map(len, data.tensors(describe(modality, data)))) == 19


def test_refuses_a_late_members_new_class(modality: Images, ours: Path, tmp_path: Path) -> None:
    data = modality.read(ours, None, seed=0)
    late = modality.read(write_colors(tmp_path / "late", "green"), data.schema(), seed=0)
    assert code_of(lambda: late.check(describe(modality, data))) is ErrorCode.UNKNOWN_CLASS


def test_guest_confirms_and_encodes_only_once(modality: Images, ours: Path) -> None:
    schema = modality.read(ours, None, seed=0).schema()
    asked: list[ModelSource] = []
    guest = replace(modality, backbone=None, confirm=asked.append)
    first = guest.read(ours, schema, seed=0).statistics()
    resumed = guest.read(ours, schema, seed=0)
    shutil.rmtree(ours)
    assert resumed.statistics() == first
    assert [source.name for source in asked] == [modality.backbone]


def test_refuses_other_weights(modality: Images, ours: Path, tmp_path: Path) -> None:
    schema = modality.read(ours, None, seed=0).schema()
    schema["backbone"]["name"] = write_backbone(tmp_path / "other", seed=1)
    assert code_of(modality.read(ours, schema, seed=0).statistics) is ErrorCode.UNUSABLE_BASE_MODEL


def test_refuses_a_backbone_that_names_a_pickle(modality: Images, ours: Path) -> None:
    config = Path(str(modality.backbone), "config.json")
    settings = json.loads(config.read_text()) | {"transformers_weights": "adapter_model.bin"}
    config.write_text(json.dumps(settings))
    assert code_of(lambda: modality.read(ours, None, seed=0)) is ErrorCode.UNSAFE_BASE_MODEL


def test_refuses_malformed_descriptions(modality: Images, ours: Path) -> None:
    data = modality.read(ours, None, seed=0)
    valid = describe(modality, data).to_json()
    for change in (
        {"classes": ["red"]},
        {"classes": ["red", "\x1b[2J"]},
        {"mean": [0.0]},
        {"mean": [float("nan")] * 16},
        {"deviation": 0},
        {"backbone": valid["backbone"] | {"features": 1 << 30}},
        {"backbone": valid["backbone"] | {"name": "not/confirmed"}},
    ):
        with pytest.raises(ConfigError) as caught:
            data.check(modality.parse(valid | change))
        assert caught.value.code is ErrorCode.INVALID_DESCRIPTION
