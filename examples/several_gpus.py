"""A job of several processes (one for each GPU, or here two on a CPU) that is one node: `torchrun`
and two lines.

    torchrun --nproc-per-node 2 examples/several_gpus.py                       # prints an invitation
    torchrun --nproc-per-node 2 examples/several_gpus.py 1 node2 INVITATION    # elsewhere: the other half of the classes

All processes call `join` and `step`; the first of them speaks with the swarm, and the others get
what it got.
"""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.tasks.digits import digits

half, directory, invitation = [*sys.argv[1:], *("0", "node", None)[len(sys.argv) - 1 :]]
seconds = float(os.environ.get("TRAIN_SECONDS", "60"))

dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo")
device = (
    torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    if torch.cuda.is_available()
    else torch.device("cpu")
)
torch.manual_seed(1)  # start alike, if you can
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10)).to(
    device
)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
data = digits(p2pnode.Shard())
mine = data.train_data[1] % 2 == int(half)
inputs, labels = (
    values[mine][dist.get_rank() :: dist.get_world_size()].to(device) for values in data.train_data
)

with p2pnode.join(
    model, "digits", samples=int(mine.sum()), invitation=invitation, data_dir=directory
) as swarm:
    if dist.get_rank() == 0 and invitation is None:
        print(swarm.invite(), flush=True)
    until = time.monotonic() + seconds
    going = torch.ones(1, device=device)
    while going:  # all of them make the same number of steps
        batch = torch.randint(len(labels), (32,))
        loss = cross_entropy(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        swarm.step(loss)
        if swarm.steps % 100 == 0:
            going.fill_(time.monotonic() < until)
            dist.broadcast(going, 0)

with torch.no_grad():
    right = model.module(data.test_data[0].to(device)).argmax(1).cpu() == data.test_data[1]
print(f"process {dist.get_rank()}: at the end {right.float().mean():.3f}", flush=True)
dist.destroy_process_group()
