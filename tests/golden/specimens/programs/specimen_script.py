"""The training loop of the specimens: a planned run of ten epochs, which resumes if restarted.

It writes its state to DATA_DIR.json after `join`, at `--hold-at`, and after `close`.
"""

import argparse
import copy
import json
import signal
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from specimen_tasks import LEARNING_RATE, make_model, make_points
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import p2pnode

EPOCHS = 10
SAMPLES = 320
BATCH_SIZE = 16

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("data_dir", type=Path)
parser.add_argument("--index", type=int, default=0, help="the member's part of the data: 0 or 1")
parser.add_argument("--members", type=int, default=2)
parser.add_argument("--invitation")
parser.add_argument("--variant", choices=["private", "gradients", "unshared"])
parser.add_argument("--hold-at", type=int, help="from this step on, only wait for a signal")
args = parser.parse_args()


def report(stage: str, **facts: Any) -> None:
    path = args.data_dir.with_suffix(".json")
    temporary = path.with_suffix(".tmp")
    temporary.write_text(json.dumps({"stage": stage, **facts}), "utf-8")
    temporary.replace(path)


def hold_if_asked() -> None:
    if args.hold_at is not None and swarm.steps >= args.hold_at:
        report("holding", steps=swarm.steps, **start)
        signal.pause()


torch.set_num_threads(1)
points, labels = make_points()
local = slice(args.index * SAMPLES, (args.index + 1) * SAMPLES)
loader = DataLoader(TensorDataset(points[local], labels[local]), batch_size=BATCH_SIZE)
plan = EPOCHS * len(loader)
network = make_model()
model: nn.Module = network
optimizer = torch.optim.SGD(network.parameters(), LEARNING_RATE)
options: dict[str, Any] = {}
config: dict[str, object] = {
    "name": args.data_dir.name,
    "listen": ["/ip4/127.0.0.1/tcp/0"],
    "mdns": False,
    "upnp": False,
}

if args.variant == "private":
    import opacus

    network, optimizer, loader = opacus.PrivacyEngine(accountant="rdp").make_private(
        module=network,
        optimizer=optimizer,
        data_loader=loader,
        noise_multiplier=1.5,
        max_grad_norm=1.0,
    )
    model = network
    config["private"] = {"epsilon": 8}
elif args.variant == "gradients":
    options["share_gradients"] = True
elif args.variant == "unshared":  # A local head, a frozen copy that the loop changes, and metadata.
    target = copy.deepcopy(network).requires_grad_(False)
    model = nn.ModuleDict({"online": network, "target": target})
    options["share"] = ["online.0.weight", "online.0.bias"]
    options["metadata"] = {"classes": ["below", "above"]}

with p2pnode.join(
    model,
    "specimen",
    run="trial",
    steps=plan,
    min_members=args.members,
    resume_step="run",
    samples=SAMPLES,
    invitation=args.invitation,
    data_dir=args.data_dir,
    config=config,
    **options,
) as swarm:
    start = {"peer_id": swarm.status().peer_id, "first_step": swarm.steps}
    report("joined", steps=swarm.steps, **start)
    hold_if_asked()
    for _ in range(swarm.steps // len(loader), EPOCHS):
        remaining = len(loader) - swarm.steps % len(loader)
        for inputs, targets in swarm.epoch(islice(loader, remaining)):
            loss = cross_entropy(network(inputs), targets)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            if args.variant == "unshared":
                with torch.no_grad():
                    for old, new in zip(target.parameters(), network.parameters(), strict=True):
                        old.lerp_(new, 0.1)
            swarm.step(loss)
            hold_if_asked()

assert swarm.outcome is not None
epsilon = getattr(swarm.outcome, "epsilon", None)
report("closed", steps=swarm.steps, digest=swarm.outcome.digest, epsilon=epsilon, **start)
