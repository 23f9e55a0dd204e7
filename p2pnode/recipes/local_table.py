"""One member's table, the statistics it publishes, and the description from their totals.

A member publishes these statistics over its rows, each only if it covers `COUNT_MIN` rows:

- "sums COLUMN": the count, the sum and the sum of squares of a numeric column's values;
- "count COLUMN = VALUE": the number of rows with a category or class;
- "codes COLUMN": the number of rows, if two of those categories are spellings of one number.

Fewer rows than that must not follow from the sums either, such as the only 1 in a column of zeros.
They are counted as if they had the column's most frequent value.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.ipc.statistics import COUNT_MIN
from p2pnode.recipes.columns import (
    CATEGORIES_MAX,
    CLASSES_MAX,
    COLUMNS_MAX,
    NAME_BYTES_MAX,
    CategoricalColumn,
    Column,
    NumericColumn,
    describe_doubts,
    is_name,
)
from p2pnode.recipes.description import ALL_CATEGORIES_MAX, ROWS_MAX, TableDescription
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.files import read_table
from p2pnode.recipes.holdout import VALIDATION_FRACTION, hold_out
from p2pnode.recipes.notation import Notation
from p2pnode.recipes.schema import (
    TableSchema,
    common_values,
    is_identifier_name,
    is_numeric,
    reason_to_leave_out,
)
from p2pnode.recipes.sheets import invalid_table
from p2pnode.recipes.spellings import TRUTH_VALUES, are_codes, index_of, meaning, merge_spellings
from p2pnode.recipes.table import NUMBER_MAX, Table, quote_all
from p2pnode.recipes.total_rows import find_summaries, find_total_rows

TASKS = ("classification", "regression")
ROWS_MIN = 10
INTEGER_CLASSES_MAX = 10  # A label with more distinct integers is a quantity.
RARE_SHARE_MAX = 0.5  # With more rows in rare classes, the label is probably wrong.
RECORD_BYTES_MAX = 90_000  # A record of statistics holds 96 KB.
CELL_NOTICES_MAX = 3
UNSHARED_CATEGORIES_MAX = 5  # With more, each site probably has its own.
ENTRY_BYTES = 40  # At most this much is added to a name in a record.


@dataclass(frozen=True)
class TableReader:
    """Reads a member's file. The first four attributes are the creator's choices.

    Attributes:
        label: The column to predict.
        task: "classification" or "regression", or None to decide by the label's values.
        ignore: Columns to leave out.
        categorical: Columns to use as categories, even if they hold numbers or look like text.
        accept_units: Columns whose values may differ widely from those of the other members.
        notation: What the member has stated about its file.
        sheet: The title of a workbook's sheet.
    """

    label: str | None = None
    task: str | None = None
    ignore: Sequence[str] = ()
    categorical: Sequence[str] = ()
    accept_units: Sequence[str] = ()
    notation: Notation = field(default_factory=Notation)
    sheet: str | None = None

    def read(self, path: Path, schema: Mapping[str, Any] | None, *, seed: int = 0) -> LocalTable:
        """Read a member's table.

        Args:
            path: The file.
            schema: The creator's schema, or None if this member is the creator.
            seed: Selects other validation rows, for benchmarks. A resumed run must keep it.

        Raises:
            ConfigError: The file is malformed or doesn't fit `schema`, or `schema` is invalid.
        """
        given = None if schema is None else TableSchema.parse(schema)
        names = [self.label] if self.label else []
        if given is not None:
            names = [column.name for column in (given.label, *given.columns)]
        table = replace(read_table(path, names, sheet=self.sheet), given=self.notation)
        notices = list(table.notices)
        if given is None:
            label = self._find_label(table)
        else:
            label = given.label.name
            table.require(
                names,
                "name your columns as the swarm's creator did, or add an empty column if you have "
                "no such values",
            )
            used = set(map(table.find, names))
            if unused := [column for column in table.columns if column not in used]:
                notices.append(f"left out {quote_all(unused)}: the swarm has no such column")
        table.require(list(self.accept_units), "correct --accept-units")
        table = _without_totals(table, label, notices)
        is_regression = (
            isinstance(given.label, NumericColumn) if given else self._is_regression(table, label)
        )
        table = _labeled_rows(table, label, notices, is_regression=is_regression)
        if not is_regression:
            _check_class_names(table, label)
        if given is None:
            target: Column
            if is_regression:
                target = _summarize(table, label)
            else:
                classes = sorted(common_values(table, label, CLASSES_MAX))
                target = CategoricalColumn(label, tuple(classes))
            given = TableSchema(target, self._choose_columns(table, label, notices))
            if self.task is None and is_numeric(table, label):
                task, other = reversed(TASKS) if is_regression else TASKS
                notices.append(f"the values of {label!r} suggest {task}; or pass --task {other}")
        accepted = {name.strip().lower() for name in self.accept_units}
        is_held_out = hold_out(table, given, notices, seed=seed)
        data = LocalTable(table, is_held_out, given, accepted, notices)
        if schema is not None:
            data.compare_with_creator()
        return data

    def _find_label(self, table: Table) -> str:
        if self.label is None:
            raise ConfigError(
                f"pass --label with the column to predict; {table.name} has "
                f"{quote_all(table.columns, limit=30)}",
                code=ErrorCode.INVALID_VALUE,
                subject="--label",
            )
        table.require([self.label], "correct --label")
        table.require(list(self.ignore), "correct --ignore")
        table.require(list(self.categorical), "correct --categorical")
        return str(table.find(self.label))

    def _is_regression(self, table: Table, label: str) -> bool:
        if self.task not in (None, *TASKS):
            raise ConfigError(
                f"invalid --task value: expected {' or '.join(TASKS)}, got {self.task!r}",
                code=ErrorCode.INVALID_VALUE,
                subject="--task",
            )
        if self.task is not None:
            return self.task == "regression"
        if not is_numeric(table, label):
            return False
        values = table.numbers(label, allows_text=True)
        distinct = np.unique(values[~np.isnan(values)])
        return len(distinct) > INTEGER_CLASSES_MAX or bool((distinct % 1).any())

    def _choose_columns(self, table: Table, label: str, notices: list[str]) -> tuple[Column, ...]:
        ignored = {label, *map(table.find, self.ignore)}
        categorical = set(map(table.find, self.categorical))
        columns: list[Column] = []
        for name in table.columns:
            if name in ignored:
                continue
            if name not in categorical and (reason := reason_to_leave_out(table, name)):
                notices.append(f"left out column {name!r}: {reason}; its values are not sent")
            elif name not in categorical and (is_numeric(table, name) or table.has_dates(name)):
                columns.append(_summarize(table, name))
            else:
                columns.append(CategoricalColumn(name, ()))
        if not 0 < len(columns) <= COLUMNS_MAX:
            raise invalid_table(
                table.name,
                f"expected 1 to {COLUMNS_MAX} columns of numbers or categories besides the label, "
                f"but {table.name} has {len(columns):,}; "
                + ("leave some out with --ignore" if columns else "; ".join(notices) or "add some"),
            )
        for name in (label, *(column.name for column in columns)):
            if not is_name(name):
                raise invalid_table(
                    table.name,
                    f"{table.name}: the column name {name[:60]!r} is longer than {NAME_BYTES_MAX} "
                    "bytes or has invisible characters",
                    "rename it",
                )
        return tuple(columns)


class LocalTable:
    """One member's rows, split into training and validation rows. See `TableReader.read`.

    Attributes:
        notices: What the user should know about how the table was read, one sentence each.
    """

    def __init__(
        self,
        table: Table,
        is_held_out: Any,
        schema: TableSchema,
        accepted_units: set[str],
        notices: list[str],
    ) -> None:
        self.notices = notices
        self._table = table
        self._is_held_out = is_held_out
        self._schema = schema
        self._accepted_units = accepted_units
        self._withheld: set[str] = set()

    def schema(self) -> dict[str, Any]:
        """Return the schema that the table was read with, or else the one that it proposes."""
        return self._schema.to_json()

    def compare_with_creator(self) -> None:
        """Raise `ConfigError` if this member's statistics would corrupt the totals."""
        label = self._schema.label
        self.notices += self._check_units((label, *self._schema.columns), "the creator's")
        if isinstance(label, CategoricalColumn):
            indexes = label.indexes(self._table)
            # A malicious creator could otherwise collect identifiers as new classes.
            is_personal = is_identifier_name(label.name) or self._table.has_dates(label.name)
            needs_known_class = len(label.categories) > 1 or is_personal
            if needs_known_class and (indexes < 0).all():
                raise self._unknown_class(label, indexes < 0)
            own = common_values(self._table, label.name, CLASSES_MAX)
            if new := [name for name in own if index_of([name], label.categories)[0] < 0]:
                self.notices.append(
                    f"the creator has no class {quote_all(new)}; its classes are "
                    f"{quote_all(list(label.categories))}"
                )
        for column in self._schema.columns:
            # The creator's choice of columns must not make this member publish its identifiers.
            reason = reason_to_leave_out(self._table, str(self._table.find(column.name)))
            if isinstance(column, CategoricalColumn) and self._table.has_dates(column.name):
                reason = "it holds dates"
            if reason and (self._table.text(column.name) != "").any():
                self._withheld.add(column.name)
                self.notices.append(f"no values of column {column.name!r} are sent: {reason}")

    def statistics(self) -> tuple[dict[str, float | list[float]], int]:
        """Return the named sums to publish, and the number of rows that they cover."""
        label = self._schema.label
        values: dict[str, float | list[float]] = {}
        categories = {}
        for column in (label, *self._schema.columns):
            if column.name in self._withheld:
                continue
            if isinstance(column, NumericColumn):
                if sums := _sums(self._table, column):
                    values[f"sums {column.name}"] = sums
            elif column is label:
                values.update(_counts(self._table, column.name, CLASSES_MAX))
            else:
                categories.update(_counts(self._table, column.name, CATEGORIES_MAX))
        size = sum(len(name.encode()) + ENTRY_BYTES for name in values)
        for name in sorted(categories, key=lambda name: -categories[name]):
            size += len(name.encode()) + ENTRY_BYTES
            if size <= RECORD_BYTES_MAX:
                values[name] = categories[name]
        return values, len(self._table)

    def check(self, description: TableDescription, totals: Mapping[str, Tensor]) -> list[str]:
        """Compare the table with the swarm's description and totals, and return notices.

        Raises:
            ConfigError: The table doesn't fit, for example because of an unknown class.
        """
        columns = (description.label, *description.columns)
        self._table.require([column.name for column in columns], "add or rename it")
        notices = []
        if isinstance(description.label, CategoricalColumn):
            notices += self._leave_out_rare_classes(description.label)
        # The totals can mix units that members have accepted, so the creator's values come first.
        compared = {
            column.name
            for column in (self._schema.label, *self._schema.columns)
            if isinstance(column, NumericColumn) and column.deviation
        }
        notices += self._check_units([c for c in columns if c.name not in compared], "the swarm's")
        notices += self._describe_cells(columns)
        notices += self._describe_unshared(description, totals)
        used = {column.name for column in columns}
        if unused := [column.name for column in self._schema.columns if column.name not in used]:
            notices.append(f"left out {quote_all(unused)}: no member has enough values")
        return notices

    def tensors(self, description: TableDescription) -> tuple[Examples, Examples]:
        """Return the training examples and the validation examples. Call `check` first."""
        label = description.label
        inputs = description.encode(self._table)
        if isinstance(label, CategoricalColumn):
            targets = torch.tensor(label.indexes(self._table))
        else:
            targets = torch.tensor(self._table.numbers(label.name), dtype=torch.float32)
        is_held_out = torch.tensor(self._is_held_out)
        training = Examples(inputs[~is_held_out], targets[~is_held_out])
        return training, Examples(inputs[is_held_out], targets[is_held_out])

    def localize(self, description: TableDescription) -> TableDescription:
        """Add this member's conventions, which a few new rows might not reveal."""
        return replace(description, notation=self._table.notation())

    def _describe_unshared(
        self, description: TableDescription, totals: Mapping[str, Tensor]
    ) -> list[str]:
        """Name the columns in which this member has none of the others' few categories.

        Also name each word for true or false that counts as one of another language.
        """
        notices = []
        sums = {name: total.flatten().tolist() for name, total in totals.items()}
        for column in description.columns:
            if isinstance(column, NumericColumn) or column.name in self._withheld:
                continue
            published = _counts(self._table, column.name, CATEGORIES_MAX)
            own = _pooled_counts(column.name, {name: [count] for name, count in published.items()})
            pooled = _pooled_counts(column.name, sums)
            others = [name for name, count in pooled.items() if count != own.get(name)]
            is_few = 1 < len(own) <= UNSHARED_CATEGORIES_MAX and len(others) > 1
            if is_few and set(map(meaning, own)).isdisjoint(map(meaning, others)):
                notices.append(
                    f"warning: column {column.name!r} has {quote_all(list(own))} here, but "
                    f"{quote_all(others)} at the other members; if they mean the same, rename them"
                )
            names = {meaning(name): name for name in column.categories}
            notices += [
                f"in column {column.name!r}, {word!r} counts as {name!r}"
                for word in own
                if word.lower() in TRUTH_VALUES
                and (name := names.get(meaning(word), word)).isalpha()
                and name.lower() != word.lower()
            ]
        return notices

    def _check_units(self, columns: Sequence[Column], whose: str) -> list[str]:
        """Return one notice for all doubts, or raise `ConfigError` if any is near certainty."""
        doubts = {
            column.name: doubt
            for column in columns
            if isinstance(column, NumericColumn)
            and column.name.lower() not in self._accepted_units
            and (doubt := column.compare_units(self._table, whose))
        }
        problem = describe_doubts(self._table, list(doubts.values()))
        if refused := [name for name, doubt in doubts.items() if doubt.is_near_certain]:
            flags = " ".join(f"--accept-units {name!r}" for name in refused)
            raise ConfigError(
                problem,
                "convert the values",
                f"pass {flags} if the difference is real",
                code=ErrorCode.DIFFERENT_UNITS,
                subject=refused[0],
            )
        return [f"warning: {problem}; ignore this if the difference is real"] if doubts else []

    def _describe_cells(self, columns: Sequence[Column]) -> list[str]:
        """Return the notices of the first few columns, and name the other columns that have any."""
        notices = {column.name: column.notices(self._table) for column in columns}
        names = [name for name in notices if notices[name]]
        shown = [notice for name in names[:CELL_NOTICES_MAX] for notice in notices[name]]
        if others := names[CELL_NOTICES_MAX:]:
            shown.append(
                f"there are also rare, extreme or unreadable values in {quote_all(others)}; "
                "`p2pnode predict` on this file lists them"
            )
        return shown

    def _leave_out_rare_classes(self, label: CategoricalColumn) -> list[str]:
        """Drop the rows of classes that were too rare to publish. Raises ConfigError for others.

        The other members already count on this one, so a few rows must not end its run.
        """
        values = self._table.categories(label.name)
        is_unknown = label.indexes(self._table) < 0
        if not is_unknown.any():
            return []
        common = common_values(self._table, label.name, CLASSES_MAX)
        is_refused = is_unknown & (index_of(values, list(common)) >= 0)
        if is_refused.any():
            raise self._unknown_class(label, is_refused)
        is_kept_for_training = ~is_unknown & ~self._is_held_out
        if not is_kept_for_training.any() or is_unknown.mean() > RARE_SHARE_MAX:
            raise self._unknown_class(label, is_unknown)
        notice = (
            f"{self._describe_unknown_class(label, is_unknown)}; left out {is_unknown.sum():,} of "
            f"{len(values):,} rows, whose classes the model will never predict"
        )
        self._table = self._table.select(~is_unknown)
        self._is_held_out = self._is_held_out[~is_unknown]
        return [notice]

    def _unknown_class(self, label: CategoricalColumn, is_unknown: Any) -> ConfigError:
        count = is_unknown.sum()
        rows = f"the {count:,} rows with other classes" if count > 1 else "the row"
        return ConfigError(
            self._describe_unknown_class(label, is_unknown),
            f"correct or remove {rows}",
            code=ErrorCode.INVALID_TABLE,
            subject=self._table.categories(label.name)[is_unknown.argmax()],
        )

    def _describe_unknown_class(self, label: CategoricalColumn, is_unknown: Any) -> str:
        row = int(is_unknown.argmax())
        value = self._table.categories(label.name)[row]
        return (
            f"{self._table.locate(row)}: unknown class {quote_all([value])} in column "
            f"{label.name!r}{did_you_mean(value, label.categories)}, where the swarm's classes are "
            f"{quote_all(list(label.categories)) or 'none'} (those with {COUNT_MIN} rows at one "
            "member when the swarm started)"
        )


