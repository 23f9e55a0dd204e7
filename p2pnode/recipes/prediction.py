"""`predict_table`: apply the result of `p2pnode train` to new rows, without a node."""

import os
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from p2pnode.errors import invalid_value
from p2pnode.packages import check_packages


@dataclass(frozen=True, slots=True)
class TablePredictions:
    """The predictions for a table, in the order of its rows.

    Attributes:
        label: The name of the predicted column.
        classes: The classes, or nothing for regression.
        predictions: Each row's most likely class, or its value in the label's units.
        probabilities: For each row, the probability of each class. Empty for regression.
        cells: The rows as they were read, as a pandas data frame of text.
        metrics: Such as "accuracy" or "rmse", over the rows that have a label.
        labeled: The number of those rows.
        notices: Warnings about the rows, such as unknown categories or a likely unit mismatch.
    """

    label: str
    classes: tuple[str, ...]
    predictions: list[str] | list[float]
    probabilities: list[list[float]]
    cells: Any
    metrics: dict[str, float]
    labeled: int
    notices: list[str]


def predict_table(
    directory: str | os.PathLike[str],
    rows: Any,
    *,
    shared: bool = False,
    decimal: str | None = None,
    date_order: str | None = None,
    sheet: str | None = None,
) -> TablePredictions:
    """Predict the label of each row with a model that `p2pnode train` wrote.

    Columns are matched by name, and other columns are ignored.

    Args:
        directory: The model's directory.
        rows: The path of a CSV, Parquet or .xlsx file, or a pandas data frame.
        shared: Use the model that all members share, instead of your blend of it with your own
            models. That suits rows from another site.
        decimal: "point" or "comma", if the rows differ in that from your training data.
        date_order: Likewise "day-first", "month-first" or "year-first".
        sheet: The title of a workbook's sheet, if several have the columns.

    Returns:
        The predictions. Show their `notices` to the user.

    Raises:
        ConfigError: The directory has no model, the extra `train` is not installed, a
            column is missing, or a cell is malformed or ambiguous.

    Example:
        ```python
        result = p2pnode.predict_table("patients-model", "new.csv")
        print(result.predictions, result.notices)
        ```
    """
    check_packages("pandas", "pyarrow", "lightgbm", extra="train")

    import numpy as np

    from p2pnode.recipes.columns import CategoricalColumn, NumericColumn, describe_doubts
    from p2pnode.recipes.files import read_frame, read_table
    from p2pnode.recipes.notation import Notation
    from p2pnode.recipes.optimization import predict
    from p2pnode.recipes.result import read_result
    from p2pnode.recipes.total_rows import find_total_rows
    from p2pnode.status.metric_sums import Predictions, compute_metrics

    description, model = read_result(Path(directory), shared=shared)
    given = Notation.of(decimal=decimal, date_order=date_order)
    names = [column.name for column in description.columns]
    is_path = isinstance(rows, str | os.PathLike)
    if sheet is not None and not is_path:
        raise invalid_value("sheet", "a data frame has no sheets", "omit it")
    table = read_table(Path(rows), names, sheet=sheet) if is_path else read_frame(rows)
    table = replace(table, given=given, trained=description.notation)
    table.require(names, "name your columns as in training, or add an empty column")
    notices = list(table.notices)
    doubts = []
    for column in description.columns:
        notices += column.notices(table)
        if isinstance(column, NumericColumn) and (
            doubt := column.compare_units(table, "the swarm's")
        ):
            doubts.append(doubt)
    if doubts:
        notices.append(describe_doubts(table, doubts))
    outputs = predict(model, description.encode(table))

    label = description.label.name
    classes = description.classes
    targets: Any = None
    has_label = np.zeros(len(table), dtype=bool)
    if table.find(label) and isinstance(description.label, CategoricalColumn):
        values = table.categories(label)
        targets = description.label.indexes(table)
        has_label = targets >= 0
        if len(unknown := np.flatnonzero(~has_label & (values != ""))):
            first = int(unknown[0])
            notices.append(
                f"{table.locate(first)}: the model has no class {values[first][:60]!r}; "
                f"rows with such classes ({len(unknown):,}) are left out of the metrics"
            )
    elif table.find(label):
        targets = table.numbers(label)
        has_label = ~np.isnan(targets)
    if has_label.any() and (is_total := find_total_rows(table) & has_label).any():
        has_label &= ~is_total
        notices.append(
            f"{table.locate(int(is_total.argmax()))} is a total; the metrics leave it out"
        )
    metrics = {}
    if has_label.any():
        compared = Predictions.of(outputs.numpy()[has_label], targets[has_label])
        metrics = compute_metrics(compared.sums(min_count=1))
    return TablePredictions(
        label=label,
        classes=classes,
        predictions=[classes[i] for i in outputs.argmax(1).tolist()]
        if classes
        else outputs.tolist(),
        probabilities=outputs.softmax(1).tolist() if classes else [],
        cells=table.cells,
        metrics=metrics,
        labeled=int(has_label.sum()),
        notices=notices,
    )
