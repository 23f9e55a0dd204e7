"""Measure the time until every member holds a good model, with p2pnode or a rival, on home links.

    python -m benchmarks rivals p2pnode --rate 0.002
    python -m benchmarks rivals flower --rate 0.002 --interval 100

Makes one race for each combination of the options. It needs Linux, root, `ip` and /dev/net/tun. See
benchmarks/rivals/README.md.
"""

import argparse
import json
import sys
from dataclasses import asdict
from itertools import product

import torch

from benchmarks.rivals import tuned
from benchmarks.rivals.race import race
from benchmarks.rivals.settings import TARGETS, VARIANTS, Run


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("system", choices=VARIANTS)
    parser.add_argument("--variant", nargs="+", help="see settings.py")
    parser.add_argument("--data", nargs="+", choices=TARGETS, default=list(TARGETS))
    parser.add_argument("--rate", type=float, nargs="+", required=True, help="learning rates")
    parser.add_argument("--interval", type=int, nargs="+", default=[0], help="steps per exchange")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="0 is for tuning")
    parser.add_argument("--limit-s", type=float, default=600.0, help="when to give a race up")
    parser.add_argument("--verbose", action="store_true", help="print the first member's output")
    options = parser.parse_args()
    variants = VARIANTS[options.system]
    options.variant = options.variant or variants[:1]
    if not set(options.variant) <= set(variants):
        parser.error(f"the variants of {options.system} are {', '.join(variants)}")
    needs_interval = options.system not in ("alone", "p2pnode")
    if any((interval > 0) != needs_interval for interval in options.interval):
        parser.error(
            f"{options.system} needs {'a positive' if needs_interval else 'no'} --interval"
        )
    return options


def main() -> None:
    options = parse_arguments()
    tuned.prepare()
    torch.set_num_threads(1)
    grid = product(options.data, options.variant, options.rate, options.interval, options.seeds)
    for division, variant, rate, interval, seed in grid:
        run = Run(
            system=options.system,
            variant=variant,
            data=division,
            rate=rate,
            interval=interval,
            seed=seed,
        )
        figures = race(run, python=tuned.python_for(run.system), limit_s=options.limit_s)
        output = figures.pop("output")
        if options.verbose:
            print(output, file=sys.stderr)
        record = asdict(run) | figures
        print(json.dumps(record), flush=True)


if __name__ == "__main__":
    main()
