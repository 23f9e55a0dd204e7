"""Read a CSV or Parquet file as text cells, and convert columns to numbers, dates or categories.

Every cell keeps its position in the file, so that an error can name it.
"""

import re
import reprlib
import unicodedata
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean, first_line, with_hints
from p2pnode.recipes.text_files import LineError, decode_text, split_csv

MISSING = ("", "?", ".", "na", "n/a", "#n/a", "<na>", "nan", "null", "\\n")
MISSING_NUMBERS = ("none", "missing", "unknown", "-", "--")  # These can be real categories.
NUMBER_MAX = (
    1e30  # Sums of squares must fit the records of statistics, and values must fit float32.
)
TWO_DIGIT_YEAR_MAX = 2039
YEARS = (1800, 2200)  # Others are placeholders, such as 9999-12-31.
SPECTRUM_COLUMNS_MIN = 10  # Fewer values in a row of data can be in order by chance.

_NUMBER = r"[+-]?(([0-9]+|[1-9][0-9]{0,2}(GROUP[0-9]{3})+)(MARK[0-9]*)?|MARK[0-9]+)(e[+-]?[0-9]+)?"
_WITH_POINT = _NUMBER.replace("GROUP", ",").replace("MARK", r"\.")
_WITH_COMMA = _NUMBER.replace("GROUP", r"\.").replace("MARK", ",")
_SPACE = "[ \u00a0\u202f'\u2019]"  # French and Swiss thousands separators.
_WITH_SPACES = f"[+-]?[1-9][0-9]{{0,2}}({_SPACE}[0-9]{{3}})+([.,][0-9]*)?"
_POINT_OR_GROUP = r"[+-]?[1-9][0-9]{0,2}\.[0-9]{3}"
# Around a number, as in "$12.50", "< 0.5", "3+" or "40 %".
_DECORATION = r"^[<>≤≥~]=?|[$€£¥₹]|[%+]$"
_ISO_DATE = "[0-9]{4}[-/][0-9]{1,2}[-/][0-9]{1,2}"
_LOCAL_DATE = "([0-9]{1,2})[-/.]([0-9]{1,2})[-/.](?:[0-9]{4}|[0-9]{2})"
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_NAMED_DATE = f"([0-9]{{1,2}}[- ]{_MONTH}|{_MONTH} [0-9]{{1,2}},?)[- ][0-9]{{2,4}}"
_DATE = f"(?i)({_ISO_DATE}|{_LOCAL_DATE}|{_NAMED_DATE})([ T][0-9].*)?"
_TIME_ZONE = r"(:[0-9.]+(?: ?[AP]M)?) ?(Z|[A-Z]{3,4}|[+-][0-9]{2}(:?[0-9]{2})?)$"
_OTHER_FORMATS = {
    b"PK\x03\x04": "an Excel workbook or a ZIP archive",
    b"\xd0\xcf\x11\xe0": "an Excel workbook",
    b"\x1f\x8b": "compressed with gzip",
}

Floats = NDArray[np.float64]


class DateOrder(StrEnum):
    """How to read a date such as 1/2/2026."""

    MONTH_FIRST = "month first"
    DAY_FIRST = "day first"


