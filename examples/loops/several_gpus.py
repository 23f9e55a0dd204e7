"""A DistributedDataParallel job that joins a swarm as one node. It also runs on a CPU.

    torchrun --nproc-per-node 2 examples/loops/several_gpus.py  # prints an invitation
    torchrun --nproc-per-node 2 examples/loops/several_gpus.py 1 node2 INVITATION  # elsewhere

All ranks call `join`, `epoch`, `step` and `mean`, and take the same number of steps. Rank 0
communicates with the swarm, and broadcasts the updates that it receives to the other ranks.
"""

import argparse
import os
from itertools import islice

import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import p2pnode
from p2pnode.tasks.digits import digits

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()
epochs = int(os.environ.get("TRAIN_EPOCHS", "30"))

if torch.cuda.is_available():
    dist.init_process_group("nccl")
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
else:
    dist.init_process_group("gloo")
    device = torch.device("cpu")

torch.manual_seed(1)
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
model = torch.nn.parallel.DistributedDataParallel(model.to(device))
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
data = digits(p2pnode.Shard())
is_local = data.train_data[1] % 2 == args.half
training = TensorDataset(*(values[is_local].to(device) for values in data.train_data))
sampler = DistributedSampler(training)
loader = DataLoader(training, batch_size=32, sampler=sampler)
rank_part = slice(dist.get_rank(), None, dist.get_world_size())
validation = TensorDataset(*(values[args.half :: 2][rank_part] for values in data.test_data))


@torch.no_grad()
def validate() -> float:
    inputs, labels = validation.tensors
    return float((model.module(inputs.to(device)).argmax(1).cpu() == labels).float().mean())


with p2pnode.join(
    model,
    "digits",
    steps=epochs * len(loader),
    min_members=2,  # The number of sites.
    resume_step="run",
    samples=len(training),
    invitation=args.invitation,
    data_dir=args.data_dir,
) as swarm:
    for epoch in range(swarm.steps // len(loader), epochs):  # A restarted script resumes.
        sampler.set_epoch(epoch)
        remaining = len(loader) - swarm.steps % len(loader)
        for inputs, labels in swarm.epoch(islice(loader, remaining)):
            loss = cross_entropy(model(inputs), labels)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            swarm.step(loss)

        # Until the next epoch, the model holds the shared weights.
        accuracy = swarm.mean(validate(), weight=len(validation))
        if dist.get_rank() == 0:
            torch.save(model.module.state_dict(), f"{args.data_dir}-model.pt")
            print(f"epoch {epoch + 1}: accuracy {accuracy:.3f}", flush=True)

dist.destroy_process_group()
