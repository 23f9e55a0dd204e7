"""Reading the examples for `p2pnode tune`."""

from __future__ import annotations

import json
import re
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


@pytest.mark.parametrize(("count", "held"), [(2, 1), (40, 4), (900, 50)])
def test_deterministically_holds_out_a_tenth(count: int, held: int, tmp_path: Path) -> None:
    path = written(
        tmp_path, "a.txt", "\n\n".join(f"Letter {number}\nends here." for number in range(count))
    )
    train, held_out = read_examples(path)
    assert (len(train), len(held_out)) == (count - held, held)
    assert len({example["text"] for example in train + held_out}) == count
    assert read_examples(path) == (train, held_out)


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
        ("a.csv", "", INVALID, ".txt .* .jsonl"),
    ],
)
def test_rejects_an_invalid_file_with_its_line_number(
    name: str, text: str | bytes, code: ErrorCode, detail: str, tmp_path: Path
) -> None:
    with raises(code, str(tmp_path / name)) as caught:
        read_examples(written(tmp_path, name, text))
    assert re.search(detail, str(caught.value))
