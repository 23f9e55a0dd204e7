"""A training loop of your own, with two lines that make it peer-to-peer: those with `swarm` in
them.

    python examples/custom_loop.py                       # prints an invitation
    python examples/custom_loop.py 1 node2 INVITATION    # elsewhere: learns the other half of the classes

Each knows only half of the digits, and both learn all of them.
"""

import os
import sys
import time

import torch

import p2pnode
from p2pnode.tasks.digits import digits

half, directory, invitation = [*sys.argv[1:], *("0", "node", None)[len(sys.argv) - 1 :]]
seconds = float(os.environ.get("TRAIN_SECONDS", "60"))

torch.manual_seed(1)  # start alike, if you can
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
data = digits(p2pnode.Shard())
mine = data.train_data[1] % 2 == int(half)
inputs = data.train_data[0][mine]
labels = data.train_data[1][mine]
# As cross-entropy, but it doesn't unlearn the classes that are rare here.
loss_function = p2pnode.BalancedCrossEntropy(labels)


def accuracy() -> float:
    with torch.no_grad():
        return float((model(data.test_data[0]).argmax(1) == data.test_data[1]).float().mean())


with p2pnode.join(model, "digits", invitation=invitation, data_dir=directory) as swarm:
    if invitation is None:
        print(swarm.invite(), flush=True)
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        batch = torch.randint(len(labels), (32,))
        loss = loss_function(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)
        if swarm.steps % 5000 == 0:
            with swarm.merged() as report:
                report["accuracy"] = accuracy()
            print(
                f"step {swarm.steps}, accuracy {accuracy():.3f}, merged "
                f"{swarm.report['accuracy']:.3f}",
                flush=True,
            )
print(f"at the end {accuracy():.3f}", flush=True)
