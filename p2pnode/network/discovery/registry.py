"""The registry of discovery sources.

To add a source, list its class in `SOURCES`; see `examples/extensions/address_file.py`. Every
source is optional: a node without any waits for other nodes to find it.
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.network.discovery.interface import NodeContext, PollSource, PushSource, SourceType
from p2pnode.protocols.registry import find

# Maps the name that `p2pnode status` shows to `module:class`.
SOURCES: Mapping[str, str] = {
    "remembered": "p2pnode.network.discovery.sources:KnownPeers",
    "mdns": "p2pnode.network.discovery.mdns:MdnsSource",
    "dht": "p2pnode.network.discovery.sources:DhtSource",
    "public": "p2pnode.network.discovery.sources:PublicNetworkSource",
}


def enabled_sources(node: NodeContext) -> dict[str, PollSource | PushSource]:
    """Create the sources that the node's settings enable, by name."""
    classes: dict[str, SourceType] = {
        name: find("discovery source", SOURCES, name) for name in SOURCES
    }
    return {
        name: source_type(node)
        for name, source_type in classes.items()
        if source_type.enabled(node.config)
    }