@dataclass(frozen=True)
class Table:
    """A file's cells.

    Attributes:
        name: The file's name, for messages.
        cells: Text without surrounding spaces. The index holds each row's line in a CSV file, or
            its number in a Parquet file, counted from 1.
        delimiter: The CSV file's delimiter, or None for Parquet.
        notices: What the user should know about how the file was read.
    """

    name: str
    cells: Any
    delimiter: str | None
    notices: list[str] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.cells)

    @property
    def columns(self) -> list[str]:
        return list(self.cells.columns)

    def select(self, rows: NDArray[Any]) -> Table:
        """Return the rows with these positions, or those that this mask selects."""
        return replace(self, cells=self.cells.iloc[rows])

    def locate(self, row: int) -> str:
        """Return where the row with this position is, such as "a.csv, line 7"."""
        return f"{self.name}, {'line' if self.delimiter else 'row'} {self.cells.index[row]}"

    def find(self, column: str) -> str | None:
        """Return the file's spelling of a column's name, or None. Case is ignored."""
        return self._spellings.get(column.strip().lower())

    def require(self, columns: list[str], remedy: str) -> None:
        """Raise `ConfigError` unless the table has all of these columns."""
        missing = [column for column in columns if self.find(column) is None]
        if not missing:
            return
        wanted = {self.find(column) for column in columns}
        others = [column for column in self.columns if column not in wanted]
        hint = did_you_mean(missing[0], others)
        if others and not hint:
            hint = f" (it has {'other columns: ' if any(wanted) else ''}{quote_all(others)})"
        raise ConfigError(
            f"{self.name} has no column {quote_all(missing)}{hint}",
            remedy,
            code=ErrorCode.INVALID_TABLE,
            subject=missing[0],
        )

    def text(self, column: str) -> Any:
        """Return a column's cells as a pandas series, in which a missing value is empty."""
        text = self.cells[self.find(column)]
        return text.mask(text.str.lower().isin(MISSING), "")

    def categories(self, column: str) -> NDArray[np.object_]:
        """Return a column's cells with one spelling for each number, so that "1.0" equals "1"."""
        text = self.text(column).str.replace(r"^(-?[0-9]+)[.,]0+$", r"\1", regex=True)
        text = text.str.replace(r"^(-?[0-9]+),([0-9]+)$", r"\1.\2", regex=True)
        spellings = {value: " ".join(value.split()) for value in text.unique()}
        return np.asarray(text.map(spellings), dtype=object)

    def non_numbers(self, column: str) -> NDArray[np.bool_]:
        """Return a mask of the cells that are neither numbers nor missing."""
        text = self._number_text(column)
        return ~np.asarray(text.str.fullmatch(f"({_WITH_POINT}|{_WITH_COMMA})?"), dtype=bool)

    def numbers(self, column: str, *, allows_text: bool = False) -> Floats:
        """Return a column's values, with NaN for missing values and for any allowed text.

        Raises:
            ConfigError: A cell is not a finite number.
        """
        text = self._number_text(column)
        is_present = (text != "").to_numpy(dtype=bool)
        if allows_text:
            is_present = is_present & ~self.non_numbers(column)
        has_comma = self._has_decimal_comma(text)
        is_number = text.str.fullmatch(_WITH_COMMA if has_comma else _WITH_POINT).to_numpy(bool)
        plain = text.str.replace("." if has_comma else ",", "", regex=False)
        plain = plain.str.replace(",", ".", regex=False)
        values = np.full(len(text), np.nan)
        values[is_number] = np.asarray(plain[is_number], dtype=object).astype(np.float64)
        is_invalid = is_present & ~(np.abs(values) <= NUMBER_MAX)
        if is_invalid.any():
            row = is_invalid.argmax()
            expected = f"a number of at most {NUMBER_MAX:g}" if is_number[row] else "a number"
            if re.fullmatch(_WITH_POINT if has_comma else _WITH_COMMA, text.iloc[row]):
                expected = f"a decimal {'comma' if has_comma else 'point'}, as in the other rows,"
            raise self.invalid_cells(column, is_invalid, expected)
        return values

    def has_dates(self, column: str) -> bool:
        """Return whether most of a column's values look like dates."""
        text = self.text(column)
        return bool(2 * text.str.fullmatch(_DATE).sum() > (text != "").sum())

    def date_orders(self, column: str) -> list[DateOrder]:
        """Return the orders that fit a column's dates such as 1/2/2026, or none without those."""
        dates = self.text(column).drop_duplicates()
        parts = dates.str.extract(f"^{_LOCAL_DATE}").dropna().astype(int)
        if parts.empty:
            return []
        first_days, second_days = (parts > 12).sum()
        if first_days > second_days or dates.str.match(r"[0-9]+\.").any():
            return [DateOrder.DAY_FIRST]
        return [DateOrder.MONTH_FIRST] if second_days else list(DateOrder)

    def days(self, column: str, order: DateOrder) -> Floats:
        """Return a column's dates as days since 1970, or NaN. Time zones are ignored."""
        rows, distinct = self.text(column).factorize()
        text = pd.Series(distinct).str.replace(_TIME_ZONE, r"\1", regex=True)
        parse = partial(pd.to_datetime, format="mixed", errors="coerce", utc=True)
        is_day_first = text.str.match(_LOCAL_DATE) & (order is DateOrder.DAY_FIRST)
        days = np.full(len(text), np.nan)
        for dayfirst, part in text[text.str.fullmatch(_DATE)].groupby(is_day_first):
            dates = parse(part, dayfirst=bool(dayfirst))
            is_late = (dates.dt.year > TWO_DIGIT_YEAR_MAX) & ~part.str.contains("[0-9]{4}")
            dates[is_late] -= pd.DateOffset(years=100)
            elapsed = dates[dates.dt.year.between(*YEARS)] - pd.Timestamp("1970", tz="UTC")
            days[elapsed.index] = elapsed / pd.Timedelta(days=1)
        return np.asarray(days[rows])

    def describe_cells(self, column: str, is_invalid: NDArray[np.bool_], expected: str) -> str:
        """Name the first of some unusable cells, and count the others."""
        row = int(is_invalid.argmax())
        others = is_invalid.sum() - 1
        more = f" (and {others:,} more such cells)" if others else ""
        return (
            f"{self.locate(row)}: expected {expected} in column {column!r}, found "
            f"{reprlib.repr(self.text(column).iloc[row])}{more}"
        )

    def invalid_cells(
        self, column: str, is_invalid: NDArray[np.bool_], expected: str
    ) -> ConfigError:
        """Return the error for `describe_cells`."""
        problem = self.describe_cells(column, is_invalid, expected)
        return ConfigError(
            problem,
            "correct the cell or leave it empty",
            code=ErrorCode.INVALID_TABLE,
            subject=column,
        )

    def describe_guesses(self) -> list[str]:
        """Name the columns in which only other columns suggest that "1.020" means 1020."""
        notices = []
        for column in self.columns:
            text = self._number_text(column)
            unclear = text[text.str.fullmatch(_POINT_OR_GROUP)]
            if len(unclear) and not _comma_votes(text) and self._has_decimal_comma(text):
                value = unclear.iloc[0]
                notices.append(
                    f"{self.name}: {value} in column {column!r} is read as "
                    f"{value.replace('.', '')}, because other columns have decimal commas; if that "
                    f"is wrong, write it as {value}0"
                )
        return notices

    @cached_property
    def _spellings(self) -> dict[str, str]:
        return {column.lower(): column for column in self.columns}

    def _number_text(self, column: str) -> Any:
        text = self.cells[self.find(column)].str.lower().str.replace("−", "-", regex=False)
        text = text.str.replace(_DECORATION, "", regex=True).str.strip()
        if (is_grouped := text.str.fullmatch(_WITH_SPACES)).any():
            text = text.mask(is_grouped, text.str.replace(_SPACE, "", regex=True))
        return text.mask(text.isin(MISSING + MISSING_NUMBERS), "")

    def _has_decimal_comma(self, text: Any) -> bool:
        """Decide by the column, or, if all values are like "1,234", by the file."""
        marks = "[.,]" if self.delimiter else ","  # Parquet's floats always have a decimal point.
        if not text.str.contains(marks).any():
            return False
        if votes := _comma_votes(text) or self._file_comma_votes:
            return votes > 0
        return self.delimiter != "," and bool(text.str.contains(",").any())

    @cached_property
    def _file_comma_votes(self) -> int:
        return sum(_comma_votes(self._number_text(column)) for column in self.columns)


