"""Run a layer's `forward` with synthetic weights and inputs, to compare code between members.

The run uses a copy of the layer and its objects, in evaluation mode and without hooks. Every tensor
from outside is replaced before an operation sees it, so the model is neither read nor changed, and
its device and dtype don't matter. Weights are random, and so a LoRA adapter has an effect from the
start. What `forward` reaches through a global variable or a closure is not copied.

Outputs are withheld unless they follow from the code alone. That excludes a run that uses a buffer
or another outside tensor, randomness, half precision, or a number that could come from local data.
"""

from __future__ import annotations

import inspect
import linecache
import math
import random
import re
import sys
import warnings
import weakref
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from enum import Enum
from functools import partial
from itertools import starmap
from numbers import Number
from types import EllipsisType, MethodType, ModuleType, NoneType, SimpleNamespace
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.traits import CALLS, OUTPUTS
from p2pnode.protocols.wire.messages import Trait

ELEMENTS_MAX = 1 << 24  # Synthetic weights take 64 MiB at most.
OPERATIONS_MAX = 10_000  # Ends loops that never exit on synthetic values. A block takes about 100.
# Longer containers and deeper objects, such as a data set or a trainer's parts, are not copied.
ITEMS_MAX = 10_000
OBJECT_DEPTH_MAX = 3
BATCH_SIZE = 2
SEQUENCE_LENGTH = 8
IMAGE_SIZES = (8, 28, 32, 64)
NUM_PROJECTIONS = 6
LITERAL_DIGITS_MAX = 3  # A longer number in the source may be a statistic that someone pasted.

ACTIVATIONS = frozenset(
    {"relu", "relu6", "leaky_relu", "elu", "selu", "celu", "gelu", "silu", "mish", "softplus"}
    | {"tanh", "sigmoid", "hardtanh", "hardswish", "hardsigmoid", "softsign", "glu", "sin"}
)
ARITHMETIC = frozenset({"add", "sub", "mul", "div", "pow"})
# The numbers that these functions take have no effect on any value in evaluation mode.
_VALUE_PRESERVING = re.compile(r"view|reshape|(un)?flatten|expand|size|.*dropout.*")
_LIBRARIES = ("torch.", "peft.", "transformers.", "opacus.")
_NUMBER = re.compile(r"(?<![\w.])(?:\d+\.?\d*|\.\d+)(?:e-?\d+)?")
_PLAIN_ARGUMENTS = (str, NoneType, EllipsisType, torch.dtype, torch.device, torch.memory_format)
_NEEDS_NO_COPY = (
    *_PLAIN_ARGUMENTS,
    *(Tensor, Number, np.generic, bytes, tuple, frozenset, range, slice, Enum),
    *(type, ModuleType, partial, weakref.ref),
)


def is_user_defined(layer: nn.Module) -> bool:
    """Return True if the layer's `forward` is not from a library whose settings are known."""
    forward = inspect.getattr_static(type(layer), "forward")
    return inspect.isfunction(forward) and not forward.__module__.startswith(_LIBRARIES)


def dry_run(layer: nn.Module, path: str, settings: Collection[Trait]) -> list[Trait]:
    """Return the layer's calls and, unless they are withheld, its outputs.

    Args:
        layer: The layer, which is left unchanged.
        path: Its name in the model.
        settings: Traits that peers receive anyway. The run may depend on their numbers.

    Returns:
        No traits if the layer is too large or accepts none of the inputs that are tried.
    """
    if sum(value.numel() for value in layer.parameters()) > ELEMENTS_MAX:
        return []
    constants = _constants(layer) | _numbers_in(trait.value for trait in settings)
    weights = _made_up_weights(layer)
    for inputs in _made_up_inputs(layer):
        sandbox = _Sandbox(weights, inputs, constants)
        with suppress(Exception, SystemExit):  # Most likely the input does not fit.
            outputs = sandbox.run(_copy_structure(layer, {}, depth=0))
            shape = "x".join(map(str, inputs.shape))
            traits = [Trait(path, CALLS + shape, " ".join(sorted(sandbox.calls)))]
            if sandbox.is_pure and (summary := _summarize(outputs)):
                traits.append(Trait(path, OUTPUTS + shape, summary))
            return traits
    return []


