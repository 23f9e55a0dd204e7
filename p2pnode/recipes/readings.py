"""Read a column of text under every decimal mark, or under every order of dates.

Nothing here chooses a reading. A cell's readings don't depend on any other cell.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from p2pnode.recipes.notation import Convention, DateOrder, DecimalMark
from p2pnode.recipes.spellings import TRUTH_VALUES

_SPREADSHEET_ERRORS = ("#n/a", "#nv", "#div/0!", "#value!", "#wert!", "#ref!", "#name?", "#num!")
MISSING = ("", "?", ".", "na", "n/a", "<na>", "nan", "null", "\\n", *_SPREADSHEET_ERRORS)
MISSING_NUMBERS = ("none", "missing", "unknown", "-", "--")  # These can be real categories.
TWO_DIGIT_YEAR_MAX = 2039
YEARS = (1800, 2200)  # Others are placeholders, such as 9999-12-31.

_NUMBER = r"[+-]?(([0-9]+|[1-9][0-9]{0,2}(GROUP[0-9]{3})+)(MARK[0-9]*)?|MARK[0-9]+)(e[+-]?[0-9]+)?"
_WITH_POINT = _NUMBER.replace("GROUP", ",").replace("MARK", r"\.")
_WITH_COMMA = _NUMBER.replace("GROUP", r"\.").replace("MARK", ",")
NUMBER = f"{_WITH_POINT}|{_WITH_COMMA}"
_SPACE = "[ \u00a0\u202f'\u2019]"  # French and Swiss thousands separators.
_WITH_SPACES = f"[+-]?[1-9][0-9]{{0,2}}({_SPACE}[0-9]{{3}})+([.,][0-9]*)?"
# Around a number, as in "$12.50", "< 0.5", "3+" or "40 %".
_DECORATION = r"^[<>≤≥~]=?|[$€£¥₹] ?|[%+]$"
_NEGATIVE = r"^\(([0-9][0-9., ]*)\)$|^([0-9][0-9.,]*)-$"  # In accounts: "(4.00)" or "4,00-".

_TIME = "(,? [0-9].*|T[0-9].*)?"
_ISO_DATE = "[0-9]{4}[-/.][0-9]{1,2}[-/.][0-9]{1,2}"
_LOCAL_DATE = "([0-9]{1,2})[-/.]([0-9]{1,2})[-/.]([0-9]{4}|[0-9]{2})"
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
_NAMED_DATE = f"([0-9]{{1,2}}[- ]?{_MONTH}[- ]?|{_MONTH} [0-9]{{1,2}},?[- ])[0-9]{{2,4}}"
DATE = f"(?i)({_ISO_DATE}|{_LOCAL_DATE}|{_NAMED_DATE}){_TIME}"
_TIME_ZONE = r"(:[0-9.]+(?: ?[AP]M)?) ?(Z|[A-Z]{3,4}|[+-][0-9]{2}(:?[0-9]{2})?)$"
# The places of the year, the month and the day.
_PLACES = {
    DateOrder.DAY_FIRST: (2, 1, 0),
    DateOrder.MONTH_FIRST: (2, 0, 1),
    DateOrder.YEAR_FIRST: (0, 1, 2),
}

Floats = NDArray[np.float64]
Mask = NDArray[np.bool_]


@dataclass(frozen=True)
class Readings:
    """A column's values under each convention, with NaN where that can't read a cell."""

    values: dict[Convention, Floats]

    @cached_property
    def is_readable(self) -> Mask:
        """The cells that have any reading."""
        return np.asarray(~np.isnan(np.stack([*self.values.values()])).all(axis=0))

    @cached_property
    def fitting(self) -> list[Convention]:
        """The conventions that can read all of those."""
        return [each for each in self.values if not self.misfits(each).any()]

    def misfits(self, convention: Convention) -> Mask:
        """Return the cells that only other conventions can read."""
        return self.is_readable & np.isnan(self.values[convention])

    def differ(self, first: Convention, second: Convention) -> Mask:
        """Return the cells that both can read, but as different values."""
        one, other = self.values[first], self.values[second]
        return (one < other) | (one > other)


def number_text(cells: Any) -> Any:
    """Return cells without what surrounds a number. A missing value is empty."""
    text = cells.str.lower().str.replace("−", "-", regex=False)
    text = text.str.replace(_DECORATION, "", regex=True).str.strip()
    text = text.str.replace(_NEGATIVE, r"-\1\2", regex=True)
    if (is_grouped := text.str.fullmatch(_WITH_SPACES)).any():
        text = text.mask(is_grouped, text.str.replace(_SPACE, "", regex=True))
    if (is_truth := text.isin(TRUTH_VALUES)).any():
        text = text.mask(is_truth, text.map(TRUTH_VALUES))
    return text.mask(text.isin(MISSING + MISSING_NUMBERS), "")


def read_numbers(text: Any) -> Readings:
    """Read the result of `number_text`."""

    def read(pattern: str, *, separator: str) -> Floats:
        is_number = text.str.fullmatch(pattern).to_numpy(bool)
        plain = text[is_number].str.replace(separator, "", regex=False)
        values = np.full(len(text), np.nan)
        values[is_number] = np.asarray(plain.str.replace(",", ".", regex=False), dtype=object)
        return values

    return Readings(
        {
            DecimalMark.POINT: read(_WITH_POINT, separator=","),
            DecimalMark.COMMA: read(_WITH_COMMA, separator="."),
        }
    )


def read_dates(cells: Any) -> Readings:
    """Read dates as days since 1970. Time zones are ignored."""
    rows, distinct = cells.factorize()
    text = pd.Series(distinct).str.replace(_TIME_ZONE, r"\1", regex=True)
    parts = text.str.extract(f"^{_LOCAL_DATE}{_TIME}$").dropna(subset=0)
    is_date = text.str.fullmatch(f"{DATE}|[0-9]{{8}}")
    plain = text[is_date].drop(parts.index)
    days = _days(plain, has_century=plain.str.contains("[0-9]{4}"))
    values: dict[Convention, Floats] = {}
    for order in DateOrder:
        both = pd.concat([days, _local_days(parts, order)])
        values[order] = both.reindex(text.index).to_numpy(np.float64)[rows]
    return Readings(values)


def _local_days(parts: Any, order: DateOrder) -> Any:
    fields = (parts[0], parts[1], parts[2])
    year, month, day = (fields[place] for place in _PLACES[order])
    is_valid = (year.str.len() > 1) & (day.str.len() < 3) & (month.astype(int) <= 12)
    has_century = year.str.len() > 2
    written = year.where(has_century, "20" + year) + "-" + month + "-" + day + parts[3].fillna("")
    return _days(written[is_valid], has_century=has_century[is_valid])


def _days(text: Any, *, has_century: Any) -> Any:
    dates = pd.to_datetime(text, format="mixed", errors="coerce", utc=True)
    dates[(dates.dt.year > TWO_DIGIT_YEAR_MAX) & ~has_century] -= pd.DateOffset(years=100)
    elapsed = dates[dates.dt.year.between(*YEARS)] - pd.Timestamp("1970", tz="UTC")
    return elapsed / pd.Timedelta(days=1)
