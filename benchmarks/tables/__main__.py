"""Runs `p2pnode train` at several sites: on five public tables, or at four hospitals.

    python -m benchmarks tables public run --seeds 1 2 3
    python -m benchmarks tables hospitals run together pooled --seeds 1 2 3
    python -m benchmarks tables hospitals table

Runs that are already stored are skipped. public.py and hospitals.py describe the data.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

from benchmarks import store
from benchmarks.tables import hospitals, public

SUITES = {"public": public, "hospitals": hospitals}


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("action", choices=("run", "table"))
    schedules = public.SCHEDULES | hospitals.SCHEDULES
    described = "; ".join(f"{name}: {text}" for name, text in schedules.items())
    parser.add_argument("schedules", nargs="*", metavar="SCHEDULE", help=described)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--results", type=Path, help="by default, the suite's file in results/")
    parser.add_argument("--keep", type=Path, help="a directory for the models and transcripts")
    options = parser.parse_args()
    known = SUITES[options.suite].SCHEDULES
    if unknown := set(options.schedules) - set(known):
        parser.error(f"unknown schedule {min(unknown)}; choose from {', '.join(known)}")
    return options


def main() -> None:
    """Run the missing runs, or print the table."""
    options = _parse()
    suite = SUITES[options.suite]
    results = options.results or suite.RESULTS_FILE
    if options.action == "table":
        print(suite.table(store.read(results)))
        return
    with tempfile.TemporaryDirectory() as temporary:
        root = (options.keep or Path(temporary)).absolute()
        root.mkdir(parents=True, exist_ok=True)
        for seed in options.seeds:
            for name in options.schedules or suite.SCHEDULES:
                key = {"schedule": name, "seed": seed}
                if any(key.items() <= done.items() for done in store.read(results)):
                    print(f"{name}, seed {seed} is stored; to repeat it, pass another --results")
                    continue
                directory = Path(tempfile.mkdtemp(prefix=f"{name}-{seed}-", dir=root))
                result = key | suite.run(name, seed, directory)
                store.add(results, result, case=["schedule"])
                print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
