"""Models as named tensors: their schema, and the checks that every model passes before use.

Two nodes compare their schemas' digests before they exchange a model. Nothing here writes to a
tensor. The roles follow the code of Tian et al. (arXiv 2404.04616), which treats normalization
layers and running statistics separately.
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum
from hashlib import sha256

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.parameter import is_lazy

from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.encoding.outline import FROZEN, METADATA

State = dict[str, Tensor]
Buffer = bytes | bytearray | memoryview
Model = Mapping[str, Tensor]

# 128 bits make collisions infeasible, and keep hello frames small.
DIGEST_BYTES = 16
# Elements processed together on a CPU: a block and its scratch stay in the second-level cache.
BLOCK = 1 << 16
DEVICE_BLOCK = 1 << 24  # On a GPU, where each operation costs a round trip.
NAMES_SHOWN = 3  # Tensors that a message lists.

HALF_DTYPES = frozenset({torch.float16, torch.bfloat16})
FLOATS = frozenset({torch.float64, torch.float32, torch.float16, torch.bfloat16})
INTEGERS = frozenset(
    {
        torch.int64,
        torch.int32,
        torch.int16,
        torch.int8,
        torch.uint64,
        torch.uint32,
        torch.uint16,
        torch.uint8,
        torch.bool,
    }
)
SENT = FLOATS | INTEGERS
# torch's normalization layers; _NormBase is every batch and instance norm, SyncBatchNorm too.
NORM_LAYERS = (_NormBase, nn.GroupNorm, nn.LayerNorm, nn.RMSNorm)
SCRIPTED_NORM_LAYERS = {f"{kind}Norm{d}d" for kind in ("Batch", "Instance") for d in (1, 2, 3)} | {
    "GroupNorm",
    "LayerNorm",
}
WRAPPERS = (nn.DataParallel, nn.parallel.DistributedDataParallel)


class ModelFault(StrEnum):
    """Identifies why a model is invalid."""

    NO_TENSORS = "no-tensors"
    MISSING_TENSOR = "missing-tensor"
    UNKNOWN_TENSOR = "unknown-tensor"
    NOT_A_TENSOR = "not-a-tensor"
    WRONG_SHAPE = "wrong-shape"
    WRONG_DTYPE = "wrong-dtype"
    NOT_FINITE = "not-finite"
    TOO_LARGE = "too-large"  # A mean of such values could overflow.
    UNINITIALIZED = "uninitialized"
    UNSUPPORTED_LAYOUT = "unsupported-layout"  # A meta, sparse or nested tensor.
    UNSUPPORTED_DTYPE = "unsupported-dtype"
    MALFORMED = "malformed"  # The bytes are not an encoded model of this schema.


class ModelError(ValueError):
    """A model does not match its schema, or cannot be sent.

    Args:
        message: A description that names the tensor.
        code: The cause.
        tensor: Name of the offending tensor, if there is one.
    """

    def __init__(
        self,
        message: str = "invalid model",
        *,
        code: ModelFault = ModelFault.MALFORMED,
        tensor: str | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.tensor = tensor


class LazyModel(Mapping[str, Tensor]):
    """A model whose tensors are created by `make` on access, so only those in use take memory."""

    def __init__(self, names: Collection[str], make: Callable[[str], Tensor]) -> None:
        self._names = names
        self._make = make

    def __getitem__(self, name: str) -> Tensor:
        return self._make(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


class Role(Enum):
    """Determines how a tensor is merged. Roles are local, and are never sent to peers."""

    WEIGHT = "weight"  # Parameters, and float buffers outside normalization layers.
    # Affine parameters of normalization layers, and parametrizations: averaged as they are.
    NORM = "norm"
    STATISTIC = "statistic"  # Float buffers of normalization layers, such as running_mean.
    INTEGER = "integer"  # Integers and bools: counters, indices and masks.


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Name, shape, dtype and role of one tensor."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    role: Role
    numel: int = field(init=False, repr=False, compare=False)
    # Bytes of its elements, without padding.
    size: int = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "numel", math.prod(self.shape))
        object.__setattr__(self, "size", self.numel * self.dtype.itemsize)


@dataclass(frozen=True, slots=True)
class Schema:
    """The form that all models of a swarm share.

    Attributes:
        tensors: The tensors, in order.
        base: The `frozen_digest` of the parameters that no node trains or sends, or empty.
        metadata: Values that give the tensors their meaning, such as a vocabulary.
    """

    tensors: tuple[TensorSpec, ...]
    base: bytes = b""
    metadata: Metadata = field(default_factory=Metadata)

    @property
    def digest(self) -> bytes:
        """16 bytes of SHA-256 over the names, shapes, dtypes, base and metadata, but not roles."""
        hasher = sha256(b"p2pnode schema 1" + self.base)
        for spec in self.tensors:
            for text in (spec.name, _dtype_name(spec.dtype)):
                hasher.update(len(text.encode()).to_bytes(4, "little") + text.encode())
            hasher.update(b"".join(n.to_bytes(8, "little") for n in (len(spec.shape), *spec.shape)))
        for name, digest in self.metadata.digests:
            hasher.update(f"{METADATA}{name} {digest}\n".encode())
        return hasher.digest()[:DIGEST_BYTES]

    @property
    def outline(self) -> tuple[str, ...]:
        """Each tensor's name and shape, and lines for the base and metadata, for error messages."""
        lines = [
            f"{spec.name} {'x'.join(map(str, spec.shape)) or 'scalar'}" for spec in self.tensors
        ]
        if self.base:
            lines.append(f"{FROZEN} {self.base.hex()[:8]}")
        lines += [f"{METADATA}{name} {digest[:8]}" for name, digest in self.metadata.digests]
        return tuple(lines)

    def widened(self) -> Schema:
        """Return this schema with float32 in place of half precision."""
        specs = (replace(spec, dtype=working_dtype(spec.dtype)) for spec in self.tensors)
        return replace(self, tensors=tuple(specs))


