"""Keep the parts of py-libp2p that p2pnode never uses out of memory.

Importing any module of py-libp2p imports QUIC, multicast DNS, an ACME client with two HTTP
libraries, and more. A release bundles py-libp2p without them (`deploy/bundle`). This module has the
same effect on an installation from the repository, which uses the regular package.
"""

from __future__ import annotations

import sys
from types import ModuleType

UNUSED_MODULES = (
    "libp2p.discovery.bootstrap.bootstrap",
    "libp2p.discovery.mdns.mdns",
    "libp2p.discovery.upnp.upnp",
    "libp2p.peer.persistent",
    "libp2p.rcmgr.prometheus_exporter",
    "libp2p.records.ipns",
    "libp2p.security.secio",
    "libp2p.security.secio.transport",
    "libp2p.security.tls.autotls.acme",
    "libp2p.security.tls.autotls.broker",
    "libp2p.security.tls.transport",
    "libp2p.transport.quic",
    "libp2p.transport.quic.config",
    "libp2p.transport.quic.exceptions",
    "libp2p.transport.quic.stream",
    "libp2p.transport.quic.transport",
    "libp2p.transport.quic.utils",
    "libp2p.transport.websocket.transport",
    "multiaddr.resolvers.dns",  # The operating system resolves names.
)


class _Placeholder(ModuleType):
    """A module whose names are empty classes, which work in annotations and `except` clauses."""

    def __getattr__(self, name: str) -> type:
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (Exception,), {})


def skip_unused_modules() -> None:
    """Replace `UNUSED_MODULES` with placeholders, unless their packages are already imported.

    This affects the whole process, so only a process that runs no user code may call it.
    """
    if not {"libp2p", "multiaddr"} & sys.modules.keys():
        sys.modules.update({name: _Placeholder(name) for name in UNUSED_MODULES})
