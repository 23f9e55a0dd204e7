"""A sensor that learns while it runs, although its readings drift. See docs/how-to/embedding.md."""

import sys
import time
from functools import partial

import numpy as np

from p2pnode import BackgroundNode, Config


def make_task(shard, capacity):  # Runs in the training process, which alone imports torch.
    import torch

    from p2pnode import SampleBuffer, Task

    samples = SampleBuffer(inputs=[0.0, 0.0], target=0, capacity=capacity)
    loss, optimizer = torch.nn.CrossEntropyLoss(), partial(torch.optim.Adam, lr=0.02)
    return Task(torch.nn.Linear(2, 2), samples.train, samples.test, loss, optimizer)


def monitor(node, ticks=2000):
    rng, correct = np.random.default_rng(), 0
    for tick in range(1, ticks + 1):
        state = rng.normal(size=2)
        reading, label = state + 3 * tick / ticks, int(state.sum() > 0)  # The zero point drifts.
        correct += node.predict(reading).argmax() == label
        node.add_sample(reading, label)
        if tick % 50 == 0:
            print(f"tick {tick}: {correct} of 50 correct")
            correct = 0
        time.sleep(0.01)


if __name__ == "__main__":  # Pass an invitation to learn together with other sensors.
    config = Config(data_dir="sensor-node", join=sys.argv[1:], limits="edge", threads=1)
    with BackgroundNode(config, partial(make_task, capacity=200)) as node:
        monitor(node)