def schema_of(module: nn.Module, names: Collection[str] | None = None, base: bytes = b"") -> Schema:
    """Return the schema of a module's tensors, in `state_dict` order.

    A tied tensor is listed once, under its first name. Normalization layers are torch's own and
    their subclasses.

    Args:
        module: The model.
        names: The tensors to include, or None for all.
        base: See `Schema.base`.

    Raises:
        ModelError: There are no tensors, or a tensor can't be exchanged because it is sparse, on
            the meta device, uninitialized, or of an unsupported dtype.
    """
    layers = layers_of(module)
    specs = [
        TensorSpec(
            name,
            tuple(value.shape),
            value.dtype,
            _role(layers.get(name.rpartition(".")[0]), name, value),
        )
        for name, value in state_of(module, names).items()
    ]
    if not specs:
        raise ModelError("the model has no tensors", code=ModelFault.NO_TENSORS)
    return Schema(tuple(specs), base)


def state_of(module: nn.Module, names: Collection[str] | None = None) -> State:
    """Return a module's live tensors, detached but not copied. See `schema_of` for the arguments.

    Names omit the prefixes that wrappers such as `torch.compile` and `DataParallel` add. A complex
    tensor is viewed as a real one with a last dimension of 2, which has the same sums and means.
    """
    state: State = {}
    seen: set[tuple[object, ...]] = set()
    for name, value in named_tensors(module):
        if names is not None and name not in names:
            continue
        if value.dtype == torch.complex64 and value.layout == torch.strided:
            value = torch.view_as_real(value)
        _require_plain(name, value)
        part = local_part(value)
        place = (
            (part.data_ptr(), value.shape, value.stride(), value.dtype) if part.numel() else (name,)
        )
        if place not in seen:
            seen.add(place)
            state[name] = value.detach()
    return state


def named_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the tensors of `state_dict` by schema name, with tied tensors under every name.

    Extra state is omitted. Parameters are always the live ones, even if a LoRA script has replaced
    `state_dict` with a method that drops or copies some.
    """
    wrappers = _wrappers(module)
    state = {
        _plain_name(name, wrappers): value
        for name, value in type(module).state_dict(module).items()
    }
    state |= {
        name: value.detach() for name, value in parameters_of(module).items() if not is_lazy(value)
    }
    for name, value in state.items():
        if isinstance(value, Tensor) and name.rpartition(".")[2] != "_extra_state":
            yield name, value


def parameters_of(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return a module's parameters by schema name, with tied parameters under every name."""
    wrappers = _wrappers(module)
    return {
        _plain_name(name, wrappers): value
        for name, value in module.named_parameters(remove_duplicate=False)
    }


def layers_of(module: nn.Module) -> dict[str, nn.Module]:
    """Return a module and its layers by schema name, without wrappers. The module's name is ""."""
    wrappers = _wrappers(module)
    return {
        _plain_name(f"{name}.", wrappers).removesuffix("."): layer
        for name, layer in module.named_modules(remove_duplicate=False)
    }


