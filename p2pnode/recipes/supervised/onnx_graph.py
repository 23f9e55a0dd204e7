"""Write the nodes of an ONNX graph by hand."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np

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
