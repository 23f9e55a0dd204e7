"""A custom training loop. The calls to `join`, `epoch` and `step` make it peer-to-peer.

    python examples/loops/custom_loop.py                     # prints an invitation
    python examples/loops/custom_loop.py 1 node2 INVITATION  # on a second machine

Each node trains on half of the digits, and both save one model that knows all of them.
"""

import argparse
import os
from itertools import islice

import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import p2pnode
from p2pnode.tasks.digits import digits

LARGEST_SITE = 724  # Its number of samples.

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()
epochs = int(os.environ.get("TRAIN_EPOCHS", "30"))

torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
data = digits(p2pnode.Shard())
is_local = data.train_data[1] % 2 == args.half
training = TensorDataset(*(values[is_local] for values in data.train_data))
# All sites take the steps of the largest site, so a smaller site repeats some of its data.
sampler = RandomSampler(training, num_samples=max(len(training), LARGEST_SITE))
loader = DataLoader(training, batch_size=32, sampler=sampler)
validation = TensorDataset(*(values[args.half :: 2] for values in data.test_data))


@torch.no_grad()
def validate() -> float:
    inputs, labels = validation.tensors
    return float((model(inputs).argmax(1) == labels).float().mean())


with p2pnode.join(
    model,
    "digits",
    steps=epochs * len(loader),
    min_members=2,  # The number of sites.
    resume_step="run",
    samples=len(training),  # Without repetitions.
    invitation=args.invitation,
    data_dir=args.data_dir,
) as swarm:
    for epoch in range(swarm.steps // len(loader), epochs):  # A restarted script resumes.
        remaining = len(loader) - swarm.steps % len(loader)
        for inputs, labels in swarm.epoch(islice(loader, remaining)):
            loss = cross_entropy(model(inputs), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.step(loss)

        # Until the next epoch, the model holds the shared weights.
        accuracy = swarm.mean(validate(), weight=len(validation))
        torch.save(model.state_dict(), f"{args.data_dir}-model.pt")
        print(f"epoch {epoch + 1}: accuracy {accuracy:.3f}", flush=True)
        with swarm.shared() as metrics:  # For `p2pnode status`.
            metrics["accuracy"] = accuracy
