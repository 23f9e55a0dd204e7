"""Read training examples from a user's file: plain texts or chats, in trl's formats.

An invalid line is an error; it is never skipped. This module imports no heavy library, so an
invalid file is reported at once.
"""

from __future__ import annotations

import json
import random
import re
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode

MIN_EXAMPLES = 2  # One for training and one for validation.
HELD_OUT_DIVISOR = 10
MAX_HELD_OUT = 50
# A long text is split between words, into pieces of about 500 tokens.
PIECE = re.compile(r"(?s)\S.{0,1999}(?<=\S)(?!\S)|\S{2000}")
FORMATS = (
    '{"text": …}, {"prompt": …, "completion": …} or {"messages": [{"role": …, "content": …}, …]}'
)

Example = dict[str, Any]  # {"text": str}, or {"prompt": messages, "completion": [message]}


def read_examples(path: Path) -> tuple[list[Example], list[Example]]:
    """Return the training and validation examples of a .txt or .jsonl file.

    A tenth of the file is held out for validation. The split is the same in every run.

    Raises:
        ConfigError: The file is unreadable or malformed, or has too few examples.
    """
    if path.suffix not in (".txt", ".jsonl"):
        raise _invalid(
            path, f"{path} is neither .txt nor .jsonl; use plain text, or lines of {FORMATS}"
        )
    text = _read_text(path)
    # The answers of one chat form a group, so that no validation answer is part of a training
    # prompt.
    groups = _parse_txt(text) if path.suffix == ".txt" else _parse_jsonl(text, path)
    if len(groups) < MIN_EXAMPLES:
        raise _invalid(
            path,
            f"{path} has {len(groups)} examples; at least {MIN_EXAMPLES} are required, and a few "
            "hundred are better",
        )
    random.Random(0).shuffle(groups)
    num_held_out = min(MAX_HELD_OUT, max(1, len(groups) // HELD_OUT_DIVISOR))
    training = [example for group in groups[num_held_out:] for example in group]
    validation = [group[-1] for group in groups[:num_held_out]]
    return training, validation


def _invalid(path: Path, message: str) -> ConfigError:
    return ConfigError(message, code=ErrorCode.INVALID_EXAMPLES, subject=str(path))


def _read_text(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except OSError as error:
        problem = f"{path} can't be read: {error.strerror}"
    except UnicodeDecodeError as error:
        number = error.object.count(b"\n", 0, error.start) + 1
        problem = f"line {number} of {path} isn't UTF-8; save the file in that encoding"
    raise ConfigError(problem, code=ErrorCode.UNREADABLE_FILE, subject=str(path))


def _parse_txt(text: str) -> list[list[Example]]:
    """Split into paragraphs, or into lines if there is only one paragraph."""
    paragraphs = re.split(r"\n\s*\n", text.strip())
    parts = paragraphs if len(paragraphs) > 1 else text.split("\n")
    return [[example] for part in parts for example in _split_text(part)]


def _parse_jsonl(text: str, path: Path) -> list[list[Example]]:
    groups: list[list[Example]] = []
    for number, line in enumerate(text.split("\n"), start=1):
        if not line.strip():
            continue
        try:
            groups.append(_parse_record(json.loads(line)))
        except (ValueError, RecursionError):
            message = f"line {number} of {path} is invalid: expected {FORMATS}, with no empty text"
            raise _invalid(path, message) from None
        if groups[-1][0].keys() != groups[0][0].keys():
            raise _invalid(
                path, f"line {number} of {path} mixes plain texts with chats; use only one kind"
            )
    return groups


def _split_text(text: str) -> list[Example]:
    return [{"text": piece} for piece in PIECE.findall(text)]


def _parse_record(record: object) -> list[Example]:
    """Return one example per answer of a chat, or per piece of a text.

    Raises:
        ValueError: The record has none of the supported formats.
    """
    match record:
        case {"messages": list(messages)}:
            pass
        case {"prompt": str(prompt), "completion": str(completion)}:
            messages = [
                {"role": "user", "content": prompt},
                {"role": "assistant", "content": completion},
            ]
        case {"prompt": list(prompt), "completion": list(completion)}:
            messages = prompt + completion
        case {"text": str(text)} if text.strip():
            return _split_text(text)
        case _:
            raise ValueError
    chat = [_parse_message(message) for message in messages]
    answers = [turn for turn in range(1, len(chat)) if chat[turn]["role"] == "assistant"]
    if not answers:
        raise ValueError
    return [{"prompt": chat[:turn], "completion": [chat[turn]]} for turn in answers]


def _parse_message(message: object) -> dict[str, str]:
    match message:
        case {"role": "system" | "user" | "assistant" as role, "content": str(content)} if (
            content.strip()
        ):
            return {"role": role, "content": content}
    raise ValueError