def read_table(path: Path) -> Table:
    """Read a CSV or Parquet file. The format is detected from the content.

    Raises:
        ConfigError: The file is unreadable, malformed or without rows.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"cannot read {path}: {error.strerror}",
            "name a CSV or Parquet file",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None
    is_parquet = content.startswith(b"PAR1\x15") or path.suffix.lower() in (".parquet", ".pq")
    return _read_parquet(content, path.name) if is_parquet else _read_csv(content, path.name)


def read_frame(frame: Any) -> Table:
    """Convert a pandas data frame. Raises ConfigError."""
    name = "the data frame"
    cells = pd.DataFrame(frame).astype("string").fillna("")
    header = list(map(str, cells.columns))
    cells.columns = range(len(header))
    cells.index = range(1, len(cells) + 1)
    return Table(name, _clean(cells, header, name), None)


def quote_all(names: list[str], limit: int = 8) -> str:
    """Return the first names in quotes, for a message."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(repr(name[:60]) for name in names[:limit]) + more


def invalid_table(name: str, message: str, *hints: str) -> ConfigError:
    """Return the error for a file that is malformed as a whole."""
    return ConfigError(message, *hints, code=ErrorCode.INVALID_TABLE, subject=name)


def _comma_votes(text: Any) -> int:
    return int(text.str.fullmatch(_WITH_COMMA).sum()) - int(text.str.fullmatch(_WITH_POINT).sum())


