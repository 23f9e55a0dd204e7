"""Measures the damage by attackers in `scalars` mode, and the effect of `byzantine_max`.

Entries and ledgers are real, but there is no network.

    python -m benchmarks attackers digits --lies flipped largest constant \
        --attackers 1 2 --byzantine_max 0 2 --seeds 3

Sixteen members have skewed labels. In each round, an honest member publishes `--probes` gradients,
estimated at the round's initial shared model. An attacker publishes up to ten times as many:

* flipped: the negated gradient.
* largest: the largest encodable value, with the opposite sign.
* constant: the largest encodable value, always with the same sign.

Prints the shared model's accuracy as the mean and standard error over seeds, and the number of an
attacker's entries that were applied per entry of an honest member.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable, Sequence
from hashlib import sha256
from itertools import product

import numpy as np
import torch

from p2pnode.protocols.ledger.equivocation import sign_batch
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.ledger.packed_ranges import DecodingView
from p2pnode.protocols.spsa.model import SpsaModel
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.tasks.loading import make
from p2pnode.tasks.samples import Samples, Shuffled
from p2pnode.tasks.task import Shard

SCOPE = bytes(32)
MEMBERS = 16
HASTE = 10
# Maps a gradient and the configured scale to the published value.
LIES: dict[str, Callable[[float, float], float]] = {
    "flipped": lambda gradient, scale: -gradient,
    "largest": lambda gradient, scale: math.copysign(scale, -gradient),
    "constant": lambda gradient, scale: scale,
}


def learn(
    name: str, lie: str, attackers: int, byzantine_max: int, seed: int, steps: int, probes: int
) -> tuple[float, float]:
    """Return the accuracy after `steps` gradients per honest member, and the attackers' weight.

    The weight is the number of an attacker's entries that count, per entry of an honest member.
    """
    keys = [Identity(sha256(b"%d %d" % (seed, index)).digest()) for index in range(MEMBERS)]
    task = make(name, Shard(0, MEMBERS, seed, 0.3), seed)
    assert task.scalars is not None, f"task '{name}' has no ScalarsConfig"
    config = task.scalars.bounded(byzantine_max)
    common = SpsaModel(task.model, config, SCOPE[:16], log_id(keys[0].peer, 0))
    ledger = Ledger(PeerId(bytes(32)), SCOPE, config.rule, LAPTOP)
    shards = [
        Samples(make(name, Shard(index, MEMBERS, seed, 0.3), seed).train_data, torch.device("cpu"))
        for index in range(MEMBERS)
    ]
    orders = [
        Shuffled(len(shard), task.batch_size, np.random.default_rng([seed, index]))
        for index, shard in enumerate(shards)
    ]

    def measured(index: int, first: int, count: int) -> bytes:
        """Return a member's entries, measured at the shared model."""
        common.log = log_id(keys[index].peer, 0)
        codes = b""
        for step in range(first, first + count):
            inputs, targets, _ = shards[index].take(next(orders[index]))
            gradient = common.probe(
                step,
                lambda: task.loss(task.model(inputs), targets),  # noqa: B023
                materialize=False,
            )
            codes += config.encode(
                LIES[lie](gradient, config.scale) if index >= MEMBERS - attackers else gradient
            )
        return codes

    for _ in range(steps // probes):
        published = []
        for index, key in enumerate(keys):
            log = log_id(key.peer, 0)
            have = ledger.counts().get(log, 0)
            counted = ledger.admitted(log)
            count = (
                probes * (HASTE if index >= MEMBERS - attackers else 1) if have == counted else 0
            )
            if count:
                published.append(
                    sign_batch(
                        key, SCOPE, have, count, config.rule.pack(measured(index, have, count))
                    )
                )
        for run in published:
            ledger.add(run, 0.0)
        common.add(*DecodingView(ledger.ranges_after(common.counts)))
    common.materialize()
    test = Samples(task.test_data, torch.device("cpu"))
    right = 0
    with torch.no_grad():
        for inputs, targets, _ in test.batches(256):
            right += int((task.model(inputs).argmax(1) == targets).sum())
    honest, others = (
        [common.counts.get(log_id(key.peer, 0), 0) for key in part]
        for part in (keys[: MEMBERS - attackers], keys[MEMBERS - attackers :])
    )
    return right / len(test), float(np.mean(others) / np.mean(honest)) if others else 0.0


def main(arguments: Sequence[str] | None = None) -> None:
    asked = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    asked.add_argument("task")
    asked.add_argument("--lies", nargs="+", default=list(LIES), choices=list(LIES))
    asked.add_argument("--attackers", nargs="+", type=int, default=[0, 1, 2])
    asked.add_argument("--byzantine_max", nargs="+", type=int, default=[0, 2])
    asked.add_argument("--seeds", type=int, default=3)
    asked.add_argument("--steps", type=int, default=400, help="gradients per honest member")
    asked.add_argument("--probes", type=int, default=20, help="gradients per round")
    given = asked.parse_args(arguments)
    torch.set_num_threads(1)
    for attackers, byzantine_max, lie in product(given.attackers, given.byzantine_max, given.lies):
        if not attackers and lie != given.lies[0]:
            continue
        runs = [
            learn(given.task, lie, attackers, byzantine_max, seed, given.steps, given.probes)
            for seed in range(1, 1 + given.seeds)
        ]
        ends, shares = np.array(runs).T
        error = f" ± {np.std(ends, ddof=1) / math.sqrt(len(ends)):.3f}" if len(ends) > 1 else ""
        print(
            f"{attackers} {lie if attackers else 'lie':8} at most {byzantine_max}: "
            f"{ends.mean():.3f}{error}, counted {shares.mean():.2f}",
            flush=True,
        )


if __name__ == "__main__":
    main()
