"""Export a table's preprocessing and model as one ONNX graph.

The graph has one input per column, with the column's name and shape (rows,). It is written by hand
because torch can't export operations on strings.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pnode.recipes.supervised.onnx_graph import FLOAT, IR_VERSION, OPSET, GraphBuilder
from p2pnode.recipes.tables.columns import (
    DEVIATIONS_MAX,
    CategoricalColumn,
    Column,
    NumericColumn,
)


def export_table_model(
    columns: Sequence[Column], label: Column, weights: Mapping[str, NDArray[Any]], *, depth: int
) -> bytes:
    """Return the serialized ONNX model.

    Args:
        columns: The input columns.
        label: The column to predict.
        weights: The state of a `TableModel`.
        depth: The number of its hidden layers.
    """
    from onnx import TensorProto, helper

    def declare(name: str, column: Column, number_type: int) -> Any:
        element = number_type if isinstance(column, NumericColumn) else TensorProto.STRING
        return helper.make_tensor_value_info(name, element, ["rows"])

    def dense(inputs: str, layer: str) -> str:
        parameters = [
            weights[name] for name in (f"{layer}.weight", f"{layer}.bias") if name in weights
        ]
        return graph.add("Gemm", inputs, *parameters, transB=1)

    graph = GraphBuilder(column.name for column in columns)
    encoded = [feature for column in columns for feature in _encode(graph, column)]
    features = graph.add("Concat", *encoded, axis=1)
    activations = features
    for index in range(depth):
        activations = graph.add("Relu", dense(activations, f"hidden.{index}"))
    scores = graph.add("Add", dense(features, "linear"), dense(activations, "correction"))
    if isinstance(label, CategoricalColumn):
        best = graph.add("ArgMax", scores, axis=1, keepdims=0)
        classes = np.array(label.categories, dtype=object)
        prediction = graph.add("Gather", classes, best, name="prediction")
        probabilities = graph.add("Softmax", scores, axis=1, name="probabilities")
        extra = [helper.make_tensor_value_info(probabilities, FLOAT, ["rows", label.width])]
    else:
        scaled = graph.add("Mul", graph.add("Squeeze", scores, [1]), np.float32(label.scale))
        prediction = graph.add("Add", scaled, np.float32(label.mean), name="prediction")
        extra = []
    inputs = [declare(column.name, column, TensorProto.DOUBLE) for column in columns]
    outputs = [declare(prediction, label, FLOAT), *extra]
    model = helper.make_model(
        helper.make_graph(graph.nodes, "table", inputs, outputs, graph.constants),
        producer_name="p2pnode",
        opset_imports=[helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
    )
    return bytes(model.SerializeToString())


def _encode(graph: GraphBuilder, column: Column) -> list[str]:
    """Add the equivalent of `column.encode`. Each result has shape (rows, 1)."""
    values = graph.add("Unsqueeze", column.name, [1])
    if isinstance(column, CategoricalColumn):
        patterns = map(_pattern, column.categories)
        features = [graph.add("RegexFullMatch", values, pattern=pattern) for pattern in patterns]
    else:
        is_missing = graph.add("IsNaN", values)
        standardized = graph.add("Div", graph.add("Sub", values, column.mean), column.scale)
        filled = graph.add("Where", is_missing, 0.0, standardized)
        clipped = graph.add("Clip", filled, -DEVIATIONS_MAX, DEVIATIONS_MAX)
        features = [clipped, is_missing][: column.width]
    return [graph.add("Cast", feature, to=FLOAT) for feature in features]


def _pattern(category: str) -> str:
    """Return an RE2 pattern for the spellings that `Table.categories` and `index_of` accept."""
    if re.fullmatch(r"-?[0-9]+", category):
        body = f"{category}([.,]0+)?"
    elif re.fullmatch(r"-?[0-9]+\.[0-9]+", category):
        body = category.replace(".", "[.,]")
    else:
        body = "".join(f"\\x{{{ord(character):x}}}" for character in category)
        body = body.replace(r"\x{20}", r"[\s\p{Z}]+")
    return rf"(?i)[\s\p{{Z}}]*{body}[\s\p{{Z}}]*"
