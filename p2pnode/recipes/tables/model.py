"""The model for tables: a linear model plus a small neural network that corrects it.

Both parts have a Gaussian prior, whose weight falls with the number of rows in the swarm. The
network's prior is the stronger one, and its output starts at zero. With a few hundred rows, the
result therefore stays close to logistic or ridge regression unless the data clearly has a nonlinear
effect. See benchmarks/learning/table_model.py.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.recipes.manifest import ModelKind
from p2pnode.recipes.supervised.modality import Description, Hyperparameters
from p2pnode.recipes.supervised.result import escape_markdown
from p2pnode.recipes.tables.columns import (
    CategoricalColumn,
    Column,
    NumericColumn,
    invalid_description,
    parse_columns,
    parse_label,
)
from p2pnode.recipes.tables.files import Table
from p2pnode.recipes.tables.onnx_export import export_table_model

FEATURES_MAX = 4096  # With this, a peer's description can't ask for more than 1 million weights.
ROWS_MAX = 1 << 40
MANY_ROWS = 5000  # From here on, the network has two layers and batches are larger.
LINEAR_PRECISION = 1.0  # Precision of the prior: scikit-learn's default for logistic regression.
NETWORK_PRECISION = 10.0


class TableModel(nn.Module):
    """Maps inputs of shape (rows, features) to logits, or to values in the label's units."""

    def __init__(self, features: int, hidden: tuple[int, ...], label: Column) -> None:
        super().__init__()
        self.label = label
        outputs = label.width if isinstance(label, CategoricalColumn) else 1
        self.linear = nn.Linear(features, outputs)
        self.hidden = nn.ModuleList(nn.Linear(*sizes) for sizes in pairwise((features, *hidden)))
        self.correction = nn.Linear(hidden[-1], outputs, bias=False)
        for parameter in (*self.linear.parameters(), self.correction.weight):
            nn.init.zeros_(parameter)

    def forward(self, inputs: Tensor) -> Tensor:
        activations = inputs
        for layer in self.hidden:
            activations = layer(activations).relu()
        outputs: Tensor = self.linear(inputs) + self.correction(activations)
        if isinstance(self.label, NumericColumn):
            return outputs.squeeze(1) * self.label.scale + self.label.mean
        return outputs


@dataclass(frozen=True)
class TableDescription(Description):
    """The model and the preprocessing for a table.

    Attributes:
        label: The column to predict. For classification, its categories are the classes.
        columns: The input columns, in the order of the model's inputs.
        rows: The expected number of training rows in the swarm when the description was fixed.
    """

    kind: ClassVar[ModelKind] = ModelKind.TABLE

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
        if isinstance(label, CategoricalColumn) and label.width < 2:
            raise invalid_description("it has fewer than two classes")
        widths = [column.width for column in description.columns]
        if min(widths) == 0 or sum(widths) > FEATURES_MAX:
            raise invalid_description(f"a column is empty, or there are over {FEATURES_MAX} inputs")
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

    @property
    def hyperparameters(self) -> Hyperparameters:
        batch_size = 32 if self.rows < MANY_ROWS else 128
        return Hyperparameters(learning_rate=0.003, batch_size=batch_size)

    def encode(self, table: Table) -> Tensor:
        """Return the model's inputs, float32 of shape (rows, features). Raises ConfigError."""
        return torch.from_numpy(np.hstack([column.encode(table) for column in self.columns]))

    def build_model(self) -> TableModel:
        return TableModel(sum(column.width for column in self.columns), self._hidden, self.label)

    def loss(self, outputs: Tensor, targets: Tensor) -> Tensor:
        if isinstance(self.label, NumericColumn):
            return ((outputs - targets) / self.label.scale).square().mean()
        return super().loss(outputs, targets)

    def training_loss(self, model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
        loss = self.loss(model(inputs), targets)
        for name, parameter in model.named_parameters():
            if name.endswith("weight"):
                precision = LINEAR_PRECISION if name == "linear.weight" else NETWORK_PRECISION
                loss = loss + precision / (2 * self.rows) * parameter.square().sum()
        return loss

    def export_onnx(self, model: nn.Module) -> bytes:
        weights = {name: value.cpu().numpy() for name, value in model.state_dict().items()}
        return export_table_model(self.columns, self.label, weights, depth=len(self._hidden))

    def to_markdown(self) -> str:
        target = escape_markdown(self.label.name)
        if self.classes:
            target += f" (classes: {escape_markdown(', '.join(self.classes))})"
        lines = [
            f"It predicts {target}. It is a linear model plus a neural network with "
            f"{' + '.join(map(str, self._hidden))} hidden units. The preprocessing was computed "
            f"from {self.rows:,} rows.",
            "",
            "| input | ONNX type | values |",
            "| --- | --- | --- |",
        ]
        for column in self.columns:
            if isinstance(column, NumericColumn):
                cells = [column.name, "double", f"{column.mean:.4g} ± {column.deviation:.3g}"]
            else:
                cells = [column.name, "string", ", ".join(column.categories)]
            lines.append(f"| {' | '.join(map(escape_markdown, cells))} |")
        return "\n".join(lines)

    @property
    def _hidden(self) -> tuple[int, ...]:
        return (64,) if self.rows < MANY_ROWS else (128, 128)
