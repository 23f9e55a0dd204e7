"""The fixed topologies that a scenario can choose, drawn with networkx.

Nodes are numbered from 0. A disconnected graph is drawn again, because its components could not
learn together. "overlay" is not a fixed graph: the membership protocol builds it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import networkx as nx

from p2pnode.errors import ConfigError, ErrorCode

# One in six Erdős–Rényi graphs with 100 nodes and degree 4 is connected, so this many failures
# mean that the degree is too low.
DRAWS_MAX = 100


def neighbors(kind: str, nodes: int, degree: int, seed: int) -> list[list[int]] | None:
    """Return each node's sorted neighbors, or None for "overlay".

    Args:
        kind: One of `TOPOLOGIES`.
        nodes: Number of nodes.
        degree: Links per node (k_regular), expected links per node (erdos_renyi), or links of each
            new node (barabasi_albert).
        seed: Seed of the first draw.

    Raises:
        ConfigError: No such graph is connected.
    """
    if kind == "overlay":
        return None
    graphs: dict[str, Callable[[int], Any]] = {
        "fully_connected": lambda seed: nx.complete_graph(nodes),
        "ring": lambda seed: nx.cycle_graph(nodes),
        "k_regular": partial(nx.random_regular_graph, degree, nodes),
        "erdos_renyi": lambda seed: nx.gnp_random_graph(
            nodes, min(1.0, degree / (nodes - 1)), seed
        ),
        "barabasi_albert": partial(nx.barabasi_albert_graph, nodes, degree),
    }
    for draw in range(DRAWS_MAX):
        try:
            graph = graphs[kind]((seed + draw) % 2**32)
        except nx.NetworkXError as error:
            raise ConfigError(
                f"cannot build a {kind} graph with {nodes} nodes and degree {degree}: {error}; "
                "change degree or nodes.",
                code=ErrorCode.IMPOSSIBLE_TOPOLOGY,
                subject="degree",
            ) from None
        if nx.is_connected(graph):
            return [sorted(graph.neighbors(node)) for node in range(nodes)]
    raise ConfigError(
        f"{DRAWS_MAX} graphs of {kind} with {nodes} nodes and degree {degree} were all "
        "disconnected; raise degree.",
        code=ErrorCode.IMPOSSIBLE_TOPOLOGY,
        subject="degree",
    )


def components(
    nodes: Sequence[int], links: Iterable[tuple[int, int]], counted: Sequence[int]
) -> int:
    """Return the number of connected components that contain a `counted` node."""
    graph = nx.Graph(links)
    graph.add_nodes_from(nodes)
    return sum(not part.isdisjoint(counted) for part in nx.connected_components(graph))
