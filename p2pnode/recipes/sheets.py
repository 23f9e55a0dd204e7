"""Split a CSV file or a workbook into rows of text, and find the row with the column names.

Every row keeps its line, so that an error can name it. That is why CSV is split by the standard
library: pandas pads short rows silently and doesn't report line numbers.
"""

import codecs
import csv
import io
import re
import unicodedata
import warnings
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.packages import check_packages

DELIMITERS = "\t;,|"
TITLE_ROWS_MAX = 50
TITLE_CELLS_MAX = 2  # Or half of the columns.

Rows = dict[int, list[str]]  # Those with any content, by their line. Cells are stripped.


@dataclass(frozen=True, slots=True, kw_only=True)
class Sheet:
    """A file's rows.

    Attributes:
        delimiter: That of a CSV file, or empty.
        texts: For a workbook, the cells that it stores as text, by the column's position.
    """

    rows: Rows
    delimiter: str = ""
    texts: dict[int, set[str]] | None = None
    notices: list[str] = field(default_factory=list)


def invalid_table(name: str, message: str, *hints: str) -> ConfigError:
    """Return the error for a file that is malformed as a whole."""
    return ConfigError(message, *hints, code=ErrorCode.INVALID_TABLE, subject=name)


def find_header(rows: Iterable[tuple[int, list[str]]], names: Collection[str]) -> tuple[int, ...]:
    """Return how many of `names` the header has, its number of filled cells, and its line.

    It is the row with most of them, among those that have only a title above them.
    """
    wanted = {name.strip().lower() for name in names}
    best = (0, 0, 0)
    above = 0
    for line, cells in islice(rows, TITLE_ROWS_MAX):
        filled = sum(map(bool, cells))
        found = len(wanted & {" ".join(cell.lower().split()) for cell in cells})
        has_only_title_above = above < filled and above <= max(TITLE_CELLS_MAX, filled // 2)
        if has_only_title_above and (found > best[0] or (found == best[0] and above <= 1)):
            best = (found, filled, line)
        above = max(above, filled)
    return best


def split_csv(content: bytes, name: str, names: Collection[str]) -> Sheet:
    """Split at the delimiter with which the header has most of `names`. Raises `ConfigError`."""
    check_packages("bs4", extra="train")
    from bs4.dammit import UnicodeDammit

    if not content.removeprefix(codecs.BOM_UTF8):  # It would log a warning.
        return Sheet(rows={})
    decoded = UnicodeDammit(content, user_encodings=["utf-8", "cp1252"])
    text = unicodedata.normalize("NFC", decoded.unicode_markup or "")
    if "\0" in text:
        raise invalid_table(name, f"{name} is not a text file", "save it as CSV, Parquet or .xlsx")
    notices = []
    if text and not str(decoded.original_encoding).startswith("utf"):
        notices.append(
            f"{name} isn't UTF-8, so it is read as {decoded.original_encoding}; if its language is "
            "not Western European, save it as 'CSV UTF-8'"
        )
    declared = re.match(r'sep=([^\r\n" ])(?=[\r\n])', text)  # Excel's convention.
    text = text[declared.end() :] if declared else text

    def rate(delimiter: str) -> tuple[int, ...]:
        found, filled, line = find_header(_rows(text, delimiter, name, strict=False), names)
        return found, filled > 1, -line, filled

    delimiter = max(declared[1] if declared else DELIMITERS, key=rate)
    rows = dict(_rows(text, delimiter, name, strict=True))
    return Sheet(rows=rows, delimiter=delimiter, notices=notices)


def _rows(text: str, delimiter: str, name: str, *, strict: bool) -> Iterator[tuple[int, list[str]]]:
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    lines = io.StringIO(text, newline=None)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict)
    line = 1
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise invalid_table(
            name,
            f"{name}, line {line}: a quoted value doesn't end properly ({error})",
            'close the quote, and write a quote inside a value as ""',
        ) from None


def split_workbook(content: bytes, name: str, names: Collection[str], title: str | None) -> Sheet:
    """Return the sheet with this title, or else the one with `names`. Raises `ConfigError`."""
    check_packages("openpyxl", extra="train")
    from openpyxl import load_workbook

    try:
        with warnings.catch_warnings(action="ignore"):  # They are about styles and extensions.
            workbook = load_workbook(io.BytesIO(content), read_only=True, data_only=True)
            sheets = {
                each.title: _read_sheet(each)
                for each in workbook.worksheets
                if each.sheet_state == "visible" or each.title == title
            }
    except Exception as error:  # It passes on the errors of its ZIP and XML readers.
        message = f"{name} is not a valid Excel workbook ({first_line(error)})"
        raise invalid_table(name, message, "save the table as .xlsx, CSV or Parquet") from None
    found = {
        key: find_header(each.rows.items(), names) for key, each in sheets.items() if each.rows
    }
    most = max((header[0] for header in found.values()), default=0)
    fitting = [key for key in found if key == title or (title is None and found[key][0] == most)]
    if len(fitting) == 1 or not (found and (most or title)):
        return max(
            (sheets[key] for key in fitting),
            key=lambda each: len(each.rows),
            default=Sheet(rows={}),
        )
    problem = f"has no sheet {title!r}" if title else "has several sheets with such a table"
    titles = ", ".join(map(repr, fitting or found))
    raise invalid_table(name, f"{name} {problem}", f"pass --sheet with one of {titles}")


def _read_sheet(worksheet: Any) -> Sheet:
    worksheet.reset_dimensions()  # Some programs state a wrong size.
    rows: Rows = {}
    texts: dict[int, set[str]] = {}
    for line, cells in enumerate(worksheet.iter_rows(), start=1):
        if any(row := [_text_of(cell) for cell in cells]):
            rows[line] = row
        for position, cell in enumerate(cells):
            if isinstance(cell.value, str):
                texts.setdefault(position, set()).add(cell.value)
    width = max(map(len, rows.values()), default=0)
    for row in rows.values():
        row += [""] * (width - len(row))
    for column, first, _, last in _merged_ranges(worksheet):  # A value counts for each of its rows.
        if first in rows and column <= width:
            for line in filter(rows.__contains__, range(first + 1, last + 1)):
                rows[line][column - 1] = rows[first][column - 1]
    return Sheet(rows=rows, texts=texts)


def _merged_ranges(worksheet: Any) -> list[tuple[int, int, int, int]]:
    """openpyxl lists them only if it keeps all cells, which takes 500 bytes for each."""
    from openpyxl.utils import range_boundaries

    with worksheet._get_source() as source:
        ranges = re.findall(rb'<(?:\w+:)?mergeCell ref="([A-Z0-9:]+)"', source.read())
    return [range_boundaries(each.decode()) for each in ranges]


def _text_of(cell: Any) -> str:
    """A percentage counts as it is shown, like in a CSV file."""
    value = cell.value
    if type(value) in (int, float) and "%" in re.sub(r'\\.|"[^"]*"', "", cell.number_format):
        return f"{100 * value:.15g}%"
    return "" if value is None else unicodedata.normalize("NFC", str(value)).strip()
