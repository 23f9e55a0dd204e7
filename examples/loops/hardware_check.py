"""Check your machines and your network: train a ResNet together, and then alone.

    python examples/loops/hardware_check.py 0                            # prints an invitation
    P2PNODE_JOIN=INVITATION python examples/loops/hardware_check.py 1    # on a second machine

It runs on CUDA, on Apple's MPS or on a CPU. Each member has only some classes of Fashion-MNIST,
which is downloaded once (30 MB). All must pass the same options, except for `--device`. On a
slow CPU, try `--digits --steps 200 --width 8`.

The exit status is 1 if something is wrong. Please post the output in an issue, either way.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator
from copy import deepcopy

import torch
from torch import Tensor, nn
from torch.nn import functional as F

import p2pnode
from p2pnode.tasks.digits import digits
from p2pnode.tasks.images import fashion_mnist_images

BATCH_SIZE = 64
TEST_BATCH_SIZE = 500
CLASSES = 10
REPORT_STEPS = 200

Pairs = tuple[Tensor, Tensor]  # Images and labels.


class Block(nn.Module):
    """Two convolutions with a skip connection."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.first = convolution(inputs, outputs, stride)
        self.second = convolution(outputs, outputs, 1)
        self.shortcut = convolution(inputs, outputs, stride, 1) if stride > 1 else nn.Identity()

    def forward(self, images: Tensor) -> Tensor:
        return F.relu(self.second(F.relu(self.first(images))) + self.shortcut(images))


def convolution(inputs: int, outputs: int, stride: int, size: int = 3) -> nn.Module:
    layer = nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


def resnet18(width: int) -> nn.Module:
    model = nn.Sequential(convolution(1, width, 2), nn.ReLU())
    channels = width
    for factor in (1, 1, 2, 2, 4, 4, 8, 8):
        model.append(Block(channels, factor * width))
        channels = factor * width
    return model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, CLASSES)])


def load_data(args: argparse.Namespace) -> tuple[Pairs, Pairs]:
    """Return this member's training data, and test data like that of all members together."""
    if args.digits:
        task = digits(p2pnode.Shard())
        images, labels, test_images, test_labels = *task.train_data, *task.test_data
    else:
        images, labels, test_images, test_labels = fashion_mnist_images()
    side = round(images.shape[1] ** 0.5)
    own = labels % args.members == args.index  # So that a working swarm wins by a wide margin.
    training = images[own].view(-1, 1, side, side).to(args.device), labels[own].to(args.device)
    test = test_images.view(-1, 1, side, side).to(args.device), test_labels.to(args.device)
    return training, test


def train(model: nn.Module, data: Pairs, steps: int) -> Iterator[Tensor]:
    """Yield the loss after each step, once the device has finished that step."""
    images, labels = data
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.003, steps, cycle_momentum=False)
    for step in range(1, steps + 1):
        batch = torch.randint(len(labels), (BATCH_SIZE,), device=labels.device)
        loss = F.cross_entropy(model(images[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        wait_for(labels.device)
        if step % REPORT_STEPS == 0:
            print(f"step {step:,} of {steps:,}: loss {loss.item():.3f}", flush=True)
        yield loss


def wait_for(device: torch.device) -> None:
    """Only the timings need this."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)


@torch.no_grad()
def accuracy(model: nn.Module, data: Pairs) -> float:
    images, labels = data
    model.eval()
    outputs = torch.cat([model(batch) for batch in images.split(TEST_BATCH_SIZE)])
    return float((outputs.argmax(1) == labels).float().mean())


def train_together(
    model: nn.Module, data: Pairs, steps: int, args: argparse.Namespace
) -> list[str]:
    """Print what the swarm has cost, and return what has gone wrong."""
    began_at = time.monotonic()
    with p2pnode.join(
        model,
        "hardware-check",
        steps=steps,
        min_members=args.members,
        data_dir=args.data_dir or tempfile.mkdtemp(prefix="hardware-check-"),
    ) as swarm:
        joined_at = time.monotonic()
        trained_at = joined_at
        pause_s = 0.0
        in_swarm_s = 0.0
        for loss in swarm.epoch(train(model, data, steps)):  # One long epoch.
            called_at = time.monotonic()
            cpu_s = time.thread_time()  # A wait for a slower member takes almost none.
            swarm.step(loss)
            wait_for(args.device)
            pause_s += time.thread_time() - cpu_s
            trained_at = time.monotonic()
            in_swarm_s += trained_at - called_at
        status = swarm.status()
        outcome = swarm.close()

    training_s = trained_at - joined_at
    print(f"join: {joined_at - began_at:.1f} s, with the wait for the other members")
    print(f"training together: {training_s:.1f} s")
    print(f"  paused by exchanges: {pause_s / training_s:.1%}")
    print(f"  waiting, mostly for slower members: {(in_swarm_s - pause_s) / training_s:.1%}")
    print(f"agreeing on the final model (close): {time.monotonic() - trained_at:.1f} s")
    print(
        f"traffic before close: {status.bytes_sent / 1e6:.1f} MB sent, "
        f"{status.bytes_received / 1e6:.1f} MB received"
    )
    print(f"the node's log is in {swarm.directory}")
    print(f"all members must have this digest of the model: {outcome.digest}")

    problems = [str(each) for each in status.alerts if each.severity is not p2pnode.Severity.INFO]
    finished = [each for each in outcome.members if not (each.is_partial or each.is_missing)]
    if not (outcome.is_shared and outcome.is_final) or len(finished) < args.members:
        problems.append(f"not all members have ended with the same model: {outcome}")
    return problems


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("index", type=int, help="of this member, from 0")
    parser.add_argument("--members", type=int, default=2)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--width", type=int, default=16, help="64 gives ResNet-18's 11 M weights")
    parser.add_argument("--digits", action="store_true", help="tiny images, without a download")
    parser.add_argument("--data-dir", help="a new directory; by default, a temporary one")
    default = "cuda" if torch.cuda.is_available() else "mps" if torch.mps.is_available() else "cpu"
    parser.add_argument("--device", type=torch.device, default=default)
    args = parser.parse_args()
    if not (2 <= args.members <= CLASSES and 0 <= args.index < args.members):
        parser.error(f"expected 2 to {CLASSES} members, and an index below their number")
    return args


def main() -> int:
    args = parse_arguments()
    training, test = load_data(args)
    torch.manual_seed(0)  # Members with equal initial weights need not download them.
    model = resnet18(args.width).to(args.device)
    torch.manual_seed(1 + args.index)
    parameters = sum(parameter.numel() for parameter in model.parameters())
    print(f"{parameters:,} parameters on {args.device}, torch {torch.__version__}", flush=True)

    alone = deepcopy(model)
    problems = train_together(model, training, args.steps, args)
    print("now training alone, for comparison", flush=True)
    began_at = time.monotonic()
    for _ in train(alone, training, args.steps):
        pass
    print(f"training alone: {time.monotonic() - began_at:.1f} s")

    accuracy_together = accuracy(model, test)
    accuracy_alone = accuracy(alone, test)
    print(f"accuracy: {accuracy_together:.1%} together, {accuracy_alone:.1%} alone")
    if not accuracy_together > accuracy_alone:
        problems.append("the shared model is no better than training alone")
    for problem in problems:
        print(f"problem: {problem}", file=sys.stderr)
    print("the check has failed" if problems else "the check has passed")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
