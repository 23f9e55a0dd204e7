"""The digest of a file follows its code, and nothing else."""

from pathlib import Path

import pytest

from benchmarks.common.digests import code_digest


@pytest.mark.parametrize(
    ("name", "text", "reworded", "changed"),
    [
        (
            "rule.py",
            "def gain(): return 'a'",
            '"""A rule."""\n\n\ndef gain():\n    """The gain."""\n    return "a"  # Tuned.\n',
            "def gain(): return 'b'",
        ),
        ("fleet.toml", "nodes=4", "# A fleet.\nnodes = 4\n", "nodes=5"),
        ("pins.txt", "flwr==1", "# The rivals.\nflwr==1  # Flower\n", "flwr==2"),
    ],
)
def test_only_a_change_of_code_changes_the_digest(
    tmp_path: Path, name: str, text: str, reworded: str, changed: str
) -> None:
    def digest_of(content: str) -> str:
        (tmp_path / name).write_text(content)
        return code_digest(name, root=tmp_path)

    assert digest_of(text) == digest_of(reworded) != digest_of(changed)


def test_a_pattern_without_files_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        code_digest("moved/*.py", root=tmp_path)