def buffers_of(module: nn.Module) -> State:
    """Return a module's buffers themselves by schema name, with tied buffers under every name."""
    wrappers = _wrappers(module)
    return {
        _plain_name(name, wrappers): value
        for name, value in module.named_buffers(remove_duplicate=False)
    }


def is_sharded(value: Tensor) -> bool:
    """Return True if the tensor is sharded across processes, like FSDP's DTensor."""
    return hasattr(value, "full_tensor")


def local_part(value: Tensor) -> Tensor:
    """Return the part of a tensor that this process holds. It shares the tensor's memory."""
    return value.to_local() if is_sharded(value) else value  # type: ignore[attr-defined]


def whole(value: Tensor) -> Tensor:
    """Return the whole tensor, detached. If it is sharded, all its processes must call this."""
    full: Tensor = value.detach().full_tensor() if is_sharded(value) else value.detach()  # type: ignore[attr-defined]
    return full


def unused_prefixes(module: nn.Module) -> tuple[str, ...]:
    """Return the name prefixes of the originals that PEFT keeps for `modules_to_save`."""
    wrappers = _wrappers(module)
    return tuple(
        f"{_plain_name(name, wrappers)}.original_module."
        for name, layer in module.named_modules(remove_duplicate=False)
        if {"original_module", "modules_to_save"}.issubset(layer._modules.keys())
    )


def check(schema: Schema, state: Model) -> None:
    """Check that `state` matches the schema and has only usable values.

    A usable value is finite and at most a quarter of its dtype's maximum, so no mean can overflow.

    Raises:
        ModelError: A name, shape, dtype or value is invalid.
    """
    check_names(schema, state)
    for spec in schema.tensors:
        value = state[spec.name]
        check_form(spec, value)
        check_values(spec, value)


def check_names(schema: Schema, state: Collection[str]) -> None:
    """Raise ModelError unless `state` has a tensor for each name of the schema and no other."""
    names = {spec.name for spec in schema.tensors}
    if missing := names.difference(state):
        raise _name_error("lacks", missing, ModelFault.MISSING_TENSOR)
    if unknown := set(state).difference(names):
        raise _name_error("has unknown", unknown, ModelFault.UNKNOWN_TENSOR)


def list_names(names: Collection[str]) -> str:
    """Return the first few names of tensors, quoted for a message."""
    shown = ", ".join(map(repr, sorted(names, key=str)[:NAMES_SHOWN]))
    return f"{shown} and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else shown


def _name_error(problem: str, names: Collection[str], code: ModelFault) -> ModelError:
    message = f"the model {problem} {list_names(names)}"
    return ModelError(message, code=code, tensor=min(map(str, names)))


def check_forms(schema: Schema, state: Model) -> None:
    """Raise ModelError unless `state` has the schema's names, shapes and dtypes.

    Reads no element.
    """
    check_names(schema, state)
    for spec in schema.tensors:
        check_form(spec, state[spec.name])


def check_form(spec: TensorSpec, value: object) -> None:
    """Raise ModelError unless `value` is a plain tensor of the right shape and dtype.

    Reads no element.
    """
    if not isinstance(value, Tensor):
        raise ModelError(
            f"'{spec.name}' is {type(value).__name__}, not a tensor",
            code=ModelFault.NOT_A_TENSOR,
            tensor=spec.name,
        )
    _require_plain(spec.name, value)
    if tuple(value.shape) != spec.shape:
        raise ModelError(
            f"'{spec.name}' has shape {tuple(value.shape)}, not {spec.shape}",
            code=ModelFault.WRONG_SHAPE,
            tensor=spec.name,
        )
    if value.dtype != spec.dtype:
        raise ModelError(
            f"'{spec.name}' is {_dtype_name(value.dtype)}, not {_dtype_name(spec.dtype)}",
            code=ModelFault.WRONG_DTYPE,
            tensor=spec.name,
        )


def check_values(spec: TensorSpec, value: Tensor) -> None:
    """Raise ModelError when a float tensor holds unusable values."""
    if spec.dtype in FLOATS:
        for block in blocks(value.detach()):
            check_block(spec, block.to(working_dtype(spec.dtype)))


def check_block(spec: TensorSpec, block: Tensor) -> None:
    """Check a flat block in the working dtype, as `check_values` does.

    A finite sum of squares proves quickly that all elements are finite and small enough.
    """
    if spec.dtype not in FLOATS or math.isfinite(float(torch.dot(block, block))):
        return
    low, high = (float(edge) for edge in torch.aminmax(block))
    if not (math.isfinite(low) and math.isfinite(high)):
        raise ModelError(
            f"'{spec.name}' holds values that aren't finite",
            code=ModelFault.NOT_FINITE,
            tensor=spec.name,
        )
    if max(-low, high) > torch.finfo(block.dtype).max / 4:
        raise ModelError(
            f"'{spec.name}' holds values too large to average",
            code=ModelFault.TOO_LARGE,
            tensor=spec.name,
        )


