"""The creator's choice of a table's label and input columns.

A column that is left out here appears in nothing that is sent, not even by name.
"""

import re
from collections import Counter
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pnode.ipc.statistics import COUNT_MIN
from p2pnode.recipes.columns import Column, invalid_description, is_name, parse_columns, parse_label
from p2pnode.recipes.spellings import TRUTH_VALUES, are_codes, merge_spellings
from p2pnode.recipes.table import Table

TEXT_LENGTH_MIN = 40  # Characters. Longer values, on average, are free text.
IDENTIFIER_ROWS_MIN = 20  # Fewer distinct integers can be a coincidence.
IDENTIFIER_DIGITS_MIN = 7
# A column of numbers and text is categorical if it has few values, such as "0", "1" and "many".
# Otherwise it is numeric if the text is rare, or only a few words such as "negative".
MIXED_CATEGORIES_MAX = 10
TEXT_SHARE_MAX = 0.05
TEXT_VALUES_MAX = 3

_IDENTIFIER_NAME = re.compile(
    r"\b(id|uuid|guid|identifier|mrn|ssn|name|(first|last|sur|full|user)name|e ?mail|phone|address"
    r"|(patient|subject|customer|user|record|case)(id| (no|nr|number))|index level \d+)$"
    r"|^(id\b|unnamed \d+$|(index|patient|subject)$)"
)
_BAND = r"^[<>≤≥]|\+$"  # "<50" and ">=50" must not both become 50.
_TEXT_NAME = re.compile(r"\b(notes?|comments?|remarks?)$")
# The names and numbers of things are ordinary categories. Any other may identify a person.
_THING_NAME = re.compile(
    r"\b(product|item|article|brand|model|category|type|store|shop|site|branch|plant|line|machine"
    r"|sensor|station|department|ward|city|region|state|country|drug|crop|day|month) (name|id)$"
)
_SUBJECT_NAME = re.compile(
    r"^(id|mrn|ssn)$"
    r"|\b(patient|subject|participant|person|customer|client|user|student|employee|animal|cow)"
)


@dataclass(frozen=True, slots=True)
class TableSchema:
    """The columns that all members read.

    Numeric columns hold the creator's mean and deviation, and the label holds its classes. These
    follow from the creator's published statistics. With them, a member detects mismatched units or
    class names before its own statistics corrupt the totals.
    """

    label: Column
    columns: tuple[Column, ...]

    @classmethod
    def parse(cls, value: object) -> TableSchema:
        """Validate the result of a peer's `to_json`. Raises ConfigError."""
        match value:
            case {"label": written, "columns": [*columns]}:
                label = parse_label(written)
                return cls(label, parse_columns(columns, label))
        raise invalid_description("expected a label and columns")

    def to_json(self) -> dict[str, Any]:
        """Return the value from which `parse` restores this schema."""
        return {
            "label": self.label.to_json(),
            "columns": [column.to_json() for column in self.columns],
        }


def common_values(table: Table, column: str, limit: int) -> dict[str, int]:
    """Return the counts of the values that may be published, most frequent first."""
    written = Counter(table.categories(column))
    as_codes = are_codes(value for value, count in written.items() if count >= COUNT_MIN)
    counts = merge_spellings(written, as_codes=as_codes)
    common = [(value, n) for value, n in counts.items() if n >= COUNT_MIN and is_name(value)]
    return {value: int(count) for value, count in common[:limit]}


def is_numeric(table: Table, column: str) -> bool:
    """Return whether a column holds quantities, so that any text stands for a missing value."""
    if _THING_NAME.search(_words(column)):
        return False
    cells = table.text(column)
    present = cells[cells != ""]
    words = cells[table.non_numbers(column) | cells.str.lower().isin(TRUTH_VALUES)]
    if present.nunique() <= MIXED_CATEGORIES_MAX and present.str.contains(_BAND).any():
        return False
    if present.nunique() > 1 and not present.str.contains("[0-9]").any():
        return False  # Such as "$" and "$$", which as numbers are missing.
    if len(words) <= TEXT_SHARE_MAX * len(present):
        return True
    return bool(words.nunique() <= TEXT_VALUES_MAX and present.nunique() > MIXED_CATEGORIES_MAX)


def reason_to_leave_out(table: Table, column: str) -> str | None:
    """Return why a column should not be an input, or None."""
    text = table.text(column)
    present = text[text != ""]
    if is_identifier_name(column):
        return "its name suggests an identifier"
    if present.empty:
        return "it is empty"
    if is_numeric(table, column):
        return (
            "it looks like an identifier or a row counter" if _is_serial_number(present) else None
        )
    if table.has_dates(column):
        return None
    if _TEXT_NAME.search(_words(column)) or present.str.len().mean() > TEXT_LENGTH_MIN:
        return "it looks like free text"
    if 2 * present.nunique() > len(present):
        return "its values are mostly distinct, and not plain numbers"
    return None


def is_identifier_name(column: str) -> bool:
    """Return whether a column has a name such as "patient_id"."""
    words = _words(column)
    return bool(_IDENTIFIER_NAME.search(words) and not _THING_NAME.search(words))


def is_subject_name(column: str) -> bool:
    """Return whether a column identifies whom a row is about, and not a doctor or a record."""
    return is_identifier_name(column) and bool(_SUBJECT_NAME.search(_words(column)))


def _words(column: str) -> str:
    return re.sub(r"[\W_]+", " ", re.sub("(?<=[a-z])(?=[A-Z])", " ", column)).lower().strip()


def _is_serial_number(present: Any) -> bool:
    is_distinct = len(present) >= IDENTIFIER_ROWS_MIN and present.nunique() == len(present)
    if not is_distinct or not present.str.fullmatch("[0-9]{1,30}").all():
        return False
    lengths = present.str.len()
    numbers = present.astype(float)
    is_counter = numbers.is_monotonic_increasing or np.ptp(numbers) < 2 * len(present)
    return bool(is_counter or lengths.min() == lengths.max() >= IDENTIFIER_DIGITS_MIN)
