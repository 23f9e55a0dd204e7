"""A DistributedDataParallel job that joins a swarm as one node. It also runs on a CPU.

    torchrun --nproc-per-node 2 examples/several_gpus.py                     # prints an invitation
    torchrun --nproc-per-node 2 examples/several_gpus.py 1 node2 INVITATION  # on a second machine

All ranks call `join` and `step`, and take the same number of steps. Rank 0 communicates with the
swarm, and broadcasts the updates that it receives to the other ranks.
"""

import argparse
import os

import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.tasks.digits import digits

parser = argparse.ArgumentParser()
parser.add_argument("half", nargs="?", type=int, default=0, help="0: even digits, 1: odd digits")
parser.add_argument("data_dir", nargs="?", default="node")
parser.add_argument("invitation", nargs="?")
args = parser.parse_args()
steps = int(os.environ.get("TRAIN_STEPS", "20000"))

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
inputs, labels = (
    values[is_local][dist.get_rank() :: dist.get_world_size()].to(device)
    for values in data.train_data
)

with p2pnode.join(
    model,
    "digits",
    steps=steps,
    min_members=2,
    samples=int(is_local.sum()),
    invitation=args.invitation,
    data_dir=args.data_dir,
) as swarm:
    for _ in range(swarm.steps, steps):  # A restarted script resumes.
        batch = torch.randint(len(labels), (32,))
        loss = cross_entropy(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)

with torch.no_grad():
    correct = model.module(data.test_data[0].to(device)).argmax(1).cpu() == data.test_data[1]
print(f"process {dist.get_rank()}: at the end {correct.float().mean():.3f}", flush=True)
dist.destroy_process_group()
