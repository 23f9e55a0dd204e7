"""Stand-in for torch's compiler until it is used: its import took 3 of the 7 CPU seconds that a
training process needs to start.

Since torch 2.0 the first optimizer imports `torch._dynamo`, only to tell an unused compiler which
functions to leave alone, and the first gradient of `torch.func` imports it to turn it off. Owns a
stand-in for that module, which knows these calls and is replaced by the real module at any other.
Must never change what a compiled model does: functions that were marked before are marked again
once the compiler is there.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from contextlib import nullcontext
from types import ModuleType
from typing import Any

NAME = "torch._dynamo"
# torch._compile keeps the function that a compiler leaves alone under this name.
_MARK = "__dynamo_disable"


class _CompiledAutograd:
    """Stand-in for `torch._dynamo.compiled_autograd`, as far as `torch.func` needs it."""

    _disable = nullcontext  # nothing is compiled, so nothing has to be turned off

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib.import_module(f"{NAME}.compiled_autograd"), name)


class _CompilerImport(ModuleType):
    """Stand-in for `torch._dynamo`, as far as an optimizer and `torch.func` need it."""

    def __init__(self) -> None:
        super().__init__(NAME)
        self._marked: list[Callable[..., Any]] = []
        self.compiled_autograd = _CompiledAutograd()

    def disable(self, fn: Callable[..., Any], *_: object, **__: object) -> Callable[..., Any]:
        """Note `fn` for the real compiler.

        Nothing is compiled yet, so nothing has to be left alone.
        """
        self._marked.append(fn)
        return fn

    def graph_break(self, *_: object, **__: object) -> None:
        """Do nothing: there is no graph."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") and name != "__path__":  # an import of a submodule needs the path
            # `inspect` asks for `__file__` in the middle of the real module's imports.
            raise AttributeError(name)
        if sys.modules.get(NAME) is self:
            del sys.modules[NAME]
            importlib.import_module(NAME)
            for fn in self._marked:
                vars(fn).pop(_MARK, None)  # the next call asks the real module for it
        return getattr(sys.modules[NAME], name)


def postpone_compiler() -> None:
    """Have optimizers made without torch's compiler, unless it is loaded already."""
    import torch  # noqa: F401 - its own import needs the real module

    if NAME not in sys.modules:
        sys.modules[NAME] = _CompilerImport()