class _Sandbox(TorchFunctionMode):
    """Intercepts all of torch's functions during one run.

    Attributes:
        calls: The activation functions, and the arithmetic with constants.
        is_pure: False once a value has been used that does not follow from the code.
    """

    def __init__(
        self, weights: Mapping[int, Tensor], inputs: Tensor, constants: set[float]
    ) -> None:
        super().__init__()
        self.calls: set[str] = set()
        self.is_pure = True
        self._operations = 0
        self._inputs = inputs
        self._weights = weights
        self._constants = set(constants)
        self._own: dict[int, Tensor] = {}  # Keeps them alive, so that no id is reused.
        self._register([inputs, *weights.values()])

    def run(self, layer: nn.Module) -> object:
        """Call the layer with the input for each of its required arguments."""
        required = sum(
            parameter.default is parameter.empty
            and parameter.kind is parameter.POSITIONAL_OR_KEYWORD
            for parameter in inspect.signature(layer.forward).parameters.values()
        )
        random_state = torch.get_rng_state()
        try:
            with warnings.catch_warnings(action="ignore"), _uncompiled(), torch.no_grad(), self:
                with _refusing_other_generators():
                    outputs = layer.forward(*[self._inputs] * max(1, required))
                return tree_map_only(Tensor, self._replace, outputs)
        finally:
            if not torch.equal(random_state, torch.get_rng_state()):
                self.is_pure = False
                torch.set_rng_state(random_state)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        self._operations += 1
        if self._operations > OPERATIONS_MAX:
            raise TimeoutError("too long for a dry run")
        args, kwargs = tree_map_only(Tensor, self._replace, (args, kwargs or {}))
        name = getattr(func, "__name__", "").strip("_")
        if name in ACTIVATIONS:
            self.calls.add(name)
        if not _VALUE_PRESERVING.fullmatch(name):
            defaults = getattr(func, "__defaults__", None) or ()
            for value in tree_leaves((args, kwargs)):
                if not any(value is default for default in defaults):
                    self._check_argument(name, value)
        result = func(*args, **kwargs)
        self._register(tree_leaves(result))
        return result

    def _replace(self, value: Tensor) -> Tensor:
        if id(value) in self._own:
            return value
        if id(value) in self._weights:
            return self._weights[id(value)]
        self.is_pure = False
        if value.numel() > ELEMENTS_MAX:
            raise MemoryError("too large for a dry run")
        if value.is_floating_point():
            return torch.ones(value.shape, dtype=torch.float32, device="cpu")
        return torch.zeros(value.shape, dtype=value.dtype, device="cpu")

    def _check_argument(self, function: str, value: object) -> None:
        if isinstance(value, slice):
            for bound in (value.start, value.stop, value.step):
                self._check_argument(function, bound)
        elif isinstance(value, int | float) and _magnitude(value) in self._constants:
            if function in ARITHMETIC:
                self.calls.add(f"{function}({value:g})")
        elif not isinstance(value, (Tensor, *_PLAIN_ARGUMENTS)):
            self.is_pure = False

    def _register(self, values: Iterable[object]) -> None:
        for value in values:
            if not isinstance(value, Tensor):
                continue
            self._own[id(value)] = value
            if value.dtype in (torch.float16, torch.bfloat16) or not value.is_cpu:
                self.is_pure = False
            for size in filter(None, value.shape if self.is_pure else ()):
                self._constants.update(map(_magnitude, (size, size**0.5, size**-0.5)))


@contextmanager
def _refusing_other_generators() -> Iterator[None]:
    """Undo draws from Python's and NumPy's generators, and fail: they may have chosen a branch."""
    python_state = random.getstate()
    numpy_state: Any = np.random.get_state(legacy=False)
    try:
        yield
    finally:
        leaves = zip(
            *map(tree_leaves, (numpy_state, np.random.get_state(legacy=False))), strict=True
        )
        has_drawn = random.getstate() != python_state or not all(starmap(np.array_equal, leaves))
        random.setstate(python_state)
        np.random.set_state(numpy_state)
    if has_drawn:
        raise ValueError("the run is not repeatable")


def _uncompiled() -> AbstractContextManager[object]:
    is_loaded = "torch._dynamo" in sys.modules  # Importing it takes seconds.
    if is_loaded and hasattr(torch.compiler, "set_stance"):
        stance: AbstractContextManager[object] = torch.compiler.set_stance("force_eager")
        return stance
    return nullcontext()


def _magnitude(number: float) -> float:
    return float(f"{abs(number):g}")


def _numbers_in(texts: Iterable[str]) -> set[float]:
    return {float(number) for text in texts for number in _NUMBER.findall(text)}


def _constants(layer: nn.Module) -> set[float]:
    """Return the short numbers in the layer's source files, and torch's rates for training."""
    constants = {0.0, 1.0, 2.0, 3.0, math.inf}
    files = set()
    for part in layer.modules():
        if is_user_defined(part):
            code = inspect.unwrap(type(part).forward).__code__
            files.add(code.co_filename)
            constants |= _numbers_in(map(str, filter(_is_number, code.co_consts)))
        elif type(part).__module__.startswith("torch."):
            constants.update(filter(_is_number, map(vars(part).get, ("momentum", "dropout"))))
    for file in files:
        constants |= _numbers_in(linecache.getlines(file))
    return {number for number in constants if number == float(f"{number:.{LITERAL_DIGITS_MAX}g}")}


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float)


