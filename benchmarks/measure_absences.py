"""Measures what a swarm forgets while a member is absent, and what `distill_absent` changes.

    python benchmarks/measure_absences.py --seeds 0 1 2

The simulator's learners, which run the daemon's rounds, learn the built-in `fashion-mnist` task.
They take turns, and each update arrives at once. The seed draws the data and an order of the ten
classes. The first member leaves permanently, but is a peer for three more rounds, as in a daemon.
Prints the shared model's accuracy on all test images in percent, as mean and standard error.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Iterator, Sequence
from statistics import fmean, stdev
from typing import NamedTuple

import numpy as np
import torch

from p2pnode.protocols.api.jobs import TrainLocally
from p2pnode.protocols.ledger.participants import SILENT_ROUNDS_MAX
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.simulations.training.sparse import SparseLedgerModel
from p2pnode.tasks.images import Images, fashion_mnist_images, image_task, inverse_time_decay
from p2pnode.tasks.samples import Samples
from p2pnode.tasks.task import Shard

ROUND_STEPS = 30
ALL = range(10)


class Case(NamedTuple):
    """Classes are positions in the seed's order. Times are local steps.

    Attributes:
        classes: Each member's classes. A fourth member is a newcomer.
        leaves_at: When the first member leaves.
        marks: Evaluation times, in steps after `leaves_at`.
        groups: The classes that are evaluated together.
        joins_after: When the newcomer joins, in steps after `leaves_at`.
        is_balanced: If False, the task's loss is replaced by plain cross-entropy.
    """

    classes: Sequence[range]
    leaves_at: int
    marks: Sequence[int]
    groups: dict[str, range]
    joins_after: int = 0
    is_balanced: bool = True


# The early cases are the worst: the model is just old enough to become a teacher.
CASES = {
    "unique": Case(
        classes=(ALL, range(2, 10), range(2, 10)),
        leaves_at=600,
        marks=(0, 1200, 5000),
        groups={"the leaver's": range(2), "other": range(2, 10), "all": ALL},
    ),
    "newcomer": Case(
        classes=(range(8), range(2, 8), range(2, 8), range(2, 10)),
        leaves_at=600,
        marks=(900, 1800),
        groups={"the leaver's": range(2), "other": range(2, 8), "new": range(8, 10), "all": ALL},
        joins_after=600,
    ),
    "early-iid": Case((ALL, ALL, ALL), leaves_at=360, marks=(600, 1500), groups={"all": ALL}),
    "early-skewed": Case(
        (ALL, range(6), range(4, 10)), leaves_at=360, marks=(600, 1500), groups={"all": ALL}
    ),
}
CASES["plain-loss"] = CASES["unique"]._replace(marks=(0, 1200), is_balanced=False)


def make_member(
    number: int, classes: torch.Tensor, seed: int, *, is_balanced: bool, distill_absent: bool
) -> SparseLedgerModel:
    """Return a member with the images of these classes in a quarter of the training data."""
    images = fashion_mnist_images()
    quarter = torch.from_numpy(np.random.default_rng(seed).permutation(60_000)[number::4])
    chosen = quarter[torch.isin(images.train_labels[quarter], classes)]
    is_tested = torch.isin(images.test_labels, classes)
    own = Images(
        images.train_images[chosen],
        images.train_labels[chosen],
        images.test_images[is_tested],
        images.test_labels[is_tested],
    )
    torch.manual_seed(seed)
    task = image_task(own, Shard(), rate=0.1, schedule=inverse_time_decay)
    if not is_balanced:
        task.loss = torch.nn.functional.cross_entropy
    return SparseLedgerModel(
        task,
        log_id(PeerId(bytes([number]) * 32), 0),
        Samples.of(task, "train_data", torch.device("cpu")),
        np.random.default_rng([seed, number]),
        byzantine_max=0,
        steps_per_interval=ROUND_STEPS,
        distill_absent=distill_absent,
    )


def train_round(
    member: SparseLedgerModel, peers: Sequence[SparseLedgerModel], ledger: list[EntryRange]
) -> int:
    """Apply the entries that a member lacks, append its update, and return its number of steps."""
    counts = member.sum.counts
    member.change(
        [entries for entries in ledger if entries.first >= counts.get(entries.log, 0)], ()
    )
    log = member.sum.log
    authors = tuple(author_of(peer.sum.log) for peer in peers if peer is not member)
    first = member.sum.counts.get(log, 0)
    job = TrainLocally(first, member.sum.code.slices, authors=1 + len(authors), peers=authors)
    while (result := member.train(job)).is_partial:
        pass
    if result.codes:
        ledger.append(EntryRange(log, first, result.codes))
    return result.steps


def run(case: Case, seed: int, *, distill_absent: bool) -> Iterator[float]:
    """Yield the accuracy for each mark and group, as a member that stays sees it."""
    order = torch.from_numpy(np.random.default_rng([seed, 10]).permutation(10))
    members = [
        make_member(
            number,
            order[list(classes)],
            seed,
            is_balanced=case.is_balanced,
            distill_absent=distill_absent,
        )
        for number, classes in enumerate(case.classes)
    ]
    observer = members[2]
    images = fashion_mnist_images()
    ledger: list[EntryRange] = []
    away = -case.leaves_at
    silent_rounds = 0
    for mark in case.marks:
        while away < mark:
            silent_rounds += away >= 0
            known = members if away >= case.joins_after else members[:3]
            peers = known[1:] if silent_rounds > SILENT_ROUNDS_MAX else known
            for member in known[1:] if silent_rounds else known:
                steps = train_round(member, peers, ledger)
                if member is observer:
                    away = steps - case.leaves_at
        with observer.sum.shown(), torch.no_grad():
            is_right = observer.sum.model(images.test_images).argmax(1) == images.test_labels
        for group in case.groups.values():
            is_in_group = torch.isin(images.test_labels, order[list(group)])
            yield 100 * float(is_right[is_in_group].float().mean())


def summarize(values: Sequence[float]) -> str:
    """Return the mean and its standard error."""
    error = stdev(values) / math.sqrt(len(values)) if len(values) > 1 else math.nan
    return f"{fmean(values):.1f} ± {error:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    print("| case | steps since leaving | classes | without | with | difference |")
    print("|---|---|---|---|---|---|")
    for name in arguments.cases:
        case = CASES[name]
        plain, distilled = (
            np.array([list(run(case, seed, distill_absent=is_on)) for seed in arguments.seeds])
            for is_on in (False, True)
        )
        rows = [(mark, group) for mark in case.marks for group in case.groups]
        for index, (mark, group) in enumerate(rows):
            columns = (plain, distilled, distilled - plain)
            cells = " | ".join(summarize(values[:, index].tolist()) for values in columns)
            print(f"| {name} | {mark:,} | {group} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
