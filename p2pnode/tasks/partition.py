"""Partition of the samples among nodes: the same on every node, from the seed alone.

Owns the ways to divide data among nodes. Must never depend on anything but its arguments, since
every node computes the whole partition and takes its own part, without a message to others.

Sources. Dirichlet label skew: Hsu, Qi, Brown 2019 (arXiv 1909.06335), as in flwr-datasets, p2pfl
and gossipy: every label's samples are divided among the nodes in proportions drawn from Dir(alpha).
The smaller alpha, the fewer labels a node sees; alpha towards infinity gives every node the same
mixture. Sizes drawn from Dir(alpha), and a fixed number of classes a node: Li et al. 2022 (arXiv
2102.02079); the latter is also called pathological (McMahan et al. 2017, arXiv 1602.05629). Natural
owners: LEAF (Caldas et al. 2018, arXiv 1812.01097).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.errors import ConfigError

Indices = NDArray[np.int64]

# A node with less can't even validate a merge (guess); fewer when data is short, see `partition`.
SHARD_SAMPLES_MIN = 10
# Then the smallest parts are topped up: with many nodes no draw may ever give each its minimum.
DRAWS_MAX = 100


# Ways to divide data: Dirichlet over labels, or IID · Dirichlet over sizes, IID otherwise · a
# number of classes for each node · whole owners, such as writers or sensors · a period of its own
# for each node, the first has the oldest
SPLITS = ("labels", "sizes", "classes", "owners", "times")

# Divisions made so far, by way, number of nodes, seed and other arguments; each with its labels,
# owners or times
_shared: dict[tuple[object, ...], tuple[NDArray[Any], list[Indices]]] | None = None


@contextmanager
def cache_partitions() -> Iterator[None]:
    """Share divisions among the nodes of one process in this context: the same data are divided
    once.
    """
    global _shared
    before = _shared
    _shared = {}
    try:
        yield
    finally:
        _shared = before


def _once_for_all(divide: Callable[..., list[Indices]]) -> Callable[..., list[Indices]]:
    """Make `divide` take any array of values, and return the same list as before where nodes share
    it.
    """

    @wraps(divide)
    def divided(values: ArrayLike, *given: object) -> list[Indices]:
        flat = np.asarray(values).reshape(-1)
        way = (divide, *given)
        if _shared is None:
            return divide(flat, *given)
        known = _shared.get(way)
        if known is None or not np.array_equal(known[0], flat):
            known = _shared[way] = flat.copy(), divide(flat, *given)
        return known[1]

    return divided


@_once_for_all
def partition(labels: Indices, count: int, seed: int, alpha: float | None) -> list[Indices]:
    """Divide the indices of `labels` (one integer a sample) among `count` nodes; each part is
    sorted.

    `alpha` None divides evenly at random. Otherwise Dirichlet(alpha) over labels, where each node
    gets at least `SHARD_SAMPLES_MIN` samples, or half of an even share where that is less. Raises
    ConfigError when there are fewer samples than nodes.
    """
    if len(labels) < count:
        raise ConfigError(
            f"{len(labels)} samples can't be divided among {count} nodes; use fewer nodes or more "
            "data."
        )
    rng = np.random.default_rng([seed, count])
    if alpha is None:
        return [np.sort(part) for part in np.array_split(rng.permutation(len(labels)), count)]
    least = max(1, min(SHARD_SAMPLES_MIN, len(labels) // (2 * count)))
    values, sizes = np.unique(labels, return_counts=True)
    cuts = _draw_cuts(sizes, count, alpha, least, rng)
    pieces = [
        np.split(rng.permutation(np.flatnonzero(labels == value)), cut)
        for value, cut in zip(values, cuts, strict=True)
    ]
    return [
        np.sort(part)
        for part in _top_up(
            [np.concatenate(mine) for mine in zip(*pieces, strict=True)], least, rng
        )
    ]


def _draw_cuts(
    sizes: Indices, count: int, alpha: float, least: int, rng: np.random.Generator
) -> Indices:
    """Return the cuts of each label's samples: integers of shape (labels, count - 1).

    Redrawn until every node has `least`.
    """
    for _ in range(DRAWS_MAX):
        shares = rng.dirichlet(np.full(count, alpha), size=len(sizes))
        cuts = np.rint(np.cumsum(shares, axis=1) * sizes[:, None]).astype(np.int64)
        cuts[:, -1] = sizes  # the last sum may be slightly below one
        if np.diff(cuts, axis=1, prepend=0).sum(axis=0).min() >= least:
            break
    return cuts[:, :-1]


def _top_up(parts: list[Indices], least: int, rng: np.random.Generator) -> list[Indices]:
    """Move random samples from the largest part to those below `least`; parts stay complete and
    disjoint.
    """
    sizes = np.array([len(part) for part in parts])
    for poor in range(len(parts)):
        while sizes[poor] < least:
            rich = sizes.argmax()
            given = min(least - sizes[poor], sizes[rich] - least)
            shuffled = rng.permutation(parts[rich])
            parts[poor] = np.concatenate([parts[poor], shuffled[:given]])
            parts[rich] = shuffled[given:]
            sizes[poor] += given
            sizes[rich] -= given
    return parts


@_once_for_all
def by_classes(labels: NDArray[Any], count: int, seed: int, each: int) -> list[Indices]:
    """Return parts with samples of `each` labels; a label's samples are divided evenly among the
    nodes that have it.

    Raises ConfigError when there aren't so many labels, or a label would have no node.
    """
    values, found = np.unique(labels, return_inverse=True)
    if not 0 < each <= len(values) <= each * count:
        least = -(-len(values) // count)
        raise ConfigError(
            f"{count} nodes with {each} of {len(values)} classes each can't hold all data; give "
            f"them {least} to {len(values)}."
        )
    rng = np.random.default_rng([seed, count, each])
    deck = list[int]()
    parts = [list[Indices]() for _ in range(count)]
    holders: list[list[int]] = [[] for _ in values]
    for node in range(count):
        for _ in range(each):
            if all(holders[one][-1:] == [node] for one in deck):  # the node has all of them already
                deck += rng.permutation(len(values)).tolist()
            holders[
                deck.pop(next(at for at, one in enumerate(deck) if holders[one][-1:] != [node]))
            ].append(node)
    for value, nodes in enumerate(holders):
        for node, piece in zip(
            nodes,
            np.array_split(rng.permutation(np.flatnonzero(found == value)), len(nodes)),
            strict=True,
        ):
            parts[node].append(piece)
    return _none_empty([np.sort(np.concatenate(mine)) for mine in parts])


@_once_for_all
def by_owners(owners: NDArray[Any], count: int, seed: int) -> list[Indices]:
    """Return parts with all samples of equally many owners.

    Raises ConfigError when there are fewer owners than nodes.
    """
    _, found = np.unique(owners, return_inverse=True)
    there = int(found.max(initial=-1)) + 1
    if there < count:
        raise ConfigError(
            f"the data have {there} owners, too few for {count} nodes; use fewer nodes."
        )
    holder = np.empty(there, np.int64)
    for node, mine in enumerate(
        np.array_split(np.random.default_rng([seed, count]).permutation(there), count)
    ):
        holder[mine] = node
    mine = holder[found]
    return np.split(
        np.argsort(mine, kind="stable"), np.cumsum(np.bincount(mine, minlength=count))[:-1]
    )


@_once_for_all
def by_times(times: NDArray[Any], count: int) -> list[Indices]:
    """Return parts of equal size, each with a period of its own: the first has the oldest samples.

    Raises ConfigError.
    """
    return _none_empty(
        [np.sort(part) for part in np.array_split(np.argsort(times, kind="stable"), count)]
    )


def _none_empty(parts: list[Indices]) -> list[Indices]:
    if not all(map(len, parts)):
        raise ConfigError(
            f"{sum(map(len, parts))} samples leave some of {len(parts)} nodes without any; use "
            "fewer nodes."
        )
    return parts
