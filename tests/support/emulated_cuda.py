"""Give torch a CUDA device without a GPU. Tests use it through `tests.support.gpu`.

The device's tensors have CUDA's dispatch key, and their memory is the host's. Each kernel is the
CPU's, and runs on an alias of that memory (DLPack). So mixing devices raises, `.numpy()` raises,
and code takes its branches for CUDA, in all threads and in autograd. The emulation shows nothing of
a GPU's rounding, speed, memory, streams or generators.

It relies on private interfaces of torch, and cannot be undone, so it needs its own process.
"""

import ctypes
import os
import re
import shutil
import subprocess
import sys
import threading
import warnings
from collections import Counter
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

CPU = torch.device("cpu")
GPU = torch.device("cuda", 0)

# These only describe memory, so the CPU's kernels work on the device's tensors directly.
_VIEWS = (
    "as_strided",
    "view",
    "_reshape_alias",
    "unfold",
    "view_as_real",
    "view_as_complex",
    "is_set_to",
    "set_.source_Tensor",
    "set_.source_Storage",
    "set_.source_Storage_storage_offset",
)
# The host needs the results of these, or their sizes.
_WAITING = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "_unique2"}
_INDEXING = {"index", "index_put_", "_index_put_impl_"}  # Their indices may be on the host.
# On CUDA, these errors are device-side asserts, after which every kernel fails.
_ASSERTS = re.compile("is out of bounds|index out of range in self|between 0 and 1")

# Autograd asks these two objects whether there is an accelerator. Python cannot replace them.
_SOURCE = """
#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
using namespace c10;
struct Guard : impl::NoOpDeviceGuardImpl<kCUDA> {
  Device getDevice() const override { return {kCUDA, 0}; }
  Device exchangeDevice(Device) const override { return getDevice(); }
  Stream getStream(Device) const noexcept override { return Stream(Stream::DEFAULT, getDevice()); }
  Stream exchangeStream(Stream same) const noexcept override { return same; }
};
struct Hooks : at::CUDAHooksInterface {
  bool isBuilt() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
};
extern "C" void announce() {
  impl::device_guard_impl_registry[int(kCUDA)] = new Guard;
  new (const_cast<at::CUDAHooksInterface*>(&at::detail::getCUDAHooks())) Hooks;
}"""

_DLPACK_DEVICE_OFFSET = 8  # Of `device.device_type` in a `DLTensor`.
_DLPACK_DEVICE_TYPES = {CPU: 1, GPU: 2}
_capsule_pointer = ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.py_object, ctypes.c_char_p)(
    ("PyCapsule_GetPointer", ctypes.pythonapi)
)


@dataclass(slots=True, eq=False)
class Traffic:
    """What passed between host and device, by the line of p2pnode that caused it.

    Keys look like `protocols.sparse.model:42`, or are `elsewhere`. `Counter.total` gives the sum.

    Attributes:
        up: Bytes copied to the device.
        down: Bytes copied to the host, without single numbers such as those of `item`.
        waits: How often the host waited for the device. Every copy counts, except an upload with
            `non_blocking`.
        kernels: Operators that ran on the device, without views and allocations. A real device
            has fused kernels for some lists of tensors, and so launches fewer.
    """

    up: Counter[str] = field(default_factory=Counter)
    down: Counter[str] = field(default_factory=Counter)
    waits: Counter[str] = field(default_factory=Counter)
    kernels: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class _Device:
    has_float64: bool = True
    has_asserted: bool = False
    libraries: list[torch.library.Library] = field(default_factory=list)  # They must stay alive.


_device = _Device()
recordings: list[Traffic] = []  # All traffic is added to each of these.
recording_lock = threading.Lock()  # A learner's thread uses the device too.


def obstacle() -> str | None:
    """Return why the emulation cannot run on this machine, or None if it can."""
    if torch.__version__ < "2.13":
        return "emulating a GPU needs private interfaces of torch 2.13"
    if sys.platform != "linux":
        return "emulating a GPU needs Linux"
    if shutil.which("c++") is None:
        return "emulating a GPU needs a C++ compiler"
    return None


def install(*, has_float64: bool = True) -> None:
    """Give this process one CUDA device. Without `has_float64`, it rejects float64 as MPS does."""
    _device.has_float64 = has_float64
    ctypes.CDLL(str(_compile())).announce()
    torch.autograd.set_multithreading_enabled(False)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
        _register_kernels()
    _patch_cuda_module()


def is_installed() -> bool:
    """Whether this process's CUDA device is the emulated one."""
    return bool(_device.libraries)


def clear_assert() -> None:
    """Make the device usable again after a device-side assert, which a real GPU cannot do."""
    _device.has_asserted = False


