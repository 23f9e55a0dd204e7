"""Measures how fast ledger entries are applied to a model, on one core.

In each round, all methods run in turn, so that a busy machine affects them alike. The first round
fills caches, and is not counted. Ratios are medians of the per-round ratios. Speeds are in
parameters times entries per second of CPU time.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

import numpy as np
import torch

from benchmarks.resources.performance.children import Document, machine, progress, ratio, spread
from p2pnode.protocols.spsa.directions import direction_key
from p2pnode.protocols.spsa.sums import Sums, add_one_by_one
from p2pnode.protocols.wire.identity import LogId

SLOW_ENTRIES = 16  # For the methods whose cost per entry is constant.


def run(params: Sequence[int], entries: Sequence[int], repeat: int) -> Document:
    """Measure every model size with every number of entries."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        sizes = [_measure(count, many, repeat) for count in params for many in entries]
    finally:
        torch.set_num_threads(threads)
    lowest = min(size["ratio_to_randn"] for size in sizes)
    return {"ok": lowest > 1, "ratio_to_randn": lowest, "sizes": sizes, **machine()}


def _measure(params: int, entries: int, repeat: int) -> Document:
    keys = [direction_key(bytes(16), LogId(bytes(32)), step) for step in range(entries)]
    weights = np.random.default_rng(0).integers(-(1 << 20), 1 << 20, entries)
    few = min(entries, SLOW_ENTRIES)
    sums = Sums(params)
    floats, drawn = torch.zeros(2, params)

    def as_mezo() -> None:
        for seed in range(few):
            torch.randn(params, generator=torch.Generator().manual_seed(seed), out=drawn)
            floats.add_(drawn, alpha=1e-6)

    ways = {
        "ours": (entries, lambda: sums.add(zip(keys, weights.tolist(), strict=True))),
        "one by one": (few, lambda: add_one_by_one(sums.values, keys[:few], weights[:few])),
        "randn": (few, as_mezo),
    }
    speeds: dict[str, list[float]] = {name: [] for name in ways}
    for number in range(repeat + 1):
        progress(f"{params:,} parameters, {entries:,} entries, round {number} of {repeat}")
        for name, (count, add) in ways.items():
            before = time.process_time()
            add()
            if number:
                speeds[name].append(params * count / max(time.process_time() - before, 1e-9) / 1e9)
    figures = {name: spread("giga_per_s", speeds[name]) for name in ways}
    return {
        "params": params,
        "entries": entries,
        "giga_per_s": figures["ours"]["giga_per_s"],
        "ratio_to_randn": ratio(speeds["ours"], speeds["randn"]),
        "ways": figures,
    }
