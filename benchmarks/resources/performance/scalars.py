"""Measures how fast ledger entries are applied to a model, on one core.

In each round, all methods run in turn, so that a busy machine affects them alike. The first round
compiles code and fills caches, and is not counted. Ratios are medians of the per-round ratios.
Speeds are in parameters times entries per second of CPU time, on one core.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray

from benchmarks.resources.performance.children import (
    BenchError,
    Document,
    machine,
    progress,
    ratio,
    spread,
)
from p2pnode.protocols.spsa import add_numpy
from p2pnode.protocols.spsa.directions import Directions, direction_key
from p2pnode.protocols.spsa.sums import GROUP, Sums, load_compiled
from p2pnode.protocols.wire.identity import LogId

# The minimum speedup of the fastest method over the reference.
RATIO_MIN = 10
WEIGHT_BITS = 20  # typical of the code `log` and usual learning rates, with 24 bits of shift
BYTES_AT_ONCE = 1 << 16  # of a keystream: where `cryptography` is fastest
# A slower method adds 1 / share of the entries, but at least LEAST.
SHARE = {"bitslices": 16, "reference": 512}
LEAST = {"bitslices": 256, "reference": 2}
CATCH_UP_ENTRIES = 100_000
CATCH_UP_SAMPLE = 2 * GROUP  # entries measured when all would take too long
CATCH_UP_S_MAX = 90.0
OURS = "compiled"
PLAIN = "bitslices"
REFERENCE = "reference"
BOUND = "keystream"
LIBRARY = "library_keystream"
WAYS = {
    OURS: "ours, with the extra `numba`: compiled carry-save adders over the same keystreams",
    PLAIN: "ours, without it: carry-save adders in numpy over keystreams of `cryptography`",
    REFERENCE: (
        "as MeZO and Just One Byte do: for each entry, seed a generator, torch.randn of all "
        "parameters, add_ it"
    ),
    BOUND: (
        "the bits of all directions made and dropped, as `compiled` makes them: what no way of "
        "adding them can beat"
    ),
    LIBRARY: "the same by `cryptography`, 64 KiB at a time: what `bitslices` can't beat",
}
# The document reports the minimum of each.
RATIOS = ("ratio_to_reference", "ratio_to_bound", "plain_ratio_to_reference")
SWARM = bytes(16)
AUTHOR = LogId(bytes(32))

# Adds a group of entries: keys of directions, and weights.
Way = Callable[[list[bytes], NDArray[np.int64]], object]


def run(params: Sequence[int], entries: Sequence[int], repeat: int, catch_up: bool) -> Document:
    """Measure every model size with every number of entries, and a catch-up on the largest model.

    With `catch_up`, the catch-up is never extrapolated. Raises BenchError if the methods' results
    are not bit-identical.
    """
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        sizes = [_measure(count, many, repeat) for count in params for many in entries]
        progress(f"catch-up of {CATCH_UP_ENTRIES:,} entries on {max(params):,} parameters")
        least = {key: min(size[key] for size in sizes) for key in RATIOS}
        ways = sizes[0]["ways"]
        return {
            "ok": least["ratio_to_reference"] >= RATIO_MIN,
            **least,
            "bound": WAYS[BOUND if OURS in ways else LIBRARY],
            "catch_up": _catch_up(max(params), sizes[-1]["giga_per_s"], catch_up),
            "weights": f"of either sign, sizes log-uniform below 2^{WEIGHT_BITS}",
            "ways": {name: WAYS[name] for name in ways},
            "sizes": sizes,
            "torch": torch.__version__,
            "repeat": repeat,
            **machine(),
        }
    finally:
        torch.set_num_threads(threads)


def _weights(entries: int) -> NDArray[np.int64]:
    rng = np.random.default_rng(entries)
    sizes = 2.0 ** rng.uniform(0, WEIGHT_BITS, entries)
    return np.array(sizes * rng.choice([-1, 1], entries), np.int64)


def _measure(params: int, entries: int, repeat: int) -> Document:
    """Return the figures for one model size and entry count. `giga_per_s` is the best method's."""
    keys = [direction_key(SWARM, AUTHOR, step) for step in range(entries)]
    weights = _weights(entries)
    _compare(params, keys[: LEAST[PLAIN]], weights[: LEAST[PLAIN]])
    ways = _ways(params)
    parts = {
        name: min(entries, max(LEAST.get(name, 1), entries // SHARE.get(name, 1))) for name in ways
    }
    # In 10^9 parameters·entries a second.
    speeds: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(repeat + 1):
        progress(f"{params:,} parameters, {entries:,} entries, round {number} of {repeat}")
        for name, part in parts.items():
            before = time.process_time()
            _add(ways[name], keys[:part], weights[:part])
            if number:
                speeds[name].append(params * part / max(time.process_time() - before, 1e-9) / 1e9)
    best, bound = (OURS, BOUND) if OURS in ways else (PLAIN, LIBRARY)
    figures = {
        name: {"entries": parts[name], **spread("giga_per_s", speeds[name])} for name in ways
    }
    return {
        "params": params,
        "entries": entries,
        "giga_per_s": figures[best]["giga_per_s"],
        "ratio_to_reference": ratio(speeds[best], speeds[REFERENCE]),
        "ratio_to_bound": ratio(speeds[best], speeds[bound]),
        "plain_ratio_to_reference": ratio(speeds[PLAIN], speeds[REFERENCE]),
        "plain_ratio_to_bound": ratio(speeds[PLAIN], speeds[LIBRARY]),
        "ways": figures,
    }


def _ways(params: int) -> dict[str, Way]:
    """Return the methods by name. The two bounds only make the directions."""
    values = np.zeros(params, np.int32)
    floats = torch.zeros(params)
    drawn = torch.empty(params)

    def reference(keys: list[bytes], _: object) -> None:
        generator = torch.Generator()
        for seed in range(len(keys)):
            torch.randn(params, generator=generator.manual_seed(seed), out=drawn)
            floats.add_(drawn, alpha=1e-6)

    def library(keys: list[bytes], _: object) -> None:
        zeros = bytes(min(BYTES_AT_ONCE, -(-params // 8)))
        row = memoryview(bytearray(len(zeros) + 16))
        for key in keys:
            directions = Directions([key])
            for _ in range(0, params, 8 * len(zeros)):
                directions.read(zeros, [row])

    ways: dict[str, Way] = {
        PLAIN: partial(add_numpy.add, values),
        REFERENCE: reference,
        LIBRARY: library,
    }
    if (fast := load_compiled()) is None:
        return ways
    from p2pnode.protocols.spsa.add_numba import keystreams

    return {OURS: partial(fast, values), BOUND: lambda keys, _: keystreams(keys, params), **ways}


def _add(way: Way, keys: list[bytes], weights: NDArray[np.int64]) -> None:
    for at in range(0, len(keys), GROUP):
        way(keys[at : at + GROUP], weights[at : at + GROUP])


def _compare(params: int, keys: list[bytes], weights: NDArray[np.int64]) -> None:
    """Raise BenchError unless our methods give the same bits."""
    if fast := load_compiled():
        compiled = np.zeros(params, np.int32)
        other = np.zeros(params, np.int32)
        _add(partial(fast, compiled), keys, weights)
        _add(partial(add_numpy.add, other), keys, weights)
        if not np.array_equal(compiled, other):
            raise BenchError(
                f"{OURS} and {PLAIN} differ at {params} parameters and {len(keys)} entries"
            )


def _catch_up(params: int, giga_per_s: float, in_full: bool) -> Document:
    """Return the seconds that a returning node needs to rebuild the sum, extrapolated if long."""
    expected = params * CATCH_UP_ENTRIES / (giga_per_s * 1e9)
    measured = in_full or expected < CATCH_UP_S_MAX
    entries = CATCH_UP_ENTRIES if measured else CATCH_UP_SAMPLE
    sums = Sums(params)
    weights = _weights(entries).tolist()
    wall = time.perf_counter()
    cpu = time.process_time()
    sums.add((direction_key(SWARM, AUTHOR, step), weight) for step, weight in enumerate(weights))
    wall = time.perf_counter() - wall
    cpu = time.process_time() - cpu
    return {
        "params": params,
        "entries": CATCH_UP_ENTRIES,
        "measured": entries,
        "extrapolated": not measured,
        "seconds": round(wall * CATCH_UP_ENTRIES / entries, 2),
        "cpu_seconds": round(cpu * CATCH_UP_ENTRIES / entries, 2),
    }