def _compile() -> Path:
    """Return the library of `_SOURCE`. Compiling it takes seconds, once per version of torch."""
    path = Path(__file__).parent / "__pycache__" / f"emulated-cuda-{torch.__version__}.so"
    if not path.exists():
        path.parent.mkdir(exist_ok=True)
        root = Path(torch.__file__).parent
        unfinished = f"{path}.{os.getpid()}"
        command = ["c++", "-std=c++20", "-shared", "-fPIC", "-xc++", "-", "-o", unfinished]
        command += [f"-I{root}/include", f"-L{root}/lib", "-lc10", "-ltorch_cpu"]
        subprocess.run(command, input=_SOURCE, text=True, check=True)
        Path(unfinished).replace(path)
    return path


def _register_kernels() -> None:
    fallback = torch.library.Library("_", "IMPL")
    kernels = torch.library.Library("aten", "IMPL")
    _device.libraries += [fallback, kernels]
    fallback.fallback(_run_kernel, "CUDA")

    # Structured operators have a default kernel, so they never reach the fallback.
    registered = torch._C._dispatch_get_registrations_for_dispatch_key
    structured = {*registered("CPU")} & {*registered("CompositeExplicitAutogradNonFunctional")}
    # In a CUDA build, neither do the operators that have a kernel for a real device.
    replaced = structured | {*registered("CUDA")}
    names = {name.removeprefix("aten::") for name in replaced if name.startswith("aten::")}
    cpu_keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
    cells = {"_thnn_fused_lstm_cell": _lstm_cell, "_thnn_fused_gru_cell": _gru_cell}
    for name in {*_VIEWS, "copy_", *names} - {"resize_", *cells}:
        packet, _, overload = name.partition(".")
        operator = getattr(getattr(torch.ops.aten, packet), overload or "default")
        if name in _VIEWS:
            kernels.impl(name, partial(operator.redispatch, cpu_keys), "CUDA")
        else:
            kernels.impl(name, partial(_run_kernel, operator), "CUDA")
    kernels.impl("resize_", _resize, "CUDA")
    # The CPU has no such kernels. Autograd differentiates the operations that replace them.
    for name, cell in cells.items():
        kernels.impl(name, cell, "CUDA")
        kernels.impl(name, cell, "AutogradCUDA")


