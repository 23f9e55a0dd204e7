"""A fake CUDA device: real CPU tensors, some of which are marked as being on the device.

Operations that mix devices fail as they would on a GPU. This shows whether code puts its tensors on
the right device, but nothing about a GPU's arithmetic or speed.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_flatten, tree_map_only

CUDA = torch.device("cuda")
CPU = torch.device("cpu")
MOVES = frozenset({"to", "cpu", "cuda"})
CROSSES = frozenset(  # these take tensors of two devices; `__set__` is that of `data`
    {
        "copy_",
        "__setitem__",
        "__getitem__",
        "index_put_",
        "__set__",
        "_has_compatible_shallow_copy_type",
    }
)


class PretendedCuda(TorchFunctionMode):
    """A context in which `device="cuda"` works.

    A tensor's device is recorded with its storage, which its views share.
    """

    def __init__(self) -> None:
        super().__init__()
        self.moved = 0  # tensors that were put on the device

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        named = getattr(function, "__name__", "")
        if function == Tensor.device.__get__:  # type: ignore[attr-defined]
            return _place(args[0]) or CPU
        if named == "_parse_to":  # `Module.to` parses its arguments with this
            return function(*args, **(kwargs or {}))
        given = [*tree_flatten((args, kwargs or {}))[0]]
        wanted = next(
            (
                torch.device(value)
                for value in given
                if isinstance(value, torch.device) or (named == "to" and isinstance(value, str))
            ),
            None,
        )
        tensors = [value for value in given if isinstance(value, Tensor)]
        if named == "to" and len(tensors) == 2:  # It moves to the device of the second tensor.
            wanted = _place(tensors.pop()) or CPU
        places = {_place(value) for value in tensors if value.dim()} - {None}
        args, kwargs = tree_map_only(torch.device, lambda _: CPU, (args, kwargs or {}))
        if named == "numpy" and CUDA in places:
            raise TypeError(
                "can't convert a tensor on the device to numpy; copy it to the CPU first"
            )
        if len(places) > 1 and named not in CROSSES:
            raise RuntimeError(f"{named}: expected all tensors to be on the same device")
        found = function(*args, **kwargs)
        if named in MOVES:
            wanted = {"cpu": CPU, "cuda": CUDA}.get(named, wanted)
            if wanted is not None and wanted != (_place(args[0]) or CPU):
                found = found.clone()
                self.moved = self.moved + (wanted == CUDA)
        place = wanted or (
            CPU
            if not tensors
            else _place(args[0])
            if named in CROSSES
            else next(iter(places), None)
        )
        for value in tree_flatten(found)[0]:
            if isinstance(value, Tensor) and place is not None:
                _put(value, place)
        return found


def _place(tensor: Tensor) -> torch.device | None:
    """Return a tensor's pretended device, or None if it is unknown, as inside `vmap`."""
    with torch._C.DisableTorchFunction():
        try:
            return getattr(tensor.untyped_storage(), "pretended", None)
        except NotImplementedError, RuntimeError:
            return None


def _put(tensor: Tensor, place: torch.device) -> None:
    with torch._C.DisableTorchFunction():
        try:
            tensor.untyped_storage().pretended = place  # type: ignore[attr-defined]
        except NotImplementedError, RuntimeError:
            return


@contextmanager
def pretended_cuda() -> Iterator[PretendedCuda]:
    """Make torch report a CUDA device during the block."""
    with pytest.MonkeyPatch.context() as patch, PretendedCuda() as mode:
        patch.setattr(torch.cuda, "is_available", lambda: True)
        patch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: CUDA)
        patch.setattr(torch.cuda, "get_rng_state", lambda device: torch.get_rng_state())
        patch.setattr(torch.cuda, "set_rng_state", lambda state, device: None)
        yield mode
