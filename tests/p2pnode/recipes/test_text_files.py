"""`train` and `tune` accept the same CSV files."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pnode.recipes.tuning import records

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
    from p2pnode.recipes.tables.files import read_table

    content, answer = FILES[name]
    path = tmp_path / "a.csv"
    path.write_bytes(content)
    assert read_table(path).cells.to_dict("records") == [{"question": "why", "answer": answer}]


@pytest.mark.parametrize("name", FILES)
def test_tune_reads(name: str) -> None:
    content, answer = FILES[name]
    [record] = records.parse_table(records.decode(content, "a.csv", is_table=True), "a.csv")
    assert record.value == {"question": "why", "answer": answer}


def test_pipe_in_a_single_column_is_text() -> None:
    [record] = records.parse_table("text\nls | wc\n", "a.csv")
    assert record.value == {"text": "ls | wc"}
