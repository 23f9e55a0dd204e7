"""TODO."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.network.discovery.interface import NodeContext, PollSource, PushSource, SourceType
from p2pnode.protocols.registry import find

# Each as `module:class`. `p2pnode status` shows the name.
SOURCES: Mapping[str, str] = {
    "remembered": "p2pnode.network.discovery.sources:KnownPeers",
    "mdns": "p2pnode.network.discovery.mdns:MdnsSource",
    "dht": "p2pnode.network.discovery.sources:DhtSource",
}


def enabled_sources(node: NodeContext) -> dict[str, PollSource | PushSource]:
    """Return the sources that the node's config switches on, by name."""
    classes: dict[str, SourceType] = {
        name: find("discovery source", SOURCES, name) for name in SOURCES
    }
    return {name: made(node) for name, made in classes.items() if made.enabled(node.config)}
