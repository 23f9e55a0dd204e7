"""Bundled copies of py-libp2p and its multiformats packages. Their licenses are in `licenses/`.

Installed, this file is `p2pnode/_bundled/__init__.py`. The bundle omits unused modules and
dependencies, which `stubs.txt` lists. Importing one of them yields a stub, and importing any other
missing module fails as usual. The names in a stub work in annotations, `isinstance` checks and
`except` clauses, but calling them raises TypeError.
"""

import sys
from functools import cache
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any


@cache
def descriptor_pool() -> Any:
    """Return the bundle's own pool, because another libp2p would register the same names."""
    from google.protobuf.descriptor_pool import DescriptorPool  # `--help` needs no protobuf.

    return DescriptorPool()


class _Stub(type):
    """Metaclass of every name in an omitted module."""

    def __getattr__(cls, name: str) -> Any:
        return _create_stub(cls.__name__, name)

    def __getitem__(cls, parameters: object) -> Any:
        return cls

    def __call__(cls, *args: object, **kwargs: object) -> Any:
        raise TypeError(f"{cls.__name__} is not included in p2pnode's bundled libp2p")


def _create_stub(owner: str, name: str) -> Any:
    if name.startswith("__"):
        raise AttributeError(name)
    return _Stub(f"{owner}.{name}", (Exception,), {})


class _StubImporter(MetaPathFinder, Loader):
    """Provides a stub for each listed module, and for its submodules."""

    def __init__(self) -> None:
        names = Path(__file__).with_name("stubs.txt").read_text("utf-8").split()
        self._prefixes = tuple(f"{__name__}.{name}." for name in names)

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if not f"{name}.".startswith(self._prefixes):
            return None
        return ModuleSpec(name, self, is_package=True)

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = lambda name: _create_stub(module.__name__, name)


sys.meta_path.append(_StubImporter())
