"""Export a table's preprocessing and model as one ONNX graph.

The graph has one input per column, with the column's name and shape (rows,). It is written by hand
because torch can't export operations on strings.
"""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from p2pnode.recipes.columns import CYCLE_RANGE, CategoricalColumn, Column, NumericColumn
from p2pnode.recipes.network import TableModel
from p2pnode.recipes.spellings import patterns

OPSET = 20  # The first with RegexFullMatch.
IR_VERSION = 9  # The one that was released with this opset.

FLOAT = 1  # onnx.TensorProto.FLOAT
INT64 = 7


class GraphBuilder:
    """Collects nodes, and names their results so that they differ from the `reserved` names."""

    def __init__(self, reserved: Iterable[str]) -> None:
        self.nodes: list[Any] = []
        self.constants: list[Any] = []
        self._names = set(reserved)

    def add(self, operator: str, *inputs: Any, name: str = "", **attributes: Any) -> str:
        """Add a node and return its result's name. An input is such a name or an array."""
        from onnx import helper

        names = [value if isinstance(value, str) else self._constant(value) for value in inputs]
        output = self._unique(name or f"{operator}_{len(self.nodes)}")
        self.nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output

    def _constant(self, value: Any) -> str:
        from onnx import numpy_helper

        name = self._unique(f"constant_{len(self.constants)}")
        self.constants.append(numpy_helper.from_array(np.asarray(value), name))
        return name

    def _unique(self, name: str) -> str:
        while name in self._names:
            name += "_"
        self._names.add(name)
        return name


def export_table_model(columns: Sequence[Column], model: TableModel) -> bytes:
    """Return the serialized ONNX model."""
    from onnx import TensorProto, helper

    def declare(name: str, column: Column, number_type: int) -> Any:
        element = number_type if isinstance(column, NumericColumn) else TensorProto.STRING
        return helper.make_tensor_value_info(name, element, ["rows"])

    label = model.label
    graph = GraphBuilder(column.name for column in columns)
    encoded = [feature for column in columns for feature in _encode(graph, column)]
    scores = _scores(graph, graph.add("Concat", *encoded, axis=1), model)
    if isinstance(label, CategoricalColumn):
        best = graph.add("ArgMax", scores, axis=1, keepdims=0)
        classes = np.array(label.categories, dtype=object)
        prediction = graph.add("Gather", classes, best, name="prediction")
        probabilities = graph.add("Softmax", scores, axis=1, name="probabilities")
        extra = [helper.make_tensor_value_info(probabilities, FLOAT, ["rows", len(classes)])]
    else:
        scaled = graph.add("Mul", graph.add("Squeeze", scores, [1]), np.float32(label.scale))
        prediction = graph.add("Add", scaled, np.float32(label.mean), name="prediction")
        extra = []
    inputs = [declare(column.name, column, TensorProto.DOUBLE) for column in columns]
    outputs = [declare(prediction, label, FLOAT), *extra]
    exported = helper.make_model(
        helper.make_graph(graph.nodes, "table", inputs, outputs, graph.constants),
        producer_name="p2pnode",
        opset_imports=[helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
    )
    return bytes(exported.SerializeToString())


def _scores(graph: GraphBuilder, inputs: str, model: TableModel) -> str:
    """Add the equivalent of `model.scores`."""
    weights = {name: value.cpu().numpy() for name, value in model.state_dict().items()}
    terms: list[Any] = [weights["bias"]]
    features = []
    if len(model.numeric):
        numbers = graph.add("Gather", inputs, model.numeric.numpy(), axis=1)
        angles = graph.add("Mul", graph.add("Unsqueeze", numbers, [2]), weights["frequencies"])
        sines = graph.add("Sin", graph.add("Add", angles, weights["phases"]))
        features += [numbers, graph.add("Flatten", graph.add("Mul", sines, weights["amplitudes"]))]
        terms.append(graph.add("MatMul", numbers, weights["slopes"]))
    if len(model.categorical):
        indexes = graph.add("Gather", inputs, model.categorical.numpy(), axis=1)
        rows = graph.add("Add", graph.add("Cast", indexes, to=INT64), model.offsets.numpy())
        features.append(graph.add("Flatten", graph.add("Gather", weights["embeddings"], rows)))
        effects = graph.add("Gather", weights["effects"], rows)
        terms.append(graph.add("ReduceSum", effects, [1], keepdims=0))
    hidden = graph.add("Concat", *features, axis=1)
    for layer in ("first", "second"):
        parameters = weights[f"{layer}.weight"], weights[f"{layer}.bias"]
        hidden = graph.add("Relu", graph.add("Gemm", hidden, *parameters, transB=1))
    return graph.add("Sum", graph.add("MatMul", hidden, weights["last"]), *terms)


def _encode(graph: GraphBuilder, column: Column) -> list[str]:
    """Add the equivalent of `column.encode`. Each result has shape (rows, 1)."""
    values = graph.add("Unsqueeze", column.name, [1])
    if isinstance(column, CategoricalColumn):
        accepted = patterns(column.categories)
        matches = [graph.add("RegexFullMatch", values, pattern=pattern) for pattern in accepted]
        one_hot = graph.add("Cast", graph.add("Concat", *matches, axis=1), to=FLOAT)
        numbers = np.arange(1, len(matches) + 1, dtype=np.float32)
        return [graph.add("ReduceMax", graph.add("Mul", one_hot, numbers), [1])]
    standardized = graph.add("Div", graph.add("Sub", values, column.mean), column.scale)
    features = [graph.add("Clip", standardized, -column.deviations_max, column.deviations_max)]
    for period, resolution in column.cycles:
        ticks = graph.add("Floor", graph.add("Div", values, resolution))
        turns = graph.add("Mul", graph.add("Add", ticks, 0.5), resolution / period)
        phase = graph.add("Sub", turns, graph.add("Floor", turns))
        features.append(graph.add("Mul", graph.add("Sub", phase, 0.5), CYCLE_RANGE))
    is_missing = graph.add("IsNaN", values)
    features = [graph.add("Where", is_missing, 0.0, feature) for feature in features]
    if column.flags_missing:
        features.append(is_missing)
    return [graph.add("Cast", feature, to=FLOAT) for feature in features]
