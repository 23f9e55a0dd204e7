"""The description of a table's inputs and model, on which all members agree."""

import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import accumulate
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.recipes.columns import (
    CategoricalColumn,
    Column,
    NumericColumn,
    invalid_description,
    parse_columns,
    parse_label,
)
from p2pnode.recipes.network import LinearModel, ParameterGroup, TableModel
from p2pnode.recipes.notation import DateOrder, Notation
from p2pnode.recipes.onnx_export import export_table_model
from p2pnode.recipes.rivals import Boosting, Linear
from p2pnode.recipes.table import Table, quote_all

ALL_CATEGORIES_MAX = 4096  # With this, a peer's description can't ask for much over 1 M weights.
ROWS_MAX = 1 << 40
LISTED_CATEGORIES_MAX = 20

_MARKDOWN_SYNTAX = re.compile(r"[\\`*\[\]<>|&]")


class ModelName(StrEnum):
    """The models that a member has at the end. The first three need no partners."""

    LINEAR = "linear"
    BOOSTING = "boosting"
    NETWORK = "network"
    SHARED = "shared"
    FINE_TUNED = "fine-tuned"


@dataclass(frozen=True)
class TableDescription:
    """The model and the preprocessing for a table.

    Attributes:
        label: The column to predict. For classification, its categories are the classes.
        columns: The input columns, in the order of the model's inputs.
        rows: The expected number of training rows in the swarm when the description was fixed.
        notation: That of this member's training data. It is not shared.
    """

    label: Column
    columns: tuple[Column, ...]
    rows: int
    notation: Notation = field(default_factory=Notation)

    @classmethod
    def parse(cls, value: Any) -> TableDescription:
        """Validate the result of a peer's `to_json`. Raises ConfigError."""
        match value:
            case {"label": written, "columns": [*columns], "rows": int(rows)}:
                label = parse_label(written)
                description = cls(
                    label, parse_columns(columns, label), rows, _parse_notation(value)
                )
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
        """Return the JSON-like value from which `parse` restores this description."""
        return {
            "label": self.label.to_json(),
            "columns": [column.to_json() for column in self.columns],
            "rows": self.rows,
            "notation": self.notation.to_json(),
        }

    @property
    def classes(self) -> tuple[str, ...]:
        """The classes in the order of the model's outputs. It is empty for regression."""
        return self.label.categories if isinstance(self.label, CategoricalColumn) else ()

    def parameter_groups(self, model: nn.Module) -> list[ParameterGroup]:
        """Return all parameters of a model from `build_model`, with the optimizer's settings."""
        assert isinstance(model, TableModel)
        return model.parameter_groups(self.rows)

    def encode(self, table: Table) -> Tensor:
        """Return the model's inputs, float32 of shape (rows, features). Raises ConfigError."""
        return torch.from_numpy(np.hstack([column.encode(table) for column in self.columns]))

    def build_model(self) -> TableModel:
        """Return a new model, initialized from torch's global generator."""
        return TableModel(self.columns, self.label)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the mean loss. It has no unit, and is about 1 for an untrained model."""
        if isinstance(self.label, NumericColumn):
            return ((outputs - targets) / self.label.scale).square().mean()
        return cross_entropy(outputs, targets)

    def for_rows(self, rows: int) -> Self:
        """Return this description with the priors for another number of training rows."""
        return replace(self, rows=rows)

    @property
    def measurements(self) -> list[int]:
        """The inputs for which a value outside of a member's range means an unfamiliar example."""
        positions = accumulate((column.width for column in self.columns), initial=0)
        return [
            position
            for position, column in zip(positions, self.columns, strict=False)
            if isinstance(column, NumericColumn) and not column.dates
        ]

    def build_rivals(self) -> dict[ModelName, Any]:
        """Return new models that a member could use without partners. Each has a method `fit`."""
        linear = LinearModel(self.columns, self.label)
        return {
            ModelName.LINEAR: Linear(linear, self.loss),
            ModelName.BOOSTING: Boosting(linear.categorical.tolist(), len(self.classes)),
        }

    def export_onnx(self, model: nn.Module) -> bytes:
        """Return the preprocessing and `model` as one serialized ONNX model."""
        assert isinstance(model, TableModel)
        return export_table_model(self.columns, model)

    def to_markdown(self) -> str:
        """Return the model card's text about the model, its inputs and its outputs."""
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


def _parse_notation(description: dict[str, Any]) -> Notation:
    match description.get("notation"):
        case {
            "decimal": None | str() as mark,
            "date_order": None | str() as order,
            "delimiter": str(delimiter),
        }:
            return Notation.of(decimal=mark, date_order=order, delimiter=delimiter)
    # Earlier models state an order for each column, which is "month first" if it was unknown.
    is_day_first = any(each.get("dates") == "day first" for each in description["columns"])
    return Notation(dates=DateOrder.DAY_FIRST if is_day_first else None)


def escape_markdown(text: str) -> str:
    """Return a name from a peer so that it can't add links or HTML to a model card."""
    printable = "".join(character if character.isprintable() else "?" for character in text)
    return _MARKDOWN_SYNTAX.sub(r"\\\g<0>", printable)
