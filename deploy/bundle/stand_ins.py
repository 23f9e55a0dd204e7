"""Bundled packages: py-libp2p and its multiformats, with imports renamed and unused parts left out. Licences are in `licences/`.

In a release this file is `p2pnode/_bundled/__init__.py`. A part that was left out can be imported, and its names can be used in
annotations, `isinstance` and `except`; calling one raises TypeError. Must never affect a module outside this package.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from google.protobuf.descriptor_pool import DescriptorPool

POOL = DescriptorPool()  # another libp2p in this process has messages of the same names in protobuf's default pool


class _StandIn(type):
    """Class of the names in a missing module."""

    def __getattr__(cls, name: str) -> Any:
        return _stand_in(cls.__name__, name)

    def __getitem__(cls, parameters: object) -> Any:
        return cls

    def __call__(cls, *args: object, **kwargs: object) -> Any:
        raise TypeError(f"{cls.__name__} isn't part of the libp2p in p2pnode")


def _stand_in(owner: str, name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return _StandIn(f"{owner}.{name}", (Exception,), {})


class _MissingModules:
    """Finder and loader of last resort for the modules of this package."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=True) if name.startswith(f"{__name__}.") else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = lambda name: _stand_in(module.__name__, name)


sys.meta_path.append(_MissingModules())
