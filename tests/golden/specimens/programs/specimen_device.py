"""The embedded node of the specimens. It adds samples, trains, and prints its state as JSON."""

import argparse
import json
import time
from pathlib import Path
from typing import Any

import numpy as np

from p2pnode import BackgroundNode, Config, Shard

POLL_S = 0.1


def make_task(shard: Shard) -> Any:
    from specimen_tasks import buffered  # Only the training process imports torch.

    return buffered(shard)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data_dir", type=Path)
    parser.add_argument("--add", type=int, default=0, help="the number of samples to add")
    parser.add_argument("--steps", type=int, default=0, help="stop once it has this many steps")
    args = parser.parse_args()

    config = Config(
        data_dir=args.data_dir,
        name=args.data_dir.name,
        swarm="specimen",
        listen=("/ip4/127.0.0.1/tcp/0",),
        mdns=False,
        upnp=False,
        limits="edge",
        threads=1,
    )
    with BackgroundNode(config, make_task) as node:
        for reading in np.random.default_rng(0).normal(size=(args.add, 4)):
            node.add_sample(reading, int(reading.sum() > 0))
        while node.status().steps < args.steps:
            time.sleep(POLL_S)
        status = node.status()
    keys = ("peer_id", "steps", "samples", "buffered_samples")
    print(json.dumps({key: getattr(status, key, None) for key in keys}))


if __name__ == "__main__":
    main()
