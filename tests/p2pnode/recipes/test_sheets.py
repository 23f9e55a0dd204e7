"""The encodings and dialects of CSV that `train` accepts."""

from pathlib import Path

import pytest

LONG_TEXT = "x" * 200_000  # Above the default field limit of the `csv` module.
FILES = {
    "pipes": (b"question|answer\nwhy|a, b\n", "a, b"),
    "utf-32": ("question,answer\nwhy,é\n".encode("utf-32"), "é"),
    "windows-1252": ("question;answer\r\nwhy;é\r\n".encode("cp1252"), "é"),
    "trailing comma": (b"question,answer\nwhy,so,\n", "so"),
    "declared delimiter": (b"sep=:\nquestion:answer\nwhy:a,b\n", "a,b"),
    "long cell": (f"question,answer\nwhy,{LONG_TEXT}\n".encode(), LONG_TEXT),
}


@pytest.mark.parametrize("name", FILES)
def test_train_reads(name: str, tmp_path: Path) -> None:
    pytest.importorskip("pandas")
    pytest.importorskip("bs4")
    from p2pnode.recipes.files import read_table

    content, answer = FILES[name]
    path = tmp_path / "a.csv"
    path.write_bytes(content)
    assert read_table(path).cells.to_dict("records") == [{"question": "why", "answer": answer}]