def _lstm_cell(
    inputs: Tensor,
    hidden: Tensor,
    cell: Tensor,
    input_bias: Tensor | None = None,
    hidden_bias: Tensor | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    gates = _biased(inputs, input_bias) + _biased(hidden, hidden_bias)
    admit, forget, candidate, emit = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + admit.sigmoid() * candidate.tanh()
    return emit.sigmoid() * cell.tanh(), cell, gates


def _gru_cell(
    inputs: Tensor,
    hidden: Tensor,
    state: Tensor,
    input_bias: Tensor | None = None,
    hidden_bias: Tensor | None = None,
) -> tuple[Tensor, Tensor]:
    input_reset, input_keep, input_new = _biased(inputs, input_bias).chunk(3, 1)
    hidden_reset, hidden_keep, hidden_new = _biased(hidden, hidden_bias).chunk(3, 1)
    new = (input_new + (input_reset + hidden_reset).sigmoid() * hidden_new).tanh()
    return new + (input_keep + hidden_keep).sigmoid() * (state - new), new


def _biased(gates: Tensor, bias: Tensor | None) -> Tensor:
    return gates if bias is None else gates + bias


class _HostGenerator(torch.Generator):
    """The device's kernels are the CPU's, so its generators must be too."""

    def __new__(cls, device: Any = None) -> _HostGenerator:
        return super().__new__(cls)


def _patch_cuda_module() -> None:
    answers = {
        "is_available": True,
        "is_initialized": True,
        "device_count": 1,
        "current_device": 0,
        "is_bf16_supported": True,
        "is_current_stream_capturing": False,
        "device": nullcontext(),
        "mem_get_info": (16 << 30, 16 << 30),  # Free and total bytes.
        "memory_reserved": 0,
        "memory_allocated": 0,
        "set_device": None,
        "set_rng_state": None,
        "_lazy_init": None,
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *args, answer=answer, **kwargs: answer)
    torch.backends.cudnn.enabled = False  # Otherwise recurrent layers warn that it is missing.
    torch.cuda.get_rng_state = lambda device=None: torch.get_rng_state()
    torch.cuda.synchronize = lambda device=None: _record()
    torch.accelerator.synchronize = lambda device=None: _record()
    torch.accelerator.set_device_index = lambda device: None
    torch.UntypedStorage.clone = _clone_storage
    torch.Generator = _HostGenerator


def _run_kernel(operator: Any, *args: Any, **kwargs: Any) -> Any:
    """Run the CPU's kernel of an operator on the device's tensors."""
    if _device.has_asserted:
        raise RuntimeError("CUDA error: device-side assert triggered")
    _check_and_record(operator.__name__.partition(".")[0], args, kwargs)

    # By the id of an alias. The alias is kept too, so that its id is not reused.
    originals: dict[int, tuple[Tensor, Tensor]] = {}

    def to_host(value: Any) -> Any:
        if isinstance(value, Tensor):
            alias = _alias(value, CPU)
            originals[id(alias)] = value, alias
            return alias
        return CPU if isinstance(value, torch.device) else value

    def to_device(value: Any) -> Any:
        return originals[id(value)][0] if id(value) in originals else _alias(value, GPU)

    # A kernel resizes empty outputs, which an alias does not allow.
    schema = operator._schema.arguments
    resizable = {}
    for argument in schema:
        output = kwargs.get(argument.name)
        if argument.is_out and isinstance(output, Tensor) and not output.numel():
            resizable[argument.name] = torch.empty(0, dtype=output.dtype)
            originals[id(resizable[argument.name])] = output, resizable[argument.name]

    # A number that torch had wrapped in a tensor arrives unwrapped, and needs another overload.
    if any(
        isinstance(argument.type, torch.TensorType) and not isinstance(value, Tensor)
        for argument, value in zip(schema, args, strict=False)
    ):
        operator = operator.overloadpacket

    with torch._C._AutoDispatchBelowADInplaceOrView(), torch._C._DisableAutocast():
        try:
            result = operator(*tree_map(to_host, args), **tree_map(to_host, kwargs) | resizable)
        except (IndexError, RuntimeError) as error:
            _device.has_asserted = bool(_ASSERTS.search(str(error)))
            raise
        for name, output in resizable.items():
            kwargs[name].set_(_alias(output, GPU))
    return tree_map(to_device, result)


def _check_and_record(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Record an operator's traffic, or raise `RuntimeError` if it may not mix devices."""
    if recordings and not name.startswith("empty"):
        _record(waits=0, kernels=1)
    leaves = tree_leaves((args, kwargs))
    on_host = [leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.is_cpu]
    if on_host and name == "copy_":
        target, source = args[:2]
        if target.is_cpu:
            _record(down=source.nbytes)
        else:
            is_blocking = not (args[2] if len(args) > 2 else kwargs.get("non_blocking"))
            _record(up=target.nbytes, waits=int(is_blocking))
    elif on_host and name in _INDEXING and args[0].is_cuda:
        _record(up=sum(tensor.nbytes for tensor in on_host))
    elif any(tensor.dim() for tensor in on_host):
        raise RuntimeError(f"{name}: expected all tensors to be on the same device")
    elif name in _WAITING:
        _record()


def _record(*, up: int = 0, down: int = 0, waits: int = 1, kernels: int = 0) -> None:
    """Record waiting for the device, and the bytes that were copied."""
    frame: FrameType | None = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("p2pnode"):
        frame = frame.f_back
    line = "elsewhere"
    if frame:
        line = f"{frame.f_globals['__name__'].removeprefix('p2pnode.')}:{frame.f_lineno}"
    with recording_lock:
        for traffic in recordings:
            traffic.up += {line: up}
            traffic.down += {line: down}
            traffic.waits += {line: waits}
            traffic.kernels += {line: kernels}


def _alias(value: Any, device: torch.device) -> Any:
    """Return a tensor on `device` that shares the memory of `value`. Other values pass through."""
    if not isinstance(value, Tensor) or value.device == device:
        return value
    if device == GPU and value.dtype == torch.float64 and not _device.has_float64:
        raise TypeError("this device has no float64")
    capsule = torch._C._to_dlpack(value)
    address = _capsule_pointer(capsule, b"dltensor") + _DLPACK_DEVICE_OFFSET
    ctypes.c_int32.from_address(address).value = _DLPACK_DEVICE_TYPES[device]
    return torch._C._from_dlpack(capsule)


def _resize(tensor: Tensor, size: Any, memory_format: Any = None) -> Tensor:
    return tensor if list(tensor.shape) == list(size) else tensor.set_(tensor.new_empty(size))


def _clone_storage(storage: Any, clone_on_host: Any = torch.UntypedStorage.clone) -> Any:
    if storage.device == CPU:
        return clone_on_host(storage)
    return torch.empty(0, dtype=torch.uint8, device=GPU).set_(storage).clone().untyped_storage()