def _read_parquet(content: bytes, name: str) -> Table:
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        source = pq.ParquetFile(pa.BufferReader(content)).read()
    except (pa.ArrowException, OSError) as error:
        message = with_hints(
            f"{name} is not a valid Parquet file ({first_line(error)})", "export it again"
        )
        raise invalid_table(name, message) from None
    header = []
    columns = []
    notices = []
    for column, values in zip(source.column_names, source.columns, strict=True):
        try:
            columns.append(values.cast(pa.string()).fill_null("").to_pandas().array)
            header.append(column)
        except pa.ArrowException:
            notices.append(f"left out column {column!r}: its type {values.type} is not supported")
    cells = pd.DataFrame(dict(enumerate(columns)), index=range(1, source.num_rows + 1))
    return Table(name, _clean(cells, header, name), None, notices)


def _read_csv(content: bytes, name: str) -> Table:
    for signature, format_name in _OTHER_FORMATS.items():
        if content.startswith(signature):
            raise invalid_table(
                name, f"{name} is {format_name}", "save the table as CSV or Parquet"
            )
    try:
        text, notices = decode_text(content, name)
        delimiter, rows = split_csv(unicodedata.normalize("NFC", text))
    except LineError as error:
        raise invalid_table(name, f"{name}, line {error.line}: {error}") from None
    if not rows:
        raise invalid_table(name, f"{name} is empty; expected column names and then the rows")
    header_line = next(iter(rows))
    header = rows.pop(header_line)
    if _looks_like_data(header):
        raise invalid_table(
            name,
            f"{name}, line {header_line}: expected column names, found numbers",
            "add a first line that names the columns",
        )
    for line, row in rows.items():
        if len(row) != len(header):
            remedy = "add the missing cells, which may be empty"
            if len(row) > len(header):
                remedy = f"put values that contain {delimiter!r} in double quotes"
            if len(header) == 1:
                remedy = "remove any title above the column names"
            raise invalid_table(
                name,
                f"{name}, line {line}: found {len(row)} cells, but the header in line "
                f"{header_line} has {len(header)}",
                remedy,
            )
    cells = pd.DataFrame(list(rows.values()), index=list(rows), dtype=object)
    table = Table(name, _clean(cells, header, name), delimiter)
    return replace(table, notices=notices + table.describe_guesses())


def _looks_like_data(header: list[str]) -> bool:
    number = f"{_WITH_POINT}|{_WITH_COMMA}"
    values = [float(cell) for cell in header if re.fullmatch(r"[0-9]+(\.[0-9]+)?", cell)]
    count = sum(bool(re.fullmatch(number, cell.strip())) for cell in header)
    # Names such as 0, 1, 2, years or the wavelengths of a spectrum are accepted.
    ordered = sorted(set(values))
    is_numbering = sum(map(str.isdecimal, header)) == count > 2 and values == ordered
    is_spectrum = len(values) == count >= SPECTRUM_COLUMNS_MIN and ordered in (values, values[::-1])
    is_series = is_numbering or is_spectrum
    return 2 * count > len(header) and not is_series


def _clean(cells: Any, header: list[str], name: str) -> Any:
    if cells.empty:
        raise invalid_table(name, f"{name} has no rows; expected one row for each example")
    columns = {}
    seen = set()
    for position, written in enumerate(header):
        # pandas gives this name to a column without one, which is usually its own index.
        column = " ".join(written.split()) or f"Unnamed: {position}"
        if column.lower() in seen:
            message = with_hints(f"{name} has two columns named {column!r}", "rename or remove one")
            raise invalid_table(name, message)
        seen.add(column.lower())
        columns[column] = cells[position].astype("string[pyarrow]").str.strip()
    return pd.DataFrame(columns)
