"""The description of a table's inputs and model, on which all members agree."""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, ClassVar, Self

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.recipes.manifest import ModelKind
from p2pnode.recipes.supervised.modality import Description, ModelName, ParameterGroup
from p2pnode.recipes.supervised.result import escape_markdown
from p2pnode.recipes.tables.columns import (
    CategoricalColumn,
    Column,
    NumericColumn,
    invalid_description,
    parse_columns,
    parse_label,
)
from p2pnode.recipes.tables.files import Table, quote_all
from p2pnode.recipes.tables.network import LinearModel, TableModel
from p2pnode.recipes.tables.onnx_export import export_table_model
from p2pnode.recipes.tables.rivals import Boosting, Linear

ALL_CATEGORIES_MAX = 4096  # With this, a peer's description can't ask for much over 1 M weights.
ROWS_MAX = 1 << 40
LISTED_CATEGORIES_MAX = 20


@dataclass(frozen=True)
class TableDescription(Description):
    """The model and the preprocessing for a table.

    Attributes:
        label: The column to predict. For classification, its categories are the classes.
        columns: The input columns, in the order of the model's inputs.
        rows: The expected number of training rows in the swarm when the description was fixed.
    """

    kind: ClassVar[ModelKind] = ModelKind.TABLE
    batch_size: ClassVar[int] = 128

    label: Column
    columns: tuple[Column, ...]
    rows: int

    @classmethod
    def parse(cls, value: object) -> TableDescription:
        """Validate the result of a peer's `to_json`. Raises ConfigError."""
        match value:
            case {"kind": cls.kind, "label": written, "columns": [*columns], "rows": int(rows)}:
                label = parse_label(written)
                description = cls(label, parse_columns(columns, label), rows)
            case _:
                raise invalid_description("expected a label, columns and the number of rows")
        if not 0 < rows <= ROWS_MAX:
            raise invalid_description("the number of rows is out of range")
        if isinstance(label, CategoricalColumn) and len(label.categories) < 2:
            raise invalid_description("it has fewer than two classes")
        sizes = [
            len(each.categories)
            for each in description.columns
            if isinstance(each, CategoricalColumn)
        ]
        if 0 in sizes or sum(sizes) > ALL_CATEGORIES_MAX:
            raise invalid_description("a column is empty, or there are too many categories")
        return description

    def to_json(self) -> dict[str, Any]:
        return {
            "kind": self.kind.value,
            "label": self.label.to_json(),
            "columns": [column.to_json() for column in self.columns],
            "rows": self.rows,
        }

    @property
    def classes(self) -> tuple[str, ...]:
        return self.label.categories if isinstance(self.label, CategoricalColumn) else ()

    def parameter_groups(self, model: nn.Module) -> list[ParameterGroup]:
        assert isinstance(model, TableModel)
        return model.parameter_groups(self.rows)

    def encode(self, table: Table) -> Tensor:
        """Return the model's inputs, float32 of shape (rows, features). Raises ConfigError."""
        return torch.from_numpy(np.hstack([column.encode(table) for column in self.columns]))

    def build_model(self) -> TableModel:
        return TableModel(self.columns, self.label)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if isinstance(self.label, NumericColumn):
            return ((outputs - targets) / self.label.scale).square().mean()
        return super().loss(outputs, targets)

    def for_rows(self, rows: int) -> Self:
        return replace(self, rows=rows)

    @property
    def measurements(self) -> list[int]:
        positions = accumulate((column.width for column in self.columns), initial=0)
        return [
            position
            for position, column in zip(positions, self.columns, strict=False)
            if isinstance(column, NumericColumn) and not column.dates
        ]

    def build_rivals(self) -> dict[ModelName, Any]:
        linear = LinearModel(self.columns, self.label)
        return {
            ModelName.LINEAR: Linear(linear, self.loss),
            ModelName.BOOSTING: Boosting(linear.categorical.tolist(), len(self.classes)),
        }

    def export_onnx(self, model: nn.Module) -> bytes:
        assert isinstance(model, TableModel)
        return export_table_model(self.columns, model)

    def to_markdown(self) -> str:
        target = escape_markdown(self.label.name)
        if self.classes:
            target += f" (classes: {escape_markdown(', '.join(self.classes))})"
        lines = [
            f"It predicts {target}. It is a linear model plus a neural network with periodic "
            f"embeddings. It is sized for about {self.rows:,} training rows.",
            "",
            "| input | ONNX type | values |",
            "| --- | --- | --- |",
        ]
        for column in self.columns:
            if isinstance(column, NumericColumn):
                unit = " days since 1970" if column.dates else ""
                cells = [column.name, "double", f"{column.mean:.5g} ± {column.deviation:.3g}{unit}"]
            else:
                cells = [
                    column.name,
                    "string",
                    quote_all(list(column.categories), LISTED_CATEGORIES_MAX),
                ]
            lines.append(f"| {' | '.join(map(escape_markdown, cells))} |")
        return "\n".join(lines)
