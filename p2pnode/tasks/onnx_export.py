"""Write a task's model as ONNX, with `torch.onnx.export`. This needs the extra `onnx`."""

import logging
import warnings
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor, nn
from torch.export import Dim

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.learning.forward import call_model, map_tensors
from p2pnode.storage.durable import rename, sync_file
from p2pnode.tasks.samples import Samples, leaves, tensors_in
from p2pnode.tasks.task import Task

BATCH_AXIS = "batch"
EXAMPLE_SAMPLES = 2  # torch takes an axis of length 1 for a constant.

# The shape of each input and output by name. A dynamic axis has a name instead of a length.
Signature = dict[str, dict[str, list[int | str]]]


class _FlatModel(nn.Module):
    """Takes and returns flat tensors, as an ONNX graph does. `example` has the inputs' nesting."""

    def __init__(self, model: nn.Module, example: Any) -> None:
        super().__init__()
        self.model = model
        self._nesting = map_tensors(example, lambda _: torch.empty(0, device="cpu"))

    def forward(self, *tensors: Tensor) -> tuple[Tensor, ...]:
        remaining = iter(tensors)
        inputs = map_tensors(self._nesting, lambda _: next(remaining))
        return tuple(tensors_in(call_model(self.model, inputs)))


def write_onnx(task: Task, path: Path) -> Signature:
    """Write the task's model in evaluation mode, for batches of any size.

    If that fails, nothing is written. Weights of more than 2 GB go to a second file beside `path`.

    Raises:
        ConfigError: The model can't be exported.
        OSError: The file can't be written.
    """
    logging.getLogger("torch.onnx").setLevel(logging.ERROR)  # It lists unneeded packages.
    try:
        with warnings.catch_warnings(action="ignore"), torch.no_grad():
            program = _convert(task)
    except ConfigError:
        raise
    except Exception as error:
        # torch wraps the cause in a page of general advice.
        cause = error.__cause__ if isinstance(error.__cause__, Exception) else error
        raise _not_exportable(f"{type(cause).__name__}: {first_line(cause)}") from error
    graph = program.model.graph
    signature = {"inputs": _shapes(graph.inputs), "outputs": _shapes(graph.outputs)}
    with TemporaryDirectory(dir=path.parent, prefix=f".{path.name}.") as directory:
        model_file = Path(directory, path.name)
        program.save(model_file)
        for file in sorted(Path(directory).iterdir(), key=lambda file: file == model_file):
            sync_file(file)
            rename(file, path.with_name(file.name))
    return signature


def _convert(task: Task) -> Any:
    samples = Samples.of(task, "train_data", torch.device("cpu"))
    example = samples.take([index % len(samples) for index in range(EXAMPLE_SAMPLES)]).inputs
    if isinstance(example, Mapping):
        example = dict(example)
    for leaf in leaves(example):
        if not isinstance(leaf, Tensor | None):  # It would become a constant.
            raise _not_exportable(f"expected tensors as its inputs, found {type(leaf).__name__}")
    model = _FlatModel(task.model, example).eval()
    outputs = call_model(task.model, example)
    if not (output_names := _name_tensors(outputs, "outputs")):
        raise _not_exportable(f"expected tensors as its outputs, found {type(outputs).__name__}")
    tensors = tuple(tensors_in(example))
    axes = [_dynamic_axes(tensor, is_padded=task.collate is not None) for tensor in tensors]
    program = torch.onnx.export(
        model,
        tensors,
        input_names=_name_tensors(example, "inputs"),
        output_names=output_names,
        dynamic_shapes=(tuple(axes),),
        verbose=False,
    )
    assert program is not None, "only the legacy exporter returns nothing"
    for value, dynamic in zip(program.model.graph.inputs, axes, strict=True):
        if dynamic.get(0) == BATCH_AXIS and value.shape and isinstance(value.shape[0], int):
            raise _not_exportable("its code fixes the size of a batch")
    return program


def _dynamic_axes(tensor: Tensor, *, is_padded: bool) -> dict[int, Any]:
    """With a `collate` function, any axis may vary, unless the model fixes it."""
    axes: dict[int, Any] = dict.fromkeys(range(tensor.dim()), Dim.AUTO) if is_padded else {}
    if tensor.shape[:1] == (EXAMPLE_SAMPLES,):
        axes[0] = BATCH_AXIS
    return axes


def _name_tensors(value: Any, name: str, *, is_nested: bool = False) -> list[str]:
    """Name the result of `tensors_in`: by keys in a dict, and by positions in a tuple."""
    if isinstance(value, dict):
        parts = {f"{name}_{key}" if is_nested else str(key): part for key, part in value.items()}
    elif isinstance(value, tuple | list):
        parts = {f"{name}_{index}": part for index, part in enumerate(value)}
    else:
        return [name] if isinstance(value, Tensor) else []
    return [each for key in parts for each in _name_tensors(parts[key], key, is_nested=True)]


def _shapes(values: Any) -> dict[str, list[int | str]]:
    return {
        value.name: [size if isinstance(size, int) else str(size) for size in value.shape or ()]
        for value in values
    }


def _not_exportable(reason: str) -> ConfigError:
    return ConfigError(
        f"the model can't be exported to ONNX: {reason}",
        "change the model so that torch.onnx.export accepts it",
        "export it as safetensors",
        code=ErrorCode.UNSUPPORTED_MODEL,
        subject="model",
    )