def describe(
    schema: Mapping[str, Any], totals: Mapping[str, Tensor], count: int
) -> TableDescription:
    """Return the description for the totals of the members' `LocalTable.statistics`.

    Raises:
        ConfigError: No model can be trained, for example because there is only one class.
    """
    given = TableSchema.parse(schema)
    sums = {name: total.flatten().tolist() for name, total in totals.items()}
    label = _pool(given.label, sums, count, limit=CLASSES_MAX)
    if label is None or (isinstance(label, CategoricalColumn) and len(label.categories) < 2):
        raise ConfigError(
            f"the label {given.label.name!r} has too few values: a member needs {COUNT_MIN} rows "
            "for a class to count, and there must be two classes",
            "check --label and --task",
            "if they are right, wait for more members",
            code=ErrorCode.INVALID_TABLE,
            subject=given.label.name,
        )
    categorical = sum(isinstance(column, CategoricalColumn) for column in given.columns)
    limit = min(CATEGORIES_MAX, ALL_CATEGORIES_MAX // max(categorical, 1))
    pooled = [_pool(column, sums, count, limit=limit) for column in given.columns]
    columns = tuple(column for column in pooled if column)
    if not columns:
        raise ConfigError(
            f"no input column has {COUNT_MIN} usable values at any member",
            "add more rows",
            code=ErrorCode.INVALID_TABLE,
        )
    training_rows = round((1 - VALIDATION_FRACTION) * count)
    return TableDescription(label, columns, min(max(training_rows, 1), ROWS_MAX))


def _check_class_names(table: Table, label: str) -> None:
    for row, value in enumerate(table.categories(label)):
        if not is_name(value):
            raise ConfigError(
                f"{table.locate(row)}: the class {quote_all([value])} in column {label!r} is "
                f"longer than {NAME_BYTES_MAX} bytes or has invisible characters",
                "rename it",
                code=ErrorCode.INVALID_TABLE,
                subject=label,
            )


def _without_totals(table: Table, label: str, notices: list[str]) -> Table:
    is_total = find_total_rows(table)
    is_unclear = find_summaries(table) & ~is_total & (table.text(label) != "").to_numpy(bool)
    if is_unclear.any():
        table.numbers(label, allows_text=True)  # An ambiguous number is the likelier cause.
        raise invalid_table(
            table.name,
            f"{table.locate(int(is_unclear.argmax()))} is named like a summary, but is no sum of "
            "other rows",
            "if it is a summary, remove it",
            "if it is an example, move it up",
        )
    if is_total.any():
        count = is_total.sum()
        more = f", and {count - 1:,} more such rows" if count > 1 else ""
        first = table.locate(int(is_total.argmax()))
        notices.append(f"left out {first}, which is a total of other rows{more}")
    return table.select(~is_total)


def _labeled_rows(table: Table, label: str, notices: list[str], *, is_regression: bool) -> Table:
    has_label = ~np.isnan(table.numbers(label)) if is_regression else table.categories(label) != ""
    if has_label.sum() < ROWS_MIN:
        raise invalid_table(
            table.name,
            f"{table.name} has {has_label.sum()} rows with a value in column {label!r}; training "
            f"needs at least {ROWS_MIN}",
        )
    if not has_label.all():
        notices.append(
            f"left out {(~has_label).sum():,} of {len(table):,} rows without a value in column "
            f"{label!r} (first: {table.locate(int(has_label.argmin()))})"
        )
    return table.select(has_label)


def _sums(table: Table, column: NumericColumn) -> list[float] | None:
    values = column.read(table)
    present = values[~np.isnan(values)]
    if len(present) < COUNT_MIN:
        return None
    distinct, counts = np.unique(present, return_counts=True)
    if counts.max() < COUNT_MIN and len(distinct) <= 2:
        return None
    if len(present) - counts.max() < COUNT_MIN <= counts.max():
        present = np.full(len(present), distinct[counts.argmax()])
    return [float(len(present)), float(present.sum()), float(np.square(present).sum())]


def _counts(table: Table, column: str, limit: int) -> dict[str, float]:
    counts = common_values(table, column, limit)
    withheld = len(table) - sum(counts.values())
    if counts and withheld < COUNT_MIN:
        counts[next(iter(counts))] += withheld
    values = {f"count {column} = {value}": float(count) for value, count in counts.items()}
    return values | ({f"codes {column}": float(len(table))} if are_codes(counts) else {})


def _summarize(table: Table, name: str) -> NumericColumn:
    column = NumericColumn(name, 0.0, 0.0, dates=table.has_dates(name))
    return _from_sums(column, _sums(table, column), len(table)) or column


def _from_sums(column: NumericColumn, sums: list[float] | None, rows: int) -> NumericColumn | None:
    if sums is None or len(sums) != 3 or not all(map(math.isfinite, sums)) or sums[0] < 1:
        return None
    count, total, squares = sums
    mean = min(max(total / count, -NUMBER_MAX), NUMBER_MAX)
    variance = squares / count - mean * mean
    # Rounding leaves a tiny variance in a constant column.
    deviation = math.sqrt(variance) if variance > 1e-14 * mean * mean else 0.0
    return replace(
        column,
        mean=mean,
        deviation=min(deviation, NUMBER_MAX),
        flags_missing=rows - count >= COUNT_MIN,
    )


def _pool(column: Column, sums: dict[str, list[float]], rows: int, *, limit: int) -> Column | None:
    """Return a column as the untrusted totals describe it."""
    if isinstance(column, NumericColumn):
        return _from_sums(column, sums.get(f"sums {column.name}"), rows)
    merged = merge_spellings(
        _pooled_counts(column.name, sums), as_codes=f"codes {column.name}" in sums
    )
    names = [name for name in merged if is_name(name)]
    return CategoricalColumn(column.name, tuple(sorted(names[:limit]))) if names else None


def _pooled_counts(column: str, sums: dict[str, list[float]]) -> dict[str, float]:
    prefix = f"count {column} = "
    return {
        name.removeprefix(prefix): total[0]
        for name, total in sums.items()
        if name.startswith(prefix) and len(total) == 1 and total[0] >= 1
    }
