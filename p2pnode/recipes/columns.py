"""The columns of a table's model: their encoding, their validation, and the check of units."""

import math
import reprlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.readings import Floats
from p2pnode.recipes.spellings import index_of
from p2pnode.recipes.table import NUMBER_MAX, Table

# With these limits, the statistics of all numeric columns and classes fit one record of statistics.
COLUMNS_MAX = 500
NAME_BYTES_MAX = 100
CLASSES_MAX = 100
CATEGORIES_MAX = 1000  # Per column. Rarer categories are treated as missing values.
SCALE_MIN = 1 / NUMBER_MAX
DEVIATIONS_MAX = 8.0  # Standardized inputs are clipped here, so that a typo can't dominate.
DATE_DEVIATIONS_MAX = 2.0  # A date after the training period counts as its end.
# The time of day, the weekday and the season, as (period, resolution) in days.
DATE_CYCLES = ((1.0, 2.0**-20), (7.0, 1.0), (365.2425, 1.0))
CYCLE_RANGE = math.sqrt(12)  # Gives a uniform phase a standard deviation of 1.
UNUSABLE_CELLS_MAX = 4  # In a column without any usable cell. More suggest another coding.

# Thresholds for doubts about units. They accept the four hospitals of the heart-disease data set.
UNITS_DISTANCE = 1.5  # Between two means, in sums of both standard deviations.
UNITS_RATIO = 1.5  # Between two means that are so far apart.
UNITS_RATIO_ALONE = 8.0  # Between both the means and the standard deviations.
UNITS_VALUES_MIN = 5
# A doubt is near certainty if one of these conversions, as (factor, offset), makes values alike:
# from kg to lb, inches to cm, meters to feet, °C to °F and K, mmol/l to mg/dl (glucose and
# cholesterol), mg/dl to µmol/l (creatinine), hours to minutes, and between metric prefixes.
CONVERSIONS = (
    (2.2046, 0),
    (2.54, 0),
    (3.281, 0),
    (1.8, 32),
    (1, 273.15),
    *((factor, 0) for factor in (18.02, 38.67, 88.42, 60, 100, 1e3, 1e6)),
)
ALIKE_DISTANCE = 0.5  # Between two means, in standard deviations.
ALIKE_RATIO = 1.3  # Between two standard deviations.


@dataclass(frozen=True, slots=True)
class UnitsDoubt:
    """A column whose values differ widely from those of other members."""

    text: str
    is_near_certain: bool