def blocks(value: Tensor, device: torch.device | None = None) -> tuple[Tensor, ...]:
    """Split `value` into flat blocks of the size that suits `device`, by default its own device.

    The blocks of two tensors correspond only if both were split for the same device.
    """
    flat = value.reshape(-1)
    size = BLOCK if (device or value.device).type == "cpu" else DEVICE_BLOCK
    return (flat,) if flat.numel() <= size else torch.split(flat, size)


def read_numbers(values: Sequence[Tensor]) -> list[float]:
    """Return tensors of shape () as float32 numbers. This waits for a GPU only once."""
    if not values:
        return []
    return torch.stack([value.to(values[0].device, torch.float32) for value in values]).tolist()


def raw_bytes(value: Tensor) -> memoryview:
    """Return the bytes of `value`. They are copied only if not contiguous or not on the CPU."""
    value = value.detach().cpu()
    if value.dtype is torch.bfloat16:
        value = value.view(torch.int16)  # numpy has no bfloat16.
    data: memoryview = np.ascontiguousarray(value.numpy()).reshape(-1).view(np.uint8).data
    return data


def working_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype for averaging: float32 for half precision, any other dtype itself."""
    return torch.float32 if dtype in HALF_DTYPES else dtype


def is_norm(layer: nn.Module | None) -> bool:
    """Return True for a normalization layer, including one compiled to TorchScript."""
    return (
        isinstance(layer, NORM_LAYERS)
        or getattr(layer, "original_name", "") in SCRIPTED_NORM_LAYERS
    )


def is_running_statistic(name: str) -> bool:
    """Return True if `name` is that of a buffer in which a normalization layer measures data."""
    return name.endswith(("running_mean", "running_var", "num_batches_tracked"))


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module inside the wrappers of DDP, `DataParallel` and `torch.compile`."""
    if isinstance(model, WRAPPERS):
        return unwrapped(model.module)
    inner = model._modules.get("_orig_mod")
    return model if inner is None else unwrapped(inner)


def _wrappers(module: nn.Module) -> list[str]:
    """Return the names by which wrappers hold their modules, the innermost first."""
    found = []
    for name, layer in module.named_modules(remove_duplicate=False):
        inner = (
            ("_module",)
            if type(layer).__module__.startswith("opacus.")
            else ("_orig_mod", "_checkpoint_wrapped_module")
        )
        for child in ("module",) if isinstance(layer, WRAPPERS) else inner:
            if child in layer._modules:
                found.append(f"{name}.{child}" if name else child)
    return found[::-1]


def _plain_name(name: str, wrappers: Sequence[str]) -> str:
    for wrapper in wrappers:
        if name.startswith(f"{wrapper}."):
            outer = wrapper.rpartition(".")[0]
            name = (f"{outer}." if outer else "") + name.removeprefix(f"{wrapper}.")
    return name


def _role(layer: nn.Module | None, name: str, value: Tensor) -> Role:
    if value.dtype not in FLOATS:
        return Role.INTEGER
    if "parametrizations." in name:
        # The input of a parametrization has no scale to restore, and may hold signs.
        return Role.NORM
    if not is_norm(layer):
        return Role.WEIGHT
    assert layer is not None, "`is_norm(None)` is False"
    parameters = {leaf for leaf, _ in layer.named_parameters(recurse=False)}
    return Role.NORM if name.rpartition(".")[2] in parameters else Role.STATISTIC


def _require_plain(name: str, value: Tensor) -> None:
    if is_lazy(value):
        raise ModelError(
            f"'{name}' isn't initialized yet; run one batch through the model first",
            code=ModelFault.UNINITIALIZED,
            tensor=name,
        )
    if value.layout != torch.strided or value.is_meta:
        raise ModelError(
            f"'{name}' is a {'meta' if value.is_meta else 'sparse or nested'} tensor, which can't "
            "be exchanged",
            code=ModelFault.UNSUPPORTED_LAYOUT,
            tensor=name,
        )
    if value.dtype not in SENT:
        raise ModelError(
            f"'{name}' is {_dtype_name(value.dtype)}; only floats of 16 bits or more, integers "
            "and bools can be exchanged",
            code=ModelFault.UNSUPPORTED_DTYPE,
            tensor=name,
        )


def _dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
