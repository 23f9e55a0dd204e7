"""A table of text cells, and the one rule by which they become numbers and dates.

A cell such as 1.828 or 01/02/2026 has several readings. It is read

1. as an option says, or as the model's training data were;
2. else in the one way that fits its column, or the file's other columns;
3. else with a decimal point in a comma-separated file, and with the day first between points.

Otherwise it is an error, and so it is in a file that contradicts the first. So other rows can't
change a cell's value once its notation is known.

Every cell keeps its position, so that an error can name it.
"""

import reprlib
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.recipes import readings
from p2pnode.recipes.notation import OPTIONS, Convention, DateOrder, DecimalMark, Notation
from p2pnode.recipes.readings import MISSING, Floats, Mask, Readings

NUMBER_MAX = 1e30  # Sums of squares must fit the records of statistics, and values float32.
WITNESS_SHARE_MIN = 0.9  # Of a column's cells, which must be readable for it to show a convention.


@dataclass(frozen=True, kw_only=True)
class Table:
    """A file's cells.

    Attributes:
        name: The file's name, for messages.
        cells: Text without surrounding spaces. The index holds each row's line in a CSV file, or
            else its number, counted from 1.
        delimiter: The CSV file's delimiter, or empty.
        typed: The columns whose numbers with a mark were stored as numbers, and not as text.
        given: What the options say.
        trained: For a prediction, the notation of the training data.
        notices: What the user should know about how the file was read.
    """

    name: str
    cells: Any
    delimiter: str = ""
    typed: frozenset[str] = frozenset()
    given: Notation = field(default_factory=Notation)
    trained: Notation | None = None
    notices: list[str] = field(default_factory=list)
    _whole: Table | None = None  # From which rows were selected.

    def __len__(self) -> int:
        return len(self.cells)

    @property
    def columns(self) -> list[str]:
        return list(self.cells.columns)

    def select(self, rows: Mask) -> Table:
        """Return the rows that this mask selects. They are read as before."""
        return replace(self, cells=self.cells[rows], _whole=self._whole or self)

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
        for row, cells in enumerate(self.cells.head().to_numpy()):
            if missing[0].lower() in map(str.lower, cells):
                remedy = f"if {self.locate(row)} has the column names, remove the rows above it"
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
        """Return a column's cells with single spaces. See `spellings` for how they compare."""
        rows, distinct = self.text(column).factorize()
        names = np.array([" ".join(value.split()) for value in distinct], dtype=object)
        return np.asarray(names[rows])

    def non_numbers(self, column: str) -> Mask:
        """Return a mask of the cells that are neither numbers nor missing."""
        is_present = (readings.number_text(self.cells[self.find(column)]) != "").to_numpy(bool)
        whole = self._whole or self
        result: Mask = is_present & ~whole._read(column, DecimalMark).is_readable[self._rows]
        return result

    def numbers(self, column: str, *, allows_text: bool = False) -> Floats:
        """Return a column's values, with NaN for missing values and for any allowed text.

        Raises:
            ConfigError: A cell is ambiguous, or not a finite number.
        """
        values = (self._whole or self)._values(column, DecimalMark)[self._rows]
        if not allows_text and (is_text := self.non_numbers(column)).any():
            raise self.invalid_cells(column, is_text, "a number")
        if (is_huge := np.abs(values) > NUMBER_MAX).any():
            raise self.invalid_cells(column, is_huge, f"a number of at most {NUMBER_MAX:g}")
        return values

    def has_dates(self, column: str) -> bool:
        """Return whether most of a column's values look like dates."""
        text = self.text(column)
        return bool(2 * text.str.fullmatch(readings.DATE).sum() > (text != "").sum())

    def days(self, column: str) -> Floats:
        """Return a column's dates as days since 1970, or NaN. Raises `ConfigError` if ambiguous."""
        return (self._whole or self)._values(column, DateOrder)[self._rows]

    def notation(self) -> Notation:
        """Return what the options and the cells show about the whole file."""
        whole = self._whole or self
        marks, orders = (whole._shown(kind) for kind in (DecimalMark, DateOrder))
        return Notation(
            decimal=self.given.decimal or (DecimalMark(*marks) if len(marks) == 1 else None),
            dates=self.given.dates or (DateOrder(*orders) if len(orders) == 1 else None),
            delimiter=self.delimiter,
        )

    # Messages

    def describe_cells(self, column: str, is_invalid: Mask, expected: str) -> str:
        """Name the first of some unusable cells, and count the others."""
        row = int(is_invalid.argmax())
        others = is_invalid.sum() - 1
        more = f" (and {others:,} more such cells)" if others else ""
        return (
            f"{self.locate(row)}: expected {expected} in column {column!r}, found "
            f"{reprlib.repr(self.text(column).iloc[row])}{more}"
        )

    def invalid_cells(self, column: str, is_invalid: Mask, expected: str) -> ConfigError:
        """Return the error for `describe_cells`."""
        problem = self.describe_cells(column, is_invalid, expected)
        hint = "correct the cell or leave it empty"
        return ConfigError(problem, hint, code=ErrorCode.INVALID_TABLE, subject=column)

    # The rule

    @cached_property
    def _spellings(self) -> dict[str, str]:
        return {column.lower(): column for column in self.columns}

    @cached_property
    def _rows(self) -> NDArray[np.intp]:
        """The positions of these rows in the whole table."""
        return np.asarray((self._whole or self).cells.index.get_indexer(self.cells.index))

    @cached_property
    def _readings(self) -> dict[tuple[str | None, type[Convention]], Readings]:
        return {}

    @cached_property
    def _shown_by_kind(self) -> dict[type[Convention], set[Convention]]:
        return {}

    def _read(self, column: str, kind: type[Convention]) -> Readings:
        key = (self.find(column), kind)
        if key not in self._readings and kind is DateOrder:
            self._readings[key] = readings.read_dates(self.text(column))
        elif key not in self._readings:
            self._readings[key] = readings.read_numbers(readings.number_text(self.text(column)))
        return self._readings[key]

    def _shown(self, kind: type[Convention]) -> set[Convention]:
        """Return the conventions that fit all columns of text with such values."""
        if kind not in self._shown_by_kind:
            shown: set[Convention] = set(kind)
            for column in set(self.columns) - (self.typed if kind is DecimalMark else set()):
                if kind is DecimalMark or self.has_dates(column):
                    found = self._read(column, kind)
                    present = (self.text(column) != "").sum()
                    if found.is_readable.sum() >= WITNESS_SHARE_MIN * present:
                        shown &= set(found.fitting or kind)
            self._shown_by_kind[kind] = shown
        return self._shown_by_kind[kind]

    def _expected(self, column: str, kind: type[Convention]) -> Convention | None:
        """Return what an option or the training data say."""
        trained = self.trained
        if (given := self.given.get(kind)) is not None or trained is None:
            return given
        if kind is DateOrder:
            is_alike = not self._has_points(column)
        else:  # Another delimiter means that another program has written the file.
            is_alike = trained.delimiter == self.delimiter or len(self.columns) == 1
        return (trained.get(kind) if is_alike else None) or self._usual(column, kind)

    def _has_points(self, column: str) -> bool:
        return bool(self.text(column).str.match(r"[0-9]{1,2}\.").any())

    def _usual(self, column: str, kind: type[Convention]) -> Convention | None:
        """Return what the file's form suggests, unless the training data speak against that."""
        known = None if self.trained is None else self.trained.get(kind)
        if kind is DateOrder:
            is_usual = self._has_points(column) and known in (None, DateOrder.DAY_FIRST)
            return DateOrder.DAY_FIRST if is_usual else None
        is_doubtful = known is DecimalMark.COMMA and self.text(column).str.contains(",").any()
        return DecimalMark.POINT if self.delimiter == "," and not is_doubtful else None

    def _values(self, column: str, kind: type[Convention]) -> Floats:
        found = self._read(column, kind)
        if kind is DecimalMark and self.find(column) in self.typed:  # Its text has one reading.
            point, comma = (found.values[each] for each in DecimalMark)
            return np.where(np.isnan(point), comma, point)
        if not found.fitting:
            most = min(found.values, key=lambda each: found.misfits(each).sum())
            expected = f"{_describe(most)}, as in the other rows,"
            raise self.invalid_cells(column, found.misfits(most), expected)
        chosen, *rivals = self._candidates(column, kind)
        for rival in rivals:
            if (differs := found.differ(chosen, rival)).any():
                raise self._ambiguity(column, int(differs.argmax()), chosen, rival)
        return found.values[chosen]

    def _candidates(self, column: str, kind: type[Convention]) -> list[Convention]:
        """Return the conventions that must agree on each cell. The first fits the column."""
        found = self._read(column, kind)
        first, *others = fitting = found.fitting
        if (expected := self._expected(column, kind)) is not None and expected not in fitting:
            if self.given.get(kind) and found.differ(first, expected).any():
                raise self.invalid_cells(column, found.misfits(expected), _describe(expected))
            return [*fitting, expected]
        if self.given.get(kind) is expected is not None:
            return [expected]
        if not any(found.differ(first, other).any() for other in others):
            return [first]
        shown = [each for each in fitting if each in self._shown(kind)]
        if (expected := expected or self._usual(column, kind)) is None:
            return shown or fitting
        return [expected] if expected in shown else fitting

    def _ambiguity(self, column: str, row: int, *conventions: Convention) -> ConfigError:
        option = OPTIONS[type(conventions[0])]
        found = self._read(column, type(conventions[0]))
        values = [_format(each, found.values[each][row]) for each in conventions]
        return ConfigError(
            f"{self.locate(row)}: {self.text(column).iloc[row]!r} in column {column!r} can mean "
            + " or ".join(values),
            *(
                f"if it means {value}, pass {option} {each}"
                for value, each in zip(values, conventions, strict=True)
            ),
            code=ErrorCode.AMBIGUOUS_TABLE,
            subject=option,
        )


def quote_all(names: list[str], limit: int = 8) -> str:
    """Return the first names in quotes, for a message."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(repr(name[:60]) for name in names[:limit]) + more


def _describe(convention: Convention) -> str:
    if isinstance(convention, DecimalMark):
        return f"a decimal {convention}"
    return f"a date with the {convention.replace('-', ' ')}"


def _format(convention: Convention, value: float) -> str:
    if isinstance(convention, DecimalMark):
        return f"{value:.15g}"
    return str(np.datetime64(int(np.floor(value)), "D"))
