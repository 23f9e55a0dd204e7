"""The fixed topologies that a scenario can choose, drawn with networkx.

Nodes are numbered from 0. A disconnected graph is drawn again, because its components could not
learn together. "overlay" is not a fixed graph: the membership protocol builds it.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import networkx as nx

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.protocols.registry import is_user_code
from p2pnode.user_code.errors import describe_type
from p2pnode.user_code.loading import load_code, load_function

# One in six Erdős–Rényi graphs with 100 nodes and degree 4 is connected, so this many failures
# mean that the degree is too low.
DRAWS_MAX = 100


def neighbors(kind: Any, nodes: int, degree: int, seed: int) -> list[list[int]] | None:
    """Like `draw_graph`, but return each node's sorted neighbors in an undirected graph."""
    graph = draw_graph(kind, nodes, degree, seed)
    if graph is not None and graph.is_directed():
        raise _invalid("is directed, which only baselines allow", "pass graph.to_undirected()")
    return None if graph is None else [sorted(map(int, graph[node])) for node in range(nodes)]


def draw_graph(kind: Any, nodes: int, degree: int, seed: int) -> Any:
    """Return a connected graph, or None for "overlay".

    Args:
        kind: One of `TOPOLOGIES`, or the user's own; see `user_graph`.
        nodes: Number of nodes.
        degree: Links per node (k_regular), expected links per node (erdos_renyi), or links of each
            new node (barabasi_albert).
        seed: Seed of the first draw.

    Raises:
        ConfigError: No such graph is connected.
    """
    if is_user_code(kind):
        return _checked(user_graph(kind, nodes, seed), nodes)
    if kind == "overlay":
        return None
    graphs: dict[str, Callable[[int], Any]] = {
        "fully_connected": lambda seed: nx.complete_graph(nodes),
        "ring": lambda seed: nx.cycle_graph(nodes),
        "star": lambda seed: nx.star_graph(nodes - 1),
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
                f"cannot build a {kind} graph with {nodes} nodes and degree {degree}: {error}",
                "change degree or nodes",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject="degree",
            ) from None
        if nx.is_connected(graph):
            return graph
    raise ConfigError(
        f"{DRAWS_MAX} graphs of {kind} with {nodes} nodes and degree {degree} were all "
        "disconnected",
        "raise degree",
        code=ErrorCode.CONFLICTING_SETTINGS,
        subject="degree",
    )


def user_graph(spec: object, nodes: int, seed: int) -> Any:
    """Return a graph, given itself, a function of `nodes` and `seed`, or the name of either."""
    graph = load_code("topology", spec)
    return load_function("topology", graph)(nodes, seed % 2**32) if callable(graph) else graph


def _checked(graph: Any, nodes: int) -> Any:
    """Nodes that are not labeled from 0 to `nodes - 1` are numbered in the graph's order."""
    if not isinstance(graph, nx.Graph):
        problem = with_hints(f"is {describe_type(graph)}", "pass a networkx.Graph")
    elif len(graph) != nodes:
        problem = with_hints(
            f"has {len(graph)} nodes instead of {nodes}", f"set nodes={len(graph)}"
        )
    elif not nx.is_strongly_connected(graph.to_directed(as_view=True)):
        problem = with_hints(
            "is not connected", "add edges", "use islands or a partition to separate nodes"
        )
    else:
        if set(graph) != set(range(nodes)):
            graph = nx.convert_node_labels_to_integers(graph)
        simple = nx.DiGraph(graph) if graph.is_directed() else nx.Graph(graph)
        simple.remove_edges_from((node, node) for node in range(nodes))
        return simple
    raise _invalid(problem)


def _invalid(problem: str, *hints: str) -> ConfigError:
    return ConfigError(
        f"the topology {problem}", *hints, code=ErrorCode.CONFLICTING_SETTINGS, subject="topology"
    )


def components(links: Iterable[tuple[int, int]], counted: Sequence[int]) -> int:
    """Return the number of connected components that contain a `counted` node."""
    graph = nx.Graph(links)
    graph.add_nodes_from(counted)
    return sum(not part.isdisjoint(counted) for part in nx.connected_components(graph))
