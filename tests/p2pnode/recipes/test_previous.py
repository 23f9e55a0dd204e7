"""The copies of earlier models that `p2pnode train` keeps."""

from pathlib import Path

from p2pnode.recipes.manifest import write_manifest
from p2pnode.recipes.previous import PREVIOUS_MAX, keep_previous


def test_keeps_each_of_the_latest_models_once(tmp_path: Path) -> None:
    write_manifest(tmp_path, {})
    weights = tmp_path / "weights"
    for number in range(1, PREVIOUS_MAX + 3):
        weights.write_text(f"model {number}")
        for _ in range(2):
            keep_previous(tmp_path, [weights.name])
    kept = {path.parent.name: path.read_text() for path in tmp_path.glob("previous/*/weights")}
    assert kept == {str(number): f"model {number}" for number in range(3, PREVIOUS_MAX + 3)}


def test_keeps_a_new_blend_of_the_same_weights(tmp_path: Path) -> None:
    write_manifest(tmp_path, {})
    for name in ("weights", "blend"):
        (tmp_path / name).write_text(name)
        keep_previous(tmp_path, ["weights", "blend"])
    assert (tmp_path / "previous/2/blend").exists()
