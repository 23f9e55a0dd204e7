"""Join a swarm with a large model, and print what that has cost, in bytes. Linux only.

python -m tests.support.large_loop DATA_DIR SEED
"""

import json
import math
import sys
from pathlib import Path

import psutil
import torch
from torch import nn

import p2pnode
import p2pnode.loop.swarm  # Its imports must not count toward the model's cost.

WIDTH = 1024
WORDS = 12 * WIDTH
MODEL_BYTES = 4 * 2 * WORDS * WIDTH  # 25 M parameters, so that constant costs are a small part.
LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}


def large_model(seed: int) -> nn.Module:
    """Return a model whose embedding has half of its parameters."""
    torch.manual_seed(seed)
    return nn.Sequential(nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS, bias=False))


def read_counter(file: str, name: str) -> int:
    rows = map(str.split, Path("/proc/self", file).read_text("utf-8").splitlines())
    return next(int(row[1]) for row in rows if row[0] == f"{name}:")


def main() -> None:
    model = large_model(int(sys.argv[2]))
    resident_kib = read_counter("status", "VmRSS")
    written = read_counter("io", "wchar")

    def peak() -> int:
        return 1024 * (read_counter("status", "VmHWM") - resident_kib)

    with p2pnode.join(model, steps=math.inf, data_dir=sys.argv[1], config=LOOPBACK) as swarm:
        costs = {"written_in_join": read_counter("io", "wchar") - written, "peak_in_join": peak()}
        [node] = psutil.Process().children()
        costs["written_by_node"] = node.io_counters().write_chars  # It stores what it downloads.
        with swarm.shared():
            pass
        costs["peak_in_shared"] = peak()
        swarm.close()
    print(json.dumps({**costs, "peak_in_close": peak()}))


if __name__ == "__main__":
    main()
