"""A person's file becomes examples; a wrong line is named with its number."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from p2pnode.errors import ConfigError
from p2pnode.recipes.tuning.examples import read_examples

PAIR = json.dumps({"prompt": "Who?", "completion": "Us."})


def written(directory: Path, name: str, text: str | bytes) -> Path:
    (directory / name).write_bytes(text.encode() if isinstance(text, str) else text)
    return directory / name


@pytest.mark.parametrize(("count", "held"), [(2, 1), (40, 4), (900, 50)])
def test_a_tenth_is_held_out_and_always_the_same(count: int, held: int, tmp_path: Path) -> None:
    path = written(
        tmp_path, "a.txt", "\n\n".join(f"Letter {number}\nends here." for number in range(count))
    )
    train, held_out = read_examples(path)
    assert (len(train), len(held_out)) == (count - held, held)
    assert len({one["text"] for one in train + held_out}) == count
    assert read_examples(path) == (train, held_out)


def test_a_long_text_is_cut_between_words_and_loses_none(tmp_path: Path) -> None:
    words = [f"word{number}" for number in range(3000)]
    train, held_out = read_examples(written(tmp_path, "a.txt", " ".join(words)))
    assert sorted(word for one in train + held_out for word in one["text"].split()) == sorted(words)
    assert max(len(one["text"]) for one in train) <= 2000


def test_each_answer_of_a_chat_is_learned_and_no_answer_of_a_held_out_chat(tmp_path: Path) -> None:
    chats = [
        [
            {"role": ("user", "assistant")[turn % 2], "content": f"{chat} {turn}"}
            for turn in range(4)
        ]
        for chat in range(3)
    ]
    train, (held,) = read_examples(
        written(tmp_path, "a.jsonl", "\n".join(json.dumps({"messages": one}) for one in chats))
    )
    assert sorted(len(one["prompt"]) for one in train) == [1, 1, 3, 3]
    assert held["prompt"][0] not in [one["prompt"][0] for one in train]


@pytest.mark.parametrize(
    ("name", "text", "said"),
    [
        ("a.jsonl", f"{PAIR}\n\n{PAIR[:-3]}", "line 3 of .* is no example"),
        ("a.jsonl", f'{PAIR}\n{{"question": "Who?"}}', "line 2 of .* is no example"),
        (
            "a.jsonl",
            f'{PAIR}\n{{"prompt": "Who?", "completion": " "}}',
            "line 2 of .* is no example",
        ),
        (
            "a.jsonl",
            f'{PAIR}\n{{"messages": [{{"role": "user", "content": "Who?"}}]}}',
            "line 2 of .* is no example",
        ),
        ("a.jsonl", f'{PAIR}\n{{"text": "Dear all"}}', "line 2 of .* mixes"),
        ("a.txt", "Dear all\nGrüße".encode("latin-1"), "line 2 of .* isn't UTF-8"),
        ("a.jsonl", PAIR, "has 1 examples; give at least 2"),
        ("a.csv", "", "neither .txt nor .jsonl"),
    ],
)
def test_a_wrong_file_is_named_in_one_sentence(
    name: str, text: str | bytes, said: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=said):
        read_examples(written(tmp_path, name, text))
