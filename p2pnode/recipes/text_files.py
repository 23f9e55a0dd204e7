"""Decode a user's text files and split CSV.

Every row keeps its line, so that an error can name it. That is why CSV is split by the standard
library: pandas pads short rows silently and doesn't report line numbers.
"""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Iterator
from itertools import islice

from p2pnode.errors import with_hints

DELIMITERS = "\t;,|"  # If several are rated equally, the first wins.

_DELIMITER_LINE = re.compile(r'sep=([^\n" ])(?=\n)')  # Excel's convention.
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


class LineError(ValueError):
    """A line of a file is malformed. The message has the problem and its remedy."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


def decode_text(content: bytes, name: str) -> tuple[str, list[str]]:
    """Decode UTF-8, or UTF-16 or UTF-32 with a byte order mark, or else Windows-1252 from Excel.

    Args:
        content: The file's bytes.
        name: The file's name, for warnings.

    Returns:
        The text with Unix line endings, and warnings for the user.

    Raises:
        LineError: The content is not text.
    """
    marked = (value for mark, value in _BYTE_ORDER_MARKS.items() if content.startswith(mark))
    warnings = []
    try:
        text = content.decode(next(marked, "utf-8-sig"))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        text = content.decode("cp1252", errors="replace")
        warnings.append(
            f"line {line} of {name} isn't UTF-8, so the file is read as Windows-1252; "
            "if its language is not Western European, save it as 'CSV UTF-8'"
        )
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise LineError(line, with_hints("this is not a text file", "save it in UTF-8"))
    return re.sub(r"\r\n?", "\n", text), warnings


def split_csv(text: str) -> tuple[str, dict[int, list[str]]]:
    """Split at the delimiter that a first line such as "sep=;" declares, or else at the best one.

    Returns:
        The delimiter, and the rows that have any content, by the line in which they start. Cells
        have no surrounding spaces. Empty cells beyond the width of the first row are dropped.

    Raises:
        LineError: The quoting is broken.
    """
    if declared := _DELIMITER_LINE.match(text):
        delimiter = declared[1]
        text = text[declared.end() :]
    else:
        delimiter = max(DELIMITERS, key=lambda candidate: _rate_delimiter(text, candidate))
    rows = dict(_rows(text, delimiter, strict=True))
    width = len(next(iter(rows.values()), ()))
    for cells in rows.values():
        if not any(cells[width:]):
            del cells[width:]
    return delimiter, rows


def _rate_delimiter(text: str, delimiter: str) -> tuple[int, ...]:
    """Rate a delimiter by how evenly it splits the first rows. A comma wins a tie."""
    rows = _rows(text, delimiter, strict=False)
    widths = [len(cells) for _, cells in islice(rows, 50)] or [0]
    usual, _ = Counter(widths).most_common(1)[0]
    return widths[0] > 1, widths[0] == usual > 1, usual, delimiter == ","


def _rows(text: str, delimiter: str, *, strict: bool) -> Iterator[tuple[int, list[str]]]:
    csv.field_size_limit(max(csv.field_size_limit(), len(text)))
    lines = io.StringIO(text)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict)
    line = 1
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells):
                yield line, cells
            line = reader.line_num + 1
    except csv.Error as error:
        raise LineError(
            line,
            with_hints(
                f"a quoted value doesn't end properly ({error})",
                'close the quote, and write a quote inside a value as ""',
            ),
        ) from None
