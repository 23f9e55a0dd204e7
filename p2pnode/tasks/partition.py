"""Partition a data set among nodes.

Each node computes the whole partition and takes its own part, without any communication. The result
must therefore depend on nothing but the arguments.

Sources:

* Dirichlet label skew: Hsu, Qi and Brown 2019 (arXiv 1909.06335), as in flwr-datasets, p2pfl and
  gossipy. Each label's samples are divided in proportions drawn from Dir(alpha). The smaller alpha
  is, the fewer labels a node sees; as it grows, all nodes approach the same mixture.
* Sizes drawn from Dir(alpha), and a fixed number of classes per node: Li et al. 2022 (arXiv
  2102.02079). McMahan et al. 2017 (arXiv 1602.05629) call the latter pathological.
* Natural owners: LEAF (Caldas et al. 2018, arXiv 1812.01097).
"""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pnode.errors import ConfigError, ErrorCode

Indices = NDArray[np.int64]
Split = Callable[[NDArray[Any], int, np.random.Generator], Iterable[ArrayLike]]

SHARD_SAMPLES_MIN = 10  # A node needs this many to validate a merge.
# With many nodes, no draw may give each its minimum. After this many, small parts are topped up.
MAX_DRAWS = 100

SPLITS = (
    "labels",  # Dirichlet over labels, or IID.
    "sizes",  # Dirichlet over sizes, otherwise IID.
    "classes",  # A fixed number of classes per node.
    "owners",  # Whole owners, such as writers or sensors.
    "times",  # One period per node; the first node has the oldest.
)

# The input values and the resulting parts, keyed by the function and its other arguments.
_cache: dict[tuple[object, ...], tuple[NDArray[Any], list[Indices]]] | None = None


@contextmanager
def cache_partitions() -> Iterator[None]:
    """Compute each partition only once in this context, for all nodes of a simulation."""
    global _cache
    previous = _cache
    _cache = {}
    try:
        yield
    finally:
        _cache = previous


def _cached(divide: Callable[..., list[Indices]]) -> Callable[..., list[Indices]]:
    """Flatten the first argument of `divide`, and reuse its results inside `cache_partitions`."""

    @wraps(divide)
    def wrapper(values: ArrayLike, *args: object) -> list[Indices]:
        flat = np.asarray(values).reshape(-1)
        if _cache is None:
            return divide(flat, *args)
        key = (divide, *args)
        if key not in _cache or not np.array_equal(_cache[key][0], flat):
            _cache[key] = (flat.copy(), divide(flat, *args))
        _, parts = _cache[key]
        return parts

    return wrapper


