"""Members with different architectures learn from each other through a small shared model.

    python examples/loops/distillation.py ann.npz cnn --members 2     # prints an invitation
    P2PNODE_JOIN=... python examples/loops/distillation.py bob.npz mlp --members 2

The file has `images`, `unlabeled` and `test_images` (uint8, N x 28 x 28), and `labels` and
`test_labels` (0 to 9). sample_data.py writes such files.

Include unlabeled images of the classes that you have no labels for. Your model ends up about as
accurate as the small one, so if all members can train the large model, share that instead.
"""

import argparse
import copy
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_model
from torch import nn

import p2pnode

BATCH_SIZE = 32

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("data", type=Path)
parser.add_argument("architecture", choices=("cnn", "mlp"))
parser.add_argument("--members", type=int, default=2, help="the number of sites")
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()
torch.manual_seed(args.seed)
data = {name: torch.from_numpy(array) for name, array in np.load(args.data).items()}
for name in ("images", "unlabeled", "test_images"):
    data[name] = data[name].unsqueeze(1) / 127.5 - 1
labels = data["labels"].long()


def mlp(inputs: int, width: int) -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, width), nn.ReLU(), nn.Linear(width, 10))


def cnn() -> nn.Module:
    first = nn.Conv2d(1, 16, kernel_size=5, stride=2)
    second = nn.Conv2d(16, 32, kernel_size=3, stride=2)
    return nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), mlp(inputs=800, width=64))


def train(
    model: nn.Module, *, swarm: p2pnode.Swarm | None = None, teacher: nn.Module | None = None
) -> None:
    """Train on the local labels, and on the teacher's predictions for the unlabeled images."""
    loss_function = nn.CrossEntropyLoss()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.003)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.steps)
    batches = torch.randint(len(labels), (args.steps, BATCH_SIZE))  # One long epoch.
    for batch in batches if swarm is None else swarm.epoch(batches):
        loss = loss_function(model(data["images"][batch]), labels[batch])
        if teacher is not None:
            unlabeled = data["unlabeled"][torch.randint(len(data["unlabeled"]), (BATCH_SIZE,))]
            with torch.no_grad():
                targets = teacher(unlabeled).softmax(dim=1)
            loss = loss + nn.functional.cross_entropy(model(unlabeled), targets)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if swarm is not None:
            swarm.step(loss)


shared = mlp(inputs=784, width=32)  # The only architecture that all members must agree on.
local = cnn() if args.architecture == "cnn" else mlp(inputs=784, width=128)
alone = copy.deepcopy(local)  # Only for comparison.

with p2pnode.join(
    shared, "distillation", steps=args.steps, samples=len(labels), min_members=args.members
) as swarm:
    train(shared, swarm=swarm)

train(local, teacher=shared.eval())
save_model(local, args.data.with_suffix(".safetensors"))
train(alone)

for name, model in {"alone": alone, "shared": shared, "together": local}.items():
    with torch.no_grad():
        predictions = model.eval()(data["test_images"]).argmax(dim=1)
    print(f"{name} {(predictions == data['test_labels']).float().mean():.4f}")
