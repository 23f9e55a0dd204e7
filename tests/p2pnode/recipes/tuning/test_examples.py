"""Reading the examples for `p2pnode tune`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.recipes.tuning.examples import read_examples
from tests.support.errors import raises

INVALID = ErrorCode.INVALID_EXAMPLES
PAIR = json.dumps({"prompt": "Who?", "completion": "Us."})


def written(directory: Path, name: str, text: str | bytes) -> Path:
    (directory / name).write_bytes(text.encode() if isinstance(text, str) else text)
    return directory / name


def split_letters(directory: Path, numbers: Iterable[int]) -> list[set[str]]:
    path = written(directory, "a.txt", "\n\n".join(f"Letter {n}\nends here." for n in numbers))
    return [{example["text"] for example in part} for part in read_examples(path)]


@pytest.mark.parametrize(
    "numbers", [range(1000), range(600, 900), range(900)[::-1], [*range(900)] * 2]
)
def test_examples_keep_their_role_when_the_file_changes(
    numbers: Iterable[int], tmp_path: Path
) -> None:
    trained, held_out = split_letters(tmp_path, range(900))
    assert (len(trained), len(held_out)) == (pytest.approx(810, abs=25), 50)
    training, validation = split_letters(tmp_path, numbers)
    assert not validation & trained
    assert not training & held_out


def test_a_tiny_file_has_a_validation_example_that_stays_untrained(tmp_path: Path) -> None:
    trained: set[str] = set()
    for count in range(2, 30):
        training, validation = split_letters(tmp_path, range(count))
        trained |= training
        assert training
        assert validation
        assert not validation & trained


def test_a_long_text_is_cut_between_words_and_loses_none(tmp_path: Path) -> None:
    words = [f"word{number}" for number in range(3000)]
    train, held_out = read_examples(written(tmp_path, "a.txt", " ".join(words)))
    assert sorted(
        word for example in train + held_out for word in example["text"].split()
    ) == sorted(words)
    assert max(len(example["text"]) for example in train) <= 2000


def test_each_answer_is_an_example_and_held_out_chats_stay_whole(tmp_path: Path) -> None:
    chats = [
        [
            {"role": ("user", "assistant")[turn % 2], "content": f"{chat} {turn}"}
            for turn in range(4)
        ]
        for chat in range(3)
    ]
    train, (held,) = read_examples(
        written(tmp_path, "a.jsonl", "\n".join(json.dumps({"messages": chat}) for chat in chats))
    )
    assert sorted(len(example["prompt"]) for example in train) == [1, 1, 3, 3]
    assert held["prompt"][0] not in [example["prompt"][0] for example in train]


@pytest.mark.parametrize(
    ("name", "text", "code", "detail"),
    [
        ("a.jsonl", f"{PAIR}\n\n{PAIR[:-3]}", INVALID, "line 3 .* expected"),
        ("a.jsonl", f'{PAIR}\n{{"question": "Who?"}}', INVALID, "line 2 .* expected"),
        (
            "a.jsonl",
            f'{PAIR}\n{{"prompt": "Who?", "completion": " "}}',
            INVALID,
            "line 2 .* expected",
        ),
        (
            "a.jsonl",
            f'{PAIR}\n{{"messages": [{{"role": "user", "content": "Who?"}}]}}',
            INVALID,
            "line 2 .* expected",
        ),
        ("a.jsonl", f'{PAIR}\n{{"text": "Dear all"}}', INVALID, "line 2 .* mixes"),
        (
            "a.txt",
            "Dear all\nGrüße".encode("latin-1"),
            ErrorCode.UNREADABLE_FILE,
            "line 2 .* UTF-8",
        ),
        ("a.jsonl", PAIR, INVALID, "1 examples.* 2"),
        ("a.pdf", "", INVALID, ".txt, .* .jsonl"),
        ("a.json", f'[\n{PAIR},\n{{"frage": 1, "x": 2}}]', INVALID, "line 3 .* 'frage', 'x'"),
        ("a.json", f"[\n{PAIR},\n{PAIR}", INVALID, "line 1 .* JSON"),
        ("a.jsonl", '{"q": "\\ud800", "a": 1}', INVALID, "line 1"),
        ("a.csv", "name,age,town\nAnn,3,Rome", INVALID, "line 1 .* 'name', 'age', 'town'"),
        ("a.csv", 'q,a\n"Who\nelse?",Us\nWhat?,This,that', INVALID, "line 4 .* 'that'"),
        ("a.csv", 'q,a\nWho?,"Us\nWhat?,This', INVALID, "line 2 .* quote"),
    ],
)
def test_rejects_an_invalid_file_with_its_line_number(
    name: str, text: str | bytes, code: ErrorCode, detail: str, tmp_path: Path
) -> None:
    with raises(code, str(tmp_path / name)) as caught:
        read_examples(written(tmp_path, name, text))
    assert re.search(detail, str(caught.value))


def contents(path: Path) -> set[str | tuple[str, str]]:
    training, validation = read_examples(path)
    return {
        example.get("text")
        or (example["prompt"][-1]["content"], example["completion"][0]["content"])
        for example in training + validation
    }


ROWS = "Größe?;3,5\r\nAge, in years?;37\r\n"


@pytest.mark.parametrize(
    ("name", "data"),
    [
        ("a.csv", ROWS),
        ("A.CSV", f"Question;Answer\r\n{ROWS};\r\n".encode("utf-8-sig")),
        ("a.csv", f"sep=;\r\n{ROWS}".encode("cp1252")),
        ("a.tsv", ROWS.replace(";", "\t").encode("utf-16")),
        ("a.csv", 'id,answer,question\n1,"3,5",Größe?\n2,37,"Age, in years?"'),
        ("a.json", '[{"question": "Größe?", "answer": "3,5"},\n{"q": "Age, in years?", "a": 37}]'),
        (
            "a.jsonl",
            '{"instruction": "Größe?", "input": "", "output": "3,5", "text": "ignored"}\n'
            '{"input": "Age, in years?", "output": 37}',
        ),
    ],
)
def test_reads_the_same_pairs_from_every_format(
    name: str, data: str | bytes, tmp_path: Path
) -> None:
    assert contents(written(tmp_path, name, data)) == {("Größe?", "3,5"), ("Age, in years?", "37")}


def test_appends_the_input_to_its_instruction_and_keeps_numbers_as_written(tmp_path: Path) -> None:
    line = '{"instruction": "Add", "input": "1 and 2.1", "output": 3.10}\n'
    assert contents(written(tmp_path, "a.jsonl", 2 * line)) == {("Add\n\n1 and 2.1", "3.10")}


def test_reads_a_directory_of_documents_and_reports_skipped_files(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "inner").mkdir()
    (tmp_path / "results").mkdir()
    written(tmp_path, "a.md", "---\ntitle: x\n---\n# Title\n\nFirst.\n\n```\none\n\ntwo\n```\n")
    written(tmp_path, "inner/N.TXT", "Second.")
    written(tmp_path, "scan.pdf", b"%PDF")
    written(tmp_path, "results/p2pnode-model.json", "{}")
    assert contents(tmp_path) == {"# Title\n\nFirst.", "```\none\n\ntwo\n```", "Second."}
    assert "scan.pdf" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "advice"),
    [(f"{PAIR}\n{PAIR}", ["a.json"]), (ROWS, ["a.csv"]), ("Well, yes.\nOh, no.", [])],
)
def test_warns_about_json_or_csv_that_is_named_txt(
    text: str, advice: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    read_examples(written(tmp_path, "a.txt", text))
    assert re.findall(r"a\.(?:json|csv)", capsys.readouterr().err) == advice


def test_a_repeated_column_is_not_dropped_silently(tmp_path: Path) -> None:
    with raises(INVALID):
        read_examples(written(tmp_path, "a.csv", "q,a,A\n1,2,3\n4,5,6"))


def test_a_long_blank_line_in_markdown_takes_no_quadratic_time(tmp_path: Path) -> None:
    path = written(tmp_path, "a.md", f"a\n{' ' * 1_000_000}\nb")
    assert sorted(part[0]["text"] for part in read_examples(path)) == ["a", "b"]
