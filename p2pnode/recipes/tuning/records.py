"""Decode a user's files, and parse JSON and CSV into records that know their line."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.notices import notify
from p2pnode.recipes.text_files import DELIMITERS, LineError, decode_text, split_csv

PROMPT_KEYS = ("prompt", "question", "instruction", "input", "q")
ANSWER_KEYS = ("completion", "answer", "output", "response", "a")
_SPACE = re.compile(r"\s*")
_DECODER = json.JSONDecoder(parse_int=str, parse_float=str)  # 3.10 stays "3.10".


@dataclass(frozen=True, slots=True)
class SourceRecord:
    """A JSON value or a row of a table, with the name of its file and its first line."""

    value: object
    source: str
    line: int


def invalid_line(source: str, line: int, problem: str) -> ConfigError:
    """Return the error for a line of the file `source`."""
    return ConfigError(
        f"line {line} of {source} is invalid: {problem}",
        code=ErrorCode.INVALID_EXAMPLES,
        subject=source,
    )


def decode(data: bytes, source: str, *, is_table: bool = False) -> str:
    """Decode a file with `decode_text`, and show its warnings.

    Raises:
        ConfigError: The data have an unsupported encoding, or are not text.
    """
    try:
        text, warnings = decode_text(data, source, is_table=is_table)
    except LineError as error:
        raise ConfigError(
            f"line {error.line} of {source} is unreadable: {error}",
            code=ErrorCode.UNREADABLE_FILE,
            subject=source,
        ) from None
    for warning in warnings:
        notify(f"warning: {warning}")
    return text


def parse_json(text: str, source: str) -> Iterator[SourceRecord]:
    """Yield the elements of a JSON array, or the values of JSON Lines. Numbers become strings.

    Raises:
        ConfigError: The text is not valid JSON.
    """
    position = _skip_space(text, 0)
    end = len(text.rstrip())
    is_array = text.startswith("[", position) and text.endswith("]", 0, end)
    if is_array:
        position = _skip_space(text, position + 1)
        end -= 1
    line = 1
    counted_to = 0
    while position < end:
        line += text.count("\n", counted_to, position)
        counted_to = position
        try:
            value, position = _DECODER.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            raise invalid_line(source, line, f"expected JSON ({error})") from None
        yield SourceRecord(value, source, line)
        position = _skip_space(text, position)
        if is_array and text.startswith(",", position):
            position = _skip_space(text, position + 1)


def parse_table(text: str, source: str) -> Iterator[SourceRecord]:
    """Yield the rows of a CSV file as dictionaries.

    The first row is a header if it has known keys. Otherwise the columns are prompt and completion.

    Raises:
        ConfigError: The quoting is broken, or a row has the wrong number of columns.
    """
    try:
        _, rows = split_csv(text, _rate_delimiter)
    except LineError as error:
        raise invalid_line(source, error.line, str(error)) from None
    if not rows:
        return
    first_line, first = next(iter(rows.items()))
    if _is_header(first):
        columns = first
        del rows[first_line]
        names = [name.lower() for name in columns]
        if any(names.count(key) > 1 for key in (*PROMPT_KEYS, *ANSWER_KEYS, "text")):
            problem = f"expected columns with different names; found {_quoted(columns)}"
            raise invalid_line(source, first_line, problem)
    elif len(first) <= 2:
        columns = ["prompt", "completion"][: len(first)]
        notify(
            f"{source} has no known header, so line {first_line} is an example: {_quoted(first)}; "
            "if it is a header, rename its columns to question and answer"
        )
    else:
        raise invalid_line(
            source,
            first_line,
            f"expected two columns, or a header with question and answer; found {_quoted(first)}",
        )
    for line, cells in rows.items():
        if len(cells) != len(columns):
            raise invalid_line(
                source,
                line,
                f"expected the columns {_quoted(columns)}, found {_quoted(cells)}; quote a text "
                "that contains the delimiter",
            )
        yield SourceRecord(dict(zip(columns, cells, strict=True)), source, line)


def has_header(text: str) -> bool:
    """Return whether the first line is a table's header with several columns."""
    line = text.lstrip().partition("\n")[0]
    cells = [cell.strip('" ') for cell in re.split(f"[{DELIMITERS}]", line)]
    return len(cells) > 1 and _is_header(cells)


def looks_like_json(text: str) -> bool:
    """Return whether the text starts as a JSON object or an array of objects does."""
    return re.match(r'\s*(\[\s*)?\{\s*"', text) is not None


def looks_like_table(text: str) -> bool:
    """Return whether the text has a header, or one delimiter without a space in every line."""
    lines = text.strip().split("\n")
    return has_header(text) or any(
        len(lines) > 1 and all(len(re.findall(rf"[{mark}]\S", line)) == 1 for line in lines)
        for mark in DELIMITERS
    )


def _rate_delimiter(delimiter: str, rows: Iterator[list[str]]) -> tuple[bool, int]:
    """Prefer the delimiter that gives a header, or else the most rows of two columns."""
    first = next(rows, [])
    has_columns = len(first) > 1
    if has_columns and _is_header(first):
        return True, len(first)
    if delimiter == "|" and not has_columns:  # Programs don't quote a text for containing it.
        return False, 0
    return False, has_columns + sum(len(cells) == 2 for cells in (first, *rows))


def _is_header(cells: list[str]) -> bool:
    names = {cell.lower() for cell in cells}
    if names.intersection(PROMPT_KEYS) and names.intersection(ANSWER_KEYS):
        return True
    # A row such as "What is a prompt?,text" is an example.
    return bool(names.intersection((*PROMPT_KEYS, "text"))) and all(
        re.fullmatch(r"\w*", name) for name in names
    )


def _quoted(cells: list[str]) -> str:
    return ", ".join(repr(cell[:40]) for cell in cells[:12])


def _skip_space(text: str, position: int) -> int:
    match = _SPACE.match(text, position)
    assert match is not None, "the pattern matches the empty string"
    return match.end()