@dataclass(frozen=True, slots=True)
class NumericColumn:
    """A column that is standardized. A missing value is replaced with the mean.

    Attributes:
        name: The column's name.
        mean: The mean, in the column's units.
        deviation: The standard deviation, in the column's units.
        flags_missing: Whether a second input tells the model that the value is missing.
        dates: True for dates, whose unit is days since 1970. They add an input for each cycle.
    """

    name: str
    mean: float
    deviation: float
    flags_missing: bool = False
    dates: bool = False

    @property
    def scale(self) -> float:
        """The divisor for standardizing."""
        return self.deviation if self.deviation >= SCALE_MIN else max(abs(self.mean), 1.0)

    @property
    def width(self) -> int:
        return 1 + len(self.cycles) + self.flags_missing

    @property
    def cycles(self) -> tuple[tuple[float, float], ...]:
        return DATE_CYCLES if self.dates else ()

    @property
    def deviations_max(self) -> float:
        return DATE_DEVIATIONS_MAX if self.dates else DEVIATIONS_MAX

    def read(self, table: Table) -> Floats:
        """Return the values, with NaN for missing and unusable cells. Raises ConfigError."""
        name = self.name
        values = table.days(name) if self.dates else table.numbers(name, allows_text=True)
        if np.isnan(values).all():
            is_unusable, expected = self._find_unusable(table, values)
            if is_unusable.sum() > UNUSABLE_CELLS_MAX:
                raise table.invalid_cells(name, is_unusable, expected)
        return values

    def encode(self, table: Table) -> NDArray[np.float32]:
        """Return the model's inputs, of shape (rows, width). Raises ConfigError."""
        values = self.read(table)
        standardized = (values - self.mean) / self.scale
        inputs = [standardized.clip(-self.deviations_max, self.deviations_max)]
        for period, resolution in self.cycles:
            turns = (np.floor(values / resolution) + 0.5) * (resolution / period)
            inputs.append(CYCLE_RANGE * (turns % 1 - 0.5))
        if self.flags_missing:
            inputs.append(np.isnan(values).astype(float))
        return np.asarray(np.nan_to_num(np.column_stack(inputs)), dtype=np.float32)

    def notices(self, table: Table) -> list[str]:
        """Return warnings about cells that were not used as they are. Raises ConfigError."""
        values = self.read(table)
        notices = []
        is_unusable, expected = self._find_unusable(table, values)
        if is_unusable.any():
            problem = table.describe_cells(self.name, is_unusable, expected)
            notices.append(f"{problem}, which is treated as missing")
        return notices if self.dates else notices + self._describe_unusual(table, values)

    def _find_unusable(self, table: Table, values: Floats) -> tuple[NDArray[np.bool_], str]:
        if self.dates:
            is_present = (table.text(self.name) != "").to_numpy(bool)
            return np.isnan(values) & is_present, "a date such as 2025-05-31"
        return table.non_numbers(self.name), "a number"

    def _describe_unusual(self, table: Table, values: Floats) -> list[str]:
        present = values[~np.isnan(values)]
        if not len(present):
            return [f"{table.name}: column {self.name!r} is empty"]
        distances = np.nan_to_num(np.abs(values - self.mean) / self.scale)
        row = int(distances.argmax())
        usual = f"the swarm's values are {self.mean:.4g} ± {self.deviation:.3g}"
        is_constant = len(present) >= UNITS_VALUES_MIN and np.ptp(present) == 0
        is_flag = 0 <= self.mean <= 1
        if is_constant and not is_flag and distances[row] > UNITS_DISTANCE:
            return [
                f"{table.name}: column {self.name!r} is always {present[0]:g}, but {usual}; if "
                "that means 'not measured', leave the cells empty"
            ]
        if count := int((distances > DEVIATIONS_MAX).sum()):
            more = f" (and {count - 1:,} more such values)" if count > 1 else ""
            return [
                f"{table.locate(row)}: {self.name!r} is {values[row]:g}{more}, but {usual}; check "
                "for a typo or another unit"
            ]
        return []

    def compare_units(self, table: Table, whose: str) -> UnitsDoubt | None:
        """Describe a possible difference in units, if there is one. Raises ConfigError."""
        if self.dates:
            return None
        values = self.read(table)
        present = values[~np.isnan(values)]
        if len(present) < UNITS_VALUES_MIN or len(np.unique(present)) <= 2 or not self.deviation:
            return None
        mean = float(present.mean())
        deviation = float(present.std())
        is_apart = abs(mean - self.mean) > UNITS_DISTANCE * (deviation + self.deviation)
        ratio = _ratio(mean, self.mean)
        is_scaled = min(ratio, _ratio(deviation, self.deviation)) >= UNITS_RATIO_ALONE
        if not is_scaled and not (is_apart and ratio >= UNITS_RATIO):
            return None
        small, large = sorted([(mean, deviation), (self.mean, self.deviation)])
        return UnitsDoubt(
            f"{self.name!r} is {mean:.4g} ± {deviation:.3g}, but {whose} is {self.mean:.4g} ± "
            f"{self.deviation:.3g}",
            is_near_certain=_is_converted(small, large),
        )

    def to_json(self) -> dict[str, Any]:
        """Return the value from which `parse_column` restores this column."""
        return {
            "name": self.name,
            "mean": self.mean,
            "deviation": self.deviation,
            "flags_missing": self.flags_missing,
            "dates": self.dates,
        }