def _copy_structure(value: Any, copies: dict[int, Any], *, depth: int) -> Any:
    """Copy what `forward` could change, such as a running normalizer, but no tensor.

    What cannot be copied safely becomes a bare object, so a run that needs it fails.

    Args:
        value: A layer, or anything that it holds.
        copies: The layers and objects that are done, by the id of the original.
        depth: The number of objects other than layers that hold `value`.
    """
    copy_part = partial(_copy_structure, copies=copies, depth=depth)
    if id(value) in copies:
        return copies[id(value)]
    if isinstance(value, nn.Module):
        return _copy_layer(value, copies, depth=depth)
    if isinstance(value, MethodType):
        return MethodType(value.__func__, copy_part(value.__self__))
    if isinstance(value, list | tuple | set | deque | dict) and len(value) > ITEMS_MAX:
        return object()
    if type(value) in (list, tuple, set):
        return type(value)(map(copy_part, value))
    if type(value) is deque:
        return deque(map(copy_part, value), value.maxlen)
    if isinstance(value, dict):
        if type(value).__module__ not in ("builtins", "collections"):
            return value  # Hyperparameters with attribute access.
        copy = value.copy()
        for key, item in value.items():
            copy[key] = copy_part(item)
        return copy
    if isinstance(value, np.ndarray):
        return np.broadcast_to(value, value.shape)  # A read-only view.
    if isinstance(value, _NEEDS_NO_COPY) or inspect.isroutine(value):
        return value
    return _copy_object(value, copies, depth=depth + 1)


def _copy_layer(layer: nn.Module, copies: dict[int, Any], *, depth: int) -> nn.Module:
    if isinstance(layer, torch.jit.ScriptModule):
        raise TypeError("TorchScript would bypass the sandbox")
    copy = copies[id(layer)] = object.__new__(type(layer))
    attributes = vars(layer) | {"training": False, "_compiled_call_impl": None}
    attributes |= {name: {} for name in attributes if re.fullmatch("_.*ward.*_hooks", name)}
    attributes.pop("forward", None)  # A wrapper for mixed precision, which calls the original.
    vars(copy).update(_copy_structure(attributes, copies, depth=depth))
    return copy


def _copy_object(value: object, copies: dict[int, Any], *, depth: int) -> object:
    """Avoids `copy.copy`, which runs the class's code and may return the original."""
    kind = type(value)
    if depth > OBJECT_DEPTH_MAX or hasattr(kind, "__del__"):  # It would close the original's files.
        return object()
    try:
        attributes = dict(vars(value))
        copy = SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
    except TypeError:  # It has slots, or is written in C, like a random generator.
        return object()
    copies[id(value)] = copy
    vars(copy).update(_copy_structure(attributes, copies, depth=depth))
    return copy


def _normal(name: str, shape: Sequence[int]) -> Tensor:
    """Return random values that depend only on `name`. NumPy guarantees this generator's output."""
    values = np.random.RandomState(zlib.crc32(name.encode())).standard_normal(tuple(shape))
    return torch.from_numpy(np.asarray(values, dtype=np.float32))


def _made_up_weights(layer: nn.Module) -> dict[int, Tensor]:
    """Return replacements for the parameters and running statistics, by the id of the original."""
    weights = {}
    for name, value in tensors.parameters_of(layer).items():
        if value.dim() > 1:
            weights[id(value)] = _normal(name, value.shape) / math.sqrt(math.prod(value.shape[1:]))
        else:
            weights[id(value)] = _normal(name, value.shape) / 4 + name.endswith("weight")
    for part in filter(tensors.is_norm, layer.modules()):
        for name, buffer in part.named_buffers(recurse=False):
            fill = float(name == "running_var")
            weights[id(buffer)] = torch.full(buffer.shape, fill, dtype=torch.float32, device="cpu")
    return weights


def _made_up_inputs(layer: nn.Module) -> Iterator[Tensor]:
    """Yield inputs that the first layer with weights accepts. No shape comes from local data."""
    sequence = (BATCH_SIZE, SEQUENCE_LENGTH)
    for part in layer.modules():
        shapes: list[tuple[int, ...]]
        match part:
            case nn.Embedding() | nn.EmbeddingBag():
                ids = torch.arange(math.prod(sequence), device="cpu") % part.num_embeddings
                yield from (ids.view(sequence), ids[:BATCH_SIZE])
                return
            case nn.Linear(in_features=width) | nn.RNNBase(input_size=width):
                shapes = [(*sequence, width), (BATCH_SIZE, width)]
            case nn.modules.conv._ConvNd(in_channels=channels, kernel_size=kernel):
                sizes = IMAGE_SIZES if len(kernel) < 3 else IMAGE_SIZES[:1]
                shapes = [(BATCH_SIZE, channels, *[size] * len(kernel)) for size in sizes]
            case _:
                continue
        yield from (_normal("inputs", shape) for shape in shapes)
        return


def _summarize(outputs: object) -> str:
    """Return random projections of the largest output, or "" if there is no finite one."""
    candidates = [value for value in tree_leaves(outputs) if isinstance(value, Tensor)]
    if not candidates:
        return ""
    # Sorted, because equivalent models may order their dimensions differently.
    values = max(candidates, key=Tensor.numel).detach().flatten().float().sort().values
    projections = _normal("outputs", (NUM_PROJECTIONS, len(values))) @ values
    is_finite = bool(projections.isfinite().all())
    return " ".join(f"{number:.5g}" for number in projections.tolist()) if is_finite else ""
