"""A table model predicts the same in every later version, and a damaged one predicts nothing."""

import json

import numpy as np
import pytest

pytest.importorskip("pandas")
pytest.importorskip("lightgbm")

from p2pnode import predict_table
from p2pnode.errors import ErrorCode
from p2pnode.formats import TABLE_MODEL
from p2pnode.recipes.manifest import MANIFEST_FILE
from tests.support.errors import raises
from tests.support.specimens import current, specimens

pytestmark = pytest.mark.long  # CI installs the extra only for the long tests.


@pytest.mark.parametrize("specimen", specimens("table-*"), ids=str)
def test_predicts_what_its_own_version_has_predicted(tmp_path, specimen):
    place = specimen.unpack(tmp_path)
    member = specimen.members["ann"]
    rows = place / member["rows"]
    results = {
        "local": predict_table(place / "ann", rows),
        "shared": predict_table(place / "ann", rows, shared=True),
        "alone": predict_table(place / "ann/alone", rows),
    }
    for name, expected in json.loads((place / member["predictions"]).read_bytes()).items():
        found = results[name]
        assert list(found.classes or ()) == list(expected["classes"] or ())
        if found.classes:
            assert list(found.predictions) == expected["predictions"]
            np.testing.assert_allclose(found.probabilities, expected["probabilities"], atol=1e-6)
        else:
            np.testing.assert_allclose(found.predictions, expected["predictions"], rtol=1e-5)


@pytest.fixture
def model(tmp_path):
    return current("table-regression").unpack(tmp_path) / "ann"


@pytest.fixture
def rows(model):
    return model.parent / current("table-regression").members["ann"]["rows"]


def test_the_current_specimen_has_the_current_version(model):
    assert json.loads((model / MANIFEST_FILE).read_bytes())["version"] == TABLE_MODEL.version


@pytest.mark.parametrize("name", ["model.safetensors", "local.safetensors"])
def test_refuses_weights_with_a_flipped_bit(model, rows, name):
    data = bytearray((model / name).read_bytes())
    data[-1] ^= 1
    (model / name).write_bytes(data)
    with raises(ErrorCode.UNREADABLE_FILE) as caught:
        predict_table(model, rows, shared=name == "model.safetensors")
    caught.match(f"{name} is damaged")


def test_refuses_other_figures_in_the_preprocessing_but_not_other_line_ends(model, rows):
    path = model / "preprocessing.json"
    expected = predict_table(model, rows).predictions
    path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))
    assert predict_table(model, rows).predictions == expected
    path.write_bytes(path.read_bytes().replace(b"7", b"6"))
    with raises(ErrorCode.UNREADABLE_FILE):
        predict_table(model, rows)


def test_refuses_a_newer_model_as_such(model, rows):
    (model / MANIFEST_FILE).write_text(json.dumps({"version": TABLE_MODEL.version + 1}), "utf-8")
    with raises(ErrorCode.NEWER_VERSION):
        predict_table(model, rows)
