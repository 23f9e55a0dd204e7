"""A custom training loop. The calls to `join` and `step` make it peer-to-peer.

    python examples/custom_loop.py                     # prints an invitation
    python examples/custom_loop.py 1 node2 INVITATION  # on a second machine

Each node trains on half of the digits, and both end with one model that knows all of them.
"""

import argparse
import os

import torch

import p2pnode
from p2pnode.tasks.digits import digits

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()
steps = int(os.environ.get("TRAIN_STEPS", "20000"))

torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
data = digits(p2pnode.Shard())
is_local = data.train_data[1] % 2 == args.half
inputs = data.train_data[0][is_local]
labels = data.train_data[1][is_local]
loss_function = torch.nn.CrossEntropyLoss()


def accuracy() -> float:
    with torch.no_grad():
        return float((model(data.test_data[0]).argmax(1) == data.test_data[1]).float().mean())


with p2pnode.join(
    model,
    "digits",
    steps=steps,
    min_members=2,
    samples=len(labels),
    invitation=args.invitation,
    data_dir=args.data_dir,
) as swarm:
    for _ in range(swarm.steps, steps):  # A restarted script resumes.
        batch = torch.randint(len(labels), (32,))
        loss = loss_function(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)
        if swarm.steps % 5000 == 0:
            with swarm.shared() as report:
                report["accuracy"] = accuracy()
            print(
                f"step {swarm.steps}, accuracy {accuracy():.3f}, shared {report['accuracy']:.3f}",
                flush=True,
            )
print(f"at the end {accuracy():.3f}", flush=True)
