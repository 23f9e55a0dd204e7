"""Keep the parts of py-libp2p that p2pnode never uses out of memory.

Importing any module of py-libp2p imports QUIC, multicast DNS, an ACME client with two HTTP
libraries, and more. A release bundles py-libp2p without them (`deploy/bundle`). This module has the
same effect on an installation from the repository, which uses the regular package.
"""

from __future__ import annotations

import sys
from types import ModuleType
from typing import NoReturn

UNUSED_MODULES = (
    "libp2p.discovery.bootstrap.bootstrap",
    "libp2p.discovery.mdns.mdns",
    "libp2p.discovery.upnp.upnp",
    "libp2p.peer.persistent",
    "libp2p.rcmgr.prometheus_exporter",
    "libp2p.security.secio.transport",
    "libp2p.security.tls.autotls.acme",
    "libp2p.security.tls.autotls.broker",
    "libp2p.security.tls.transport",
    "libp2p.transport.quic.transport",
    "libp2p.transport.websocket.transport",
)


class _Placeholder(ModuleType):
    """A module whose names can be imported and used in annotations, but not called."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)

        def fail(*args: object, **kwargs: object) -> NoReturn:
            raise NotImplementedError(f"{self.__name__}.{name} was not loaded")

        return type(name, (), {"__new__": fail})


def skip_unused_modules() -> None:
    """Replace `UNUSED_MODULES` with placeholders, unless py-libp2p is already imported.

    This affects the whole process, so only a process that runs no user code may call it.
    """
    if "libp2p" not in sys.modules:
        sys.modules.update({name: _Placeholder(name) for name in UNUSED_MODULES})
