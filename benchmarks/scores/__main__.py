"""Checks that a few short runs still give their known score, traffic and virtual time.

    python -m benchmarks scores [NAME...]
    python -m benchmarks scores --update      after an intended change

The exit status is 1 if a figure has left its margin, for better or for worse.
"""

import argparse
from collections.abc import Sequence
from contextlib import closing

from benchmarks import BenchmarkError
from benchmarks.common.jobs import Job, Measurement, run_jobs
from benchmarks.common.records import MISSING, Record
from benchmarks.scores import references
from benchmarks.scores.runs import RUNS

MINUTES = 0.2  # Of one run.


def measure(names: Sequence[str]) -> dict[str, Record]:
    """Return the figures of some runs. Raises `BenchmarkError` if one fails."""
    measurements = (Measurement(name=name, run=RUNS[name], minutes=MINUTES) for name in names)
    with closing(run_jobs([Job(each, references.SEED) for each in measurements])) as results:
        figures = {result.job.measurement.name: result.figures for result in results}
    if failed := [name for name in names if figures[name] is None]:
        raise BenchmarkError(f"these runs have failed: {', '.join(failed)}", "see the errors above")
    return {name: _without_trace(figures[name] or {}) for name in names}


def main() -> None:
    """Run the command line."""
    options = _parse()
    known = references.read()
    measured = measure(options.names or list(RUNS))
    changed = []
    print(f"{'run':<14}{'figure':<10}{'reference':>10}{'now':>10}")
    for name, figures in measured.items():
        reference = known.get(name, {})
        differing = references.changed(figures, reference)
        changed += [f"{name} ({', '.join(differing)})"] if differing else []
        for figure, value in figures.items():
            mark = "  CHANGED" if figure in differing else ""
            print(f"{name:<14}{figure:<10}{reference.get(figure, MISSING):>10}{value:>10}{mark}")
    if options.update:
        known |= measured
        references.write({name: known[name] for name in RUNS if name in known})
        print(f"updated {references.FILE.name}; state the cause in the commit message")
    elif changed:
        raise BenchmarkError(
            f"these scores have changed: {'; '.join(changed)}",
            "if that is intended, run `python -m benchmarks scores --update`, and state the cause "
            "in the commit message",
            "to evaluate the change on several seeds, use `python -m benchmarks measure`",
        )
    else:
        print("passed: all figures are within the margins of benchmarks/scores/references.py")


def _without_trace(figures: Record) -> Record:
    """Unlike a score, a trace has no margin for another CPU."""
    return {name: value for name, value in figures.items() if name != "trace"}


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks scores",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", help=f"by default, all of: {', '.join(RUNS)}")
    parser.add_argument("--update", action="store_true", help="store the figures as references")
    options = parser.parse_args()
    if unknown := set(options.names) - RUNS.keys():
        parser.error(f"unknown run {min(unknown)!r}; expected one of: {', '.join(RUNS)}")
    return options


if __name__ == "__main__":
    main()
