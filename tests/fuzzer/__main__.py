"""Run small swarms with random faults, and check the invariants of ARCHITECTURE.md.

Usage: `python -m tests.fuzzer [--seeds 200] [--first 1] [--workers N] [--plans] [--set KEY=VALUE]`.

The exit status is 1 if a seed has failed. Once its cause is fixed, add the seed and its printed
`changes` to `regressions.toml`.
"""

import argparse
import shlex
import sys
from collections import Counter
from collections.abc import Sequence

from p2pnode.errors import ConfigError
from tests.fuzzer.seeds import SeedResult, drawn_changes, drawn_scenario, run_seeds

COMMAND = "python -m tests.fuzzer"


def main(arguments: Sequence[str]) -> int:
    """Run the seeds, and return the exit status."""
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds")
    parser.add_argument("--first", type=int, default=1, help="the first seed")
    parser.add_argument("--workers", type=int, help="number of processes; one per core by default")
    parser.add_argument("--plans", action="store_true", help="make every seed a planned run")
    parser.add_argument(
        "--set",
        action="append",
        default=[],
        dest="changes",
        metavar="KEY=VALUE",
        help="override a key of swarm.toml or a drawn fault, such as mode=sparse",
    )
    options = parser.parse_args(arguments)
    if options.seeds < 1 or (options.workers is not None and options.workers < 1):
        parser.error("--seeds and --workers must be positive")
    try:
        drawn_scenario(options.first, options.changes, plans=options.plans)
    except ConfigError as error:
        parser.error(str(error))

    seeds = range(options.first, options.first + options.seeds)
    injected = Counter[str]()
    failed = 0
    for result in run_seeds(seeds, options.changes, plans=options.plans, workers=options.workers):
        injected.update(result.injected_faults)
        failed += bool(result.failures)
        _print_result(result, options.changes, plans=options.plans)
    faults = ", ".join(f"{count} {kind}" for kind, count in sorted(injected.items()))
    print(f"{failed} of {len(seeds)} seeds failed; injected faults: {faults or 'none'}")
    return 1 if failed else 0


def _print_result(result: SeedResult, changes: Sequence[str], *, plans: bool) -> None:
    verdict = "FAILED" if result.failures else "passed"
    print(f"seed {result.seed} ({result.mode}) {verdict} {result.trace_hash[:16]}", flush=True)
    if not result.failures:
        return
    for failure in result.failures:
        print(f"  {failure}")
    sets = [word for change in changes for word in ("--set", change)]
    if plans:
        sets.append("--plans")
    print(
        f"  repeat it with: {COMMAND}", shlex.join([f"--first={result.seed}", "--seeds=1", *sets])
    )
    print(f"  changes = {drawn_changes(result.seed, changes, plans=plans)}", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