@_cached
def partition(labels: Indices, count: int, seed: int, alpha: float | None) -> list[Indices]:
    """Divide the sample indices among `count` nodes, and return each node's sorted indices.

    Args:
        labels: One integer per sample.
        count: Number of nodes.
        seed: The seed that all nodes share.
        alpha: The Dirichlet concentration, or None for even, random parts. Each node gets at least
            `SHARD_SAMPLES_MIN` samples, or half of an even share if that is less.

    Raises:
        ConfigError: There are fewer samples than nodes.
    """
    if len(labels) < count:
        raise ConfigError(
            f"{len(labels)} samples can't be divided among {count} nodes",
            "use fewer nodes or more data",
            code=ErrorCode.CANNOT_SPLIT_DATA,
        )
    rng = np.random.default_rng([seed, count])
    if alpha is None:
        return [np.sort(part) for part in np.array_split(rng.permutation(len(labels)), count)]
    min_size = max(1, min(SHARD_SAMPLES_MIN, len(labels) // (2 * count)))
    values, sizes = np.unique(labels, return_counts=True)
    cuts = _draw_cuts(sizes, count, alpha, min_size, rng)
    pieces = [
        np.split(rng.permutation(np.flatnonzero(labels == value)), cut)
        for value, cut in zip(values, cuts, strict=True)
    ]
    parts = [np.concatenate(node_pieces) for node_pieces in zip(*pieces, strict=True)]
    return [np.sort(part) for part in _top_up(parts, min_size, rng)]


def _draw_cuts(
    sizes: Indices, count: int, alpha: float, min_size: int, rng: np.random.Generator
) -> Indices:
    """Return the split points of each label's samples, with shape (labels, count - 1).

    The draw is repeated until every node has `min_size` samples, at most `MAX_DRAWS` times.
    """
    for _ in range(MAX_DRAWS):
        shares = rng.dirichlet(np.full(count, alpha), size=len(sizes))
        cuts = np.rint(np.cumsum(shares, axis=1) * sizes[:, None]).astype(np.int64)
        cuts[:, -1] = sizes  # The shares may add up to slightly less than 1.
        if np.diff(cuts, axis=1, prepend=0).sum(axis=0).min() >= min_size:
            break
    return cuts[:, :-1]


def _top_up(parts: list[Indices], min_size: int, rng: np.random.Generator) -> list[Indices]:
    """Move random samples from the largest part to the parts that are below `min_size`."""
    sizes = np.array([len(part) for part in parts])
    for small in range(len(parts)):
        while sizes[small] < min_size:
            largest = sizes.argmax()
            num_moved = min(min_size - sizes[small], sizes[largest] - min_size)
            shuffled = rng.permutation(parts[largest])
            parts[small] = np.concatenate([parts[small], shuffled[:num_moved]])
            parts[largest] = shuffled[num_moved:]
            sizes[small] += num_moved
            sizes[largest] -= num_moved
    return parts


@_cached
def by_classes(labels: NDArray[Any], count: int, seed: int, per_node: int) -> list[Indices]:
    """Give each node `per_node` classes. The nodes that have a class divide its samples evenly.

    Raises:
        ConfigError: There are too few classes, or a class would be left without a node.
    """
    classes, class_indices = np.unique(labels, return_inverse=True)
    if not 0 < per_node <= len(classes) <= per_node * count:
        raise ConfigError(
            f"{count} nodes with {per_node} of {len(classes)} classes each can't hold all data",
            f"give them {math.ceil(len(classes) / count)} to {len(classes)}",
            code=ErrorCode.CANNOT_SPLIT_DATA,
            subject="classes",
        )
    rng = np.random.default_rng([seed, count, per_node])
    holders = _deal_classes(len(classes), count, per_node, rng)
    pieces: list[list[Indices]] = [[] for _ in range(count)]
    for label, nodes in enumerate(holders):
        samples = rng.permutation(np.flatnonzero(class_indices == label))
        for node, piece in zip(nodes, np.array_split(samples, len(nodes)), strict=True):
            pieces[node].append(piece)
    return _require_nonempty([np.sort(np.concatenate(node_pieces)) for node_pieces in pieces])


def _deal_classes(
    num_classes: int, count: int, per_node: int, rng: np.random.Generator
) -> list[list[int]]:
    """Deal the classes from shuffled decks, and return the nodes that hold each class."""
    deck: list[int] = []
    holders: list[list[int]] = [[] for _ in range(num_classes)]
    for node in range(count):
        hand: set[int] = set()
        for _ in range(per_node):
            if hand.issuperset(deck):
                deck += rng.permutation(num_classes).tolist()
            label = next(label for label in deck if label not in hand)
            deck.remove(label)
            hand.add(label)
            holders[label].append(node)
    return holders


@_cached
def by_owners(owners: NDArray[Any], count: int, seed: int) -> list[Indices]:
    """Give each node all samples of an equal number of owners.

    Raises:
        ConfigError: There are fewer owners than nodes.
    """
    _, owner_indices = np.unique(owners, return_inverse=True)
    num_owners = int(owner_indices.max(initial=-1)) + 1
    if num_owners < count:
        raise ConfigError(
            f"the data has {num_owners} owners, too few for {count} nodes",
            "use fewer nodes",
            code=ErrorCode.CANNOT_SPLIT_DATA,
            subject="owners",
        )
    shuffled = np.random.default_rng([seed, count]).permutation(num_owners)
    node_by_owner = np.empty(num_owners, np.int64)
    for node, group in enumerate(np.array_split(shuffled, count)):
        node_by_owner[group] = node
    node_by_sample = node_by_owner[owner_indices]
    sizes = np.bincount(node_by_sample, minlength=count)
    return np.split(np.argsort(node_by_sample, kind="stable"), np.cumsum(sizes)[:-1])


@_cached
def by_times(times: NDArray[Any], count: int) -> list[Indices]:
    """Return parts of equal size that cover consecutive periods, the oldest first."""
    return _require_nonempty(
        [np.sort(part) for part in np.array_split(np.argsort(times, kind="stable"), count)]
    )


@_cached
def by_function(labels: NDArray[Any], split: Split, count: int, seed: int) -> list[Indices]:
    """Return the parts from the user's `split(labels, count, rng)`. They may overlap.

    Raises:
        ConfigError: It does not return `count` lists of sample indices.
    """
    result = split(labels.copy(), count, np.random.default_rng([seed, count]))
    parts = [np.asarray(part) for part in result] if isinstance(result, Iterable) else []

    def is_valid(part: NDArray[Any]) -> bool:
        are_indices = part.ndim == 1 and part.size > 0 and part.dtype.kind in "iu"
        return are_indices and bool(0 <= part.min() <= part.max() < len(labels))

    if len(parts) != count or not all(map(is_valid, parts)):
        raise ConfigError(
            f"split must return one nonempty list of indices from 0 to {len(labels) - 1} for each "
            f"of {count} nodes; {sum(map(is_valid, parts))} of its {len(parts)} parts are valid",
            code=ErrorCode.CANNOT_SPLIT_DATA,
            subject="split",
        )
    return [np.sort(part).astype(np.int64) for part in parts]


def _require_nonempty(parts: list[Indices]) -> list[Indices]:
    if not all(map(len, parts)):
        raise ConfigError(
            f"{sum(map(len, parts))} samples leave some of {len(parts)} nodes without any",
            "use fewer nodes",
            code=ErrorCode.CANNOT_SPLIT_DATA,
        )
    return parts
