"""Export the resizing, the backbone and the classifier of an image model as one ONNX graph.

torch exports the backbone, which takes seconds and is done once. The rest is added by hand.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from p2pnode.notices import notify
from p2pnode.recipes.images.backbone import IMAGE_SIZE, BackboneSpec
from p2pnode.recipes.supervised.onnx_graph import FLOAT, OPSET, GraphBuilder

PREFIX = "backbone/"


def export_image_model(
    backbone: BackboneSpec, classes: Sequence[str], *, weight: Tensor, bias: Tensor
) -> bytes:
    """Return the serialized model. Its input is one uint8 RGB image of shape (height, width, 3).

    Args:
        backbone: The backbone.
        classes: The names of the classes.
        weight: Maps the backbone's features to logits. Shape (classes, features).
        bias: Shape (classes,).
    """
    from onnx import TensorProto, helper, load_from_string

    model = load_from_string(_export_backbone(backbone))
    builder = GraphBuilder(["image"])
    pixels = builder.add("Transpose", builder.add("Cast", "image", to=FLOAT), perm=[2, 0, 1])
    batch = builder.add("Unsqueeze", pixels, [0])
    sizes = [1, 3, IMAGE_SIZE, IMAGE_SIZE]
    builder.add(
        "Resize",
        batch,
        "",  # No region of interest.
        "",  # No scales.
        sizes,
        name=model.graph.input[0].name,
        mode="linear",
        antialias=1,
        exclude_outside=1,
    )
    builder.nodes.extend(model.graph.node)
    features = builder.add("Squeeze", model.graph.output[0].name, [0])
    logits = builder.add("Add", builder.add("MatMul", weight.numpy(), features), bias.numpy())
    best = builder.add("ArgMax", logits, keepdims=0)
    builder.add("Gather", np.array(classes, dtype=object), best, name="prediction")
    builder.add("Softmax", logits, name="probabilities")

    declare = helper.make_tensor_value_info
    graph = helper.make_graph(
        builder.nodes,
        "images",
        inputs=[declare("image", TensorProto.UINT8, ["height", "width", 3])],
        outputs=[
            declare("prediction", TensorProto.STRING, []),
            declare("probabilities", FLOAT, [len(classes)]),
        ],
        initializer=[*model.graph.initializer, *builder.constants],
    )
    model.graph.CopyFrom(graph)
    return bytes(model.SerializeToString())


@lru_cache(maxsize=1)
def _export_backbone(spec: BackboneSpec) -> bytes:
    from onnx.compose import add_prefix

    notify("exporting the backbone to ONNX, which can take a minute")
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # It warns that torchvision is absent.
    example = torch.zeros(1, 3, IMAGE_SIZE, IMAGE_SIZE)
    with warnings.catch_warnings(action="ignore"):  # Deprecations within the exporter.
        program = torch.onnx.export(
            spec.load().cpu(), (example,), dynamo=True, opset_version=OPSET, verbose=False
        )
    assert program is not None
    model = add_prefix(program.model_proto, PREFIX, inplace=True)
    for node in model.graph.node:
        node.ClearField("metadata_props")  # Stack traces, with the paths of this machine.
    return bytes(model.SerializeToString())
