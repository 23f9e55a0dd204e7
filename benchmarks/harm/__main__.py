"""Print the matrix of honest swarms and culprits: whom members ignore, and what that costs.

    python -m benchmarks harm run [--kind daemon] [--seeds 1 2 3] [--members 2 4] [--results FILE]
    python -m benchmarks harm run --rows burst "without the culprit" --results FILE
    python -m benchmarks harm report [--results FILE]

`run` adds the runs that are missing from the results, and then prints the matrix. The whole matrix
takes about two hours of one core. It needs `P2PNODE_DATA`, with the heart disease data.

The learners of a daemon and of a custom loop run in one thread, without a network. A *culprit* is a
faulty or malicious member, and the baseline is the same swarm without it. Cells hold the points of
accuracy that are lost, and the median step of detection. Bold figures miss a target: no false
alarm, and at most 1.5 points.

harm.jsonl predates drift correction and the scales of updates. harm_corrected.jsonl repeats a part
of the matrix with drift correction. In both, a loop still chose between its local and the shared
model at the end. The runs are open-ended.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path

import torch

from benchmarks import RESULTS, store
from benchmarks.harm.members import Kind
from benchmarks.harm.report import matrix
from benchmarks.harm.situations import CULPRITS, HONEST_SWARMS, Fault
from benchmarks.harm.swarm import NO_FAULT, Result, run_honest, run_with_culprits

RESULTS_FILE = RESULTS / "harm.jsonl"
SEEDS = (1, 2, 3)  # Constants were chosen with other seeds.
ROWS = (*HONEST_SWARMS, NO_FAULT, *map(str, Fault))


def read_results(path: Path) -> list[Result]:
    """Return the results in a file, or none if it does not exist."""
    return [Result(**record) for record in store.read(path)]


def missing_runs(
    done: Sequence[Result], kind: Kind, seed: int, sizes: Sequence[int], rows: Sequence[str]
) -> Iterator[Callable[[], Result]]:
    """Yield the runs of one kind and seed that have no result yet."""
    cells = {(each.row, each.members) for each in done if (each.kind, each.seed) == (kind, seed)}
    for row in HONEST_SWARMS:
        if row in rows and all(row != done_row for done_row, _ in cells):
            yield partial(run_honest, kind, row, seed)
    for size in sizes:
        for fault in (None, *Fault):
            row = fault or NO_FAULT
            if row in rows and (row, size) not in cells:
                yield partial(run_with_culprits, kind, fault, size, seed)


def main() -> None:
    """Run or report, as the arguments say."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=["run", "report"])
    parser.add_argument("--kind", type=Kind, choices=list(Kind), nargs="+", default=list(Kind))
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--members", type=int, choices=CULPRITS, nargs="*", default=list(CULPRITS))
    parser.add_argument("--rows", choices=ROWS, nargs="+", default=ROWS, metavar="ROW")
    parser.add_argument("--results", type=Path, default=RESULTS_FILE)
    arguments = parser.parse_args()

    torch.set_num_threads(1)
    for seed in arguments.seeds if arguments.command == "run" else ():
        for kind in arguments.kind:
            done = read_results(arguments.results)
            for run in missing_runs(done, kind, seed, arguments.members, arguments.rows):
                result = asdict(run())
                print(json.dumps(result), file=sys.stderr)
                store.add(arguments.results, result, case=("kind", "row", "members"))
    print(matrix(read_results(arguments.results)))


if __name__ == "__main__":
    main()
