"""Examples of a person's file: texts, or chats that end with the answer to learn.

Owns the formats, which are trl's. Must never skip a line in silence, or load a heavy library: a
wrong file is named at once.
"""

from __future__ import annotations

import json
import random
import re
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError

EXAMPLES_MIN = 2  # one to learn from, and one to hold out
HELD_OUT_SHARE = 10
HELD_OUT_MAX = 50
# Of a long text: about 500 tokens, cut between words.
PIECE = re.compile(r"(?s)\S.{0,1999}(?<=\S)(?!\S)|\S{2000}")
FORMS = (
    '{"text": …}, {"prompt": …, "completion": …} or {"messages": [{"role": …, "content": …}, …]}'
)

Example = dict[str, Any]  # {"text": str}, or {"prompt": messages, "completion": [message]}


def read_examples(path: Path) -> tuple[list[Example], list[Example]]:
    """Return the examples of a .txt or .jsonl file: those to learn from, and a tenth that is held
    out.

    Raises ConfigError.
    """
    if path.suffix not in (".txt", ".jsonl"):
        raise ConfigError(
            f"{path} is neither .txt nor .jsonl; give plain text, or lines of {FORMS}"
        )
    try:
        text = path.read_text("utf-8-sig")
    except OSError as error:
        raise ConfigError(
            f"{path} can't be read ({error.strerror}); give the file with your texts"
        ) from None
    except UnicodeDecodeError as error:
        number = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"line {number} of {path} isn't UTF-8; save the file in that encoding"
        ) from None
    # The answers of one chat stay together, or the held-out ones would be learned.
    found: list[list[Example]] = []
    if path.suffix == ".txt":
        paragraphs = re.split(r"\n\s*\n", text.strip())
        found = [
            [one]
            for part in (paragraphs if len(paragraphs) > 1 else text.split("\n"))
            for one in _pieces(part)
        ]
    else:
        for number, line in enumerate(text.split("\n"), 1):
            try:
                found += [_of_line(json.loads(line))] if line.strip() else []
            except (ValueError, RecursionError):
                raise ConfigError(
                    f"line {number} of {path} is no example; write {FORMS} in one line, none of "
                    "it empty"
                ) from None
            if found and found[-1][0].keys() != found[0][0].keys():
                raise ConfigError(
                    f"line {number} of {path} mixes plain texts with questions and answers; keep "
                    "to one kind"
                )
    if len(found) < EXAMPLES_MIN:
        raise ConfigError(
            f"{path} has {len(found)} examples; give at least {EXAMPLES_MIN}, and better some "
            "hundreds"
        )
    random.Random(0).shuffle(found)
    held = min(HELD_OUT_MAX, max(1, len(found) // HELD_OUT_SHARE))
    return [one for group in found[held:] for one in group], [group[-1] for group in found[:held]]


def _pieces(text: str) -> list[Example]:
    return [{"text": piece} for piece in PIECE.findall(text)]


def _of_line(line: object) -> list[Example]:
    """Return the examples of a line: one for each answer of a chat. Raises ValueError."""
    match line:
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
            return _pieces(text)
        case _:
            raise ValueError
    chat = [_message(one) for one in messages]
    answers = [at for at, one in enumerate(chat) if at and one["role"] == "assistant"]
    if not answers:
        raise ValueError
    return [{"prompt": chat[:at], "completion": [chat[at]]} for at in answers]


def _message(message: object) -> dict[str, str]:
    match message:
        case {"role": "system" | "user" | "assistant" as role, "content": str(content)} if (
            content.strip()
        ):
            return {"role": role, "content": content}
    raise ValueError