@dataclass(frozen=True, slots=True)
class CategoricalColumn:
    """A column whose input is the category's number from 1, or 0 if it is missing or unknown.

    Attributes:
        merges_groups: True for a stored model that was trained with "10,000" as the category 10.
    """

    name: str
    categories: tuple[str, ...]
    merges_groups: bool = False

    def indexes(self, table: Table) -> NDArray[np.int64]:
        """Return each row's index in `categories`, or -1."""
        values = table.categories(self.name)
        return index_of(values, self.categories, merges_groups=self.merges_groups)

    @property
    def width(self) -> int:
        return 1

    def encode(self, table: Table) -> NDArray[np.float32]:
        """Return the model's inputs, of shape (rows, width)."""
        return (1 + self.indexes(table)[:, None]).astype(np.float32)

    def notices(self, table: Table) -> list[str]:
        """Return warnings about unknown categories."""
        values = table.categories(self.name)
        unknown = np.flatnonzero((self.indexes(table) < 0) & (values != ""))
        if not len(unknown):
            return []
        first = int(unknown[0])
        more = f" (and {len(unknown) - 1:,} more such values)" if len(unknown) > 1 else ""
        return [
            f"{table.locate(first)}: {reprlib.repr(values[first])} in column "
            f"{self.name!r}{more} is a rare or unknown category, and is treated as missing"
        ]

    def to_json(self) -> dict[str, Any]:
        """Return the value from which `parse_column` restores this column."""
        return {
            "name": self.name,
            "categories": list(self.categories),
            "merges_groups": self.merges_groups,
        }


Column = NumericColumn | CategoricalColumn


def is_name(text: object) -> bool:
    """Return whether `text` may be the name of a column, a category or a class."""
    if not isinstance(text, str) or not text.isprintable() or text != text.strip():
        return False
    return 0 < len(text.encode()) <= NAME_BYTES_MAX


def parse_names(names: Sequence[object], what: str, limit: int) -> tuple[str, ...]:
    """Validate a peer's list of distinct names. Raises ConfigError."""
    if len(names) > limit:
        raise invalid_description(f"it has more than {limit} {what}")
    if not all(map(is_name, names)) or len({str(name).lower() for name in names}) < len(names):
        raise invalid_description(f"its {what} have invalid or repeated names")
    return tuple(map(str, names))


def parse_column(value: Any, *, categories_max: int = CATEGORIES_MAX) -> Column:
    """Validate the result of a peer's `to_json`. Raises ConfigError."""
    match value:
        case {"name": str(name), "categories": [*categories]} if is_name(name):
            names = parse_names(categories, "categories", categories_max)
            return CategoricalColumn(name, names, bool(value.get("merges_groups", True)))
        case {
            "name": str(name),
            "mean": int() | float() as mean,
            "deviation": int() | float() as deviation,
            "flags_missing": bool(flags_missing),
            "dates": None | bool() | "month first" | "day first" as dates,
        } if is_name(name) and abs(mean) <= NUMBER_MAX and 0 <= deviation <= NUMBER_MAX:
            return NumericColumn(name, float(mean), float(deviation), flags_missing, bool(dates))
    raise invalid_description("a column is malformed")


def parse_columns(values: Sequence[object], label: Column) -> tuple[Column, ...]:
    """Validate a peer's input columns. Raises ConfigError."""
    if not 0 < len(values) <= COLUMNS_MAX:
        raise invalid_description(f"expected 1 to {COLUMNS_MAX} columns, got {len(values):,}")
    columns = tuple(map(parse_column, values))
    parse_names([column.name for column in (label, *columns)], "columns", COLUMNS_MAX + 1)
    return columns


def parse_label(value: object) -> Column:
    """Validate a peer's label, whose categories are the classes. Raises ConfigError."""
    return parse_column(value, categories_max=CLASSES_MAX)


def invalid_description(reason: str) -> ConfigError:
    """Return the error for a malformed schema or description."""
    return ConfigError(
        f"the description of the model's inputs is invalid: {reason}",
        "use the same version of p2pnode as the swarm's creator",
        code=ErrorCode.INVALID_DESCRIPTION,
    )


def describe_doubts(table: Table, doubts: Sequence[UnitsDoubt]) -> str:
    """Return one message for all doubts about a table's units."""
    return f"{table.name} may have other units: {'; '.join(doubt.text for doubt in doubts)}"


def _is_converted(small: tuple[float, float], large: tuple[float, float]) -> bool:
    """Compare two pairs of a mean and a standard deviation."""
    small_mean, small_deviation = small
    mean, deviation = large
    return any(
        abs(factor * small_mean + offset - mean) <= ALIKE_DISTANCE * deviation
        and _ratio(factor * small_deviation, deviation) <= ALIKE_RATIO
        for factor, offset in CONVERSIONS
    )


def _ratio(first: float, second: float) -> float:
    low, high = sorted((abs(first), abs(second)))
    return high / low if low else math.inf
