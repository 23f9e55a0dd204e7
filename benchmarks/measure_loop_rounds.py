"""Measures the rounds of two real training loops with default settings.

    python benchmarks/measure_loop_rounds.py STEP_MS [--steps N] [--width N] [--apart SECONDS]

A step is a real step of a small network, padded to STEP_MS by sleeping, as if a GPU did the work.
For each member, this prints the steps per round, the steps between a peer's publishing and the
update's arrival in the loop's model, and the CPU time of the exchange as a share of the run. That
share bounds what the loop's thread loses, unless the machine is short of cores.
"""

import argparse
import bisect
import itertools
import multiprocessing
import statistics
import tempfile
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pnode
from p2pnode.loop.trainer import LoopTrainer
from p2pnode.protocols.api.jobs import Apply, TrainLocally
from p2pnode.tasks.digits import digits

LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}


def record_requests(published: list, applied: list) -> None:
    """Record the time and the first entry of each update that is published or applied."""
    answer = LoopTrainer.answer

    def recording_answer(trainer, request):
        result = answer(trainer, request)
        if isinstance(request, TrainLocally) and result.codes:
            published.append((time.monotonic(), result.first))
        elif isinstance(request, Apply):
            applied.extend((time.monotonic(), entries.first) for entries in request.add)
        return result

    LoopTrainer.answer = recording_answer


def member(number: int, args: argparse.Namespace, directory: Path, invitations, results) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(number)
    model = nn.Sequential(nn.Linear(64, args.width), nn.ReLU(), nn.Linear(args.width, 10))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    task = digits(p2pnode.Shard())
    inputs, labels = (values[number::2] for values in task.train_data)
    published = []
    applied = []
    stepped_at = []
    record_requests(published, applied)
    invitation = invitations.get() if number else None
    time.sleep(number * args.apart)
    swarm = p2pnode.join(model, invitation=invitation, data_dir=directory, config=LOOPBACK)
    if not number:
        invitations.put(swarm.invite())

    other_threads_s = time.process_time() - time.thread_time()
    in_step_s = 0.0
    for _ in range(args.steps):
        due_at = time.monotonic() + args.step_ms / 1000
        batch = torch.randint(len(labels), (32,))
        loss = cross_entropy(model(inputs[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(max(0.0, due_at - time.monotonic()))
        started = time.thread_time()
        swarm.step(loss)
        in_step_s += time.thread_time() - started
        stepped_at.append(time.monotonic())
    other_threads_s = time.process_time() - time.thread_time() - other_threads_s
    share = (in_step_s + other_threads_s) / (stepped_at[-1] - stepped_at[0])

    swarm.close(evaluate=lambda: cross_entropy(model(task.test_data[0]), task.test_data[1]))
    closing_s = time.monotonic() - stepped_at[-1]
    results.put((number, stepped_at, published, applied, share, closing_s))


def report(own: tuple, peer: tuple) -> None:
    number, stepped_at, published, applied, share, closing_s = own
    start = max(stepped_at[0], peer[1][0])
    end = min(stepped_at[-1], peer[1][-1])
    steps = [bisect.bisect(stepped_at, at) for at, _ in published if start < at < end]
    rounds = [after - before for before, after in itertools.pairwise(steps)]
    published_at = {first: at for at, first in peer[2] if start < at < end}
    delays = [
        bisect.bisect(stepped_at, at) - bisect.bisect(stepped_at, published_at[first])
        for at, first in applied
        if first in published_at
    ]
    step_ms = 1000 * (stepped_at[-1] - stepped_at[0]) / len(stepped_at)
    first_update = bisect.bisect(stepped_at, applied[0][0]) - bisect.bisect(stepped_at, start)
    print(
        f"member {number}: {step_ms:.1f} ms per step; round {quantiles(rounds)} steps; delay "
        f"{quantiles(delays)} steps; first update after {first_update} common steps; exchange "
        f"{share:.1%} of the time; close {closing_s:.1f} s"
    )


def quantiles(values: list[int]) -> str:
    """Return the median and the 90th percentile."""
    if len(values) < 2:
        return str(values)
    return f"{statistics.median(values):.0f} (90%: {statistics.quantiles(values, n=10)[-1]:.0f})"


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("step_ms", type=float)
    parser.add_argument("--steps", type=int, default=3000)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--apart", type=float, default=0.0)
    args = parser.parse_args()
    torch.optim.SGD([nn.Parameter(torch.zeros(1))])  # The forks share what this imports.
    context = multiprocessing.get_context("fork")
    invitations = context.Queue()
    results = context.Queue()
    with tempfile.TemporaryDirectory() as name:
        processes = [
            context.Process(
                target=member, args=(number, args, Path(name) / str(number), invitations, results)
            )
            for number in range(2)
        ]
        for process in processes:
            process.start()
        first, second = sorted(results.get(timeout=600) for _ in processes)
        for process in processes:
            process.join()
    report(first, second)
    report(second, first)


if __name__ == "__main__":
    main()
