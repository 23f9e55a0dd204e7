"""Measures speed, memory and idle cost. Run `python -m benchmarks performance --help`.

The exit status is 0 only if every measurement succeeded and met its target.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Annotated, NoReturn

import typer

from benchmarks.resources.performance.children import BenchError
from p2pnode.cli.options import AsJson
from p2pnode.cli.render import UNKNOWN, Document, ExitStatus, Screen, count, number

PARAMS_MAX = 1_000_000_000  # 12 bytes each are needed
# A minute a round, at 10^7 parameters, for the keystreams of `cryptography` alone.
ENTRIES_MAX = 100_000

Seconds = Annotated[float, typer.Option(min=1, max=3600, help="Time limit for peer discovery.")]
IdleSeconds = Annotated[
    float,
    typer.Option("--idle-seconds", min=1, max=3600, help="Duration of the idle measurement."),
]

app = typer.Typer(
    help="Measure speed, memory and idle cost on this machine.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)


@app.command()
def transfer(
    mib: Annotated[
        str, typer.Option(help="Sizes of the model, in MiB, separated by commas.", metavar="N,N")
    ] = "16,64,256",
    repeat: Annotated[
        int, typer.Option(min=1, max=100, help="Measured rounds per size, after one warm-up.")
    ] = 5,
    as_json: AsJson = False,
    damage: Annotated[str, typer.Option("--damage", hidden=True)] = "",
) -> None:
    """Compare a model transfer between two nodes with plain TLS and TCP.

    Also measures connection setup, and round trips while idle and during a transfer. Exits with
    status 1 if a transfer fails or a digest is wrong.
    """
    from benchmarks.resources.performance.transfer import MIB_MAX, OURS, measure

    sizes = _numbers(mib, MIB_MAX, "sizes", "MiB")

    def show(document: Document, screen: Screen) -> None:
        rows = [
            [
                str(size["mib"]),
                name,
                *_numbered(way, 0, "mb_per_s", "min", "max"),
                *_numbered(way, 2, "cpu_s_per_gb"),
                *_numbered(size, 2, f"ratio_to_{name}"),
            ]
            for size in document["sizes"]
            for name, way in size["ways"].items()
        ]
        screen.show_table(("MiB", "way", "MB/s", "least", "most", "cpu s/GB", "ours / this"), rows)
        times = {
            f"round trip, ours, {when.replace('_', ' ')}": latency
            for when, latency in document["round_trip"][OURS].items()
        }
        times["connection set-up, ours"] = document["connect"][OURS]
        trips = [
            [name, *_numbered(figures, 3, "p50_ms", "p99_ms")] for name, figures in times.items()
        ]
        screen.show_table(("", "p50 ms", "p99 ms"), trips)

    _report(as_json, lambda: asyncio.run(measure(sizes, repeat, damage)), show)


@app.command()
def hosts(
    count: Annotated[int, typer.Option(min=2, max=200, help="Number of nodes.")] = 50,
    seconds: Seconds = 120,
    idle_s: IdleSeconds = 20,
    as_json: AsJson = False,
) -> None:
    """Measure memory, idle CPU time and discovery time for many nodes that don't train.

    Exits with status 1 if the nodes don't connect, or an idle node uses more than 1% of a core.
    """
    from benchmarks.resources.performance.hosts import measure

    _report(as_json, lambda: asyncio.run(measure(count, seconds, idle_s)), _show_figures)


@app.command()
def daemons(
    count: Annotated[
        int, typer.Option(min=2, max=36, help="Number of daemons, each with a training process.")
    ] = 20,  # views hold 35
    seconds: Seconds = 120,
    idle_s: IdleSeconds = 20,
    as_json: AsJson = False,
) -> None:
    """Measure memory, idle CPU time and discovery time for many daemons.

    Exits with status 1 if they don't connect, or an idle daemon uses more than 1% of a core.
    """
    from benchmarks.resources.performance.daemons import measure

    _report(as_json, lambda: asyncio.run(measure(count, seconds, idle_s)), _show_figures)


@app.command()
def scalars(
    params: Annotated[
        str, typer.Option(help="Sizes of the model, in parameters.", metavar="N,N")
    ] = "10000,1000000",
    entries: Annotated[str, typer.Option(help="Entries applied per batch.", metavar="N,N")] = "256",
    repeat: Annotated[
        int, typer.Option(min=1, max=100, help="Measured rounds, after one warm-up.")
    ] = 5,
    as_json: AsJson = False,
) -> None:
    """Apply ledger entries to a model on one core, compared with regenerating torch.randn.

    Exits with status 1 if that is faster.
    """
    params_each = _numbers(params, PARAMS_MAX, "parameters")
    entries_each = _numbers(entries, ENTRIES_MAX, "entries")
    # After the flags are checked, since it loads torch.
    from benchmarks.resources.performance.scalars import run

    def show(document: Document, screen: Screen) -> None:
        rows = [
            [
                count(size["params"]),
                count(size["entries"]),
                name,
                *_numbered(way, 2, "giga_per_s", "min", "max"),
                number(size["giga_per_s"] / way["giga_per_s"], 2),
            ]
            for size in document["sizes"]
            for name, way in size["ways"].items()
        ]
        screen.show_table(
            ("parameters", "entries", "way", "10^9/s", "least", "most", "ours / this"), rows
        )

    _report(as_json, lambda: run(params_each, entries_each, repeat), show)


def _report(
    as_json: bool, run: Callable[[], Document], show: Callable[[Document, Screen], None]
) -> NoReturn:
    """Run a measurement, print its results as JSON or through `show`, and exit."""
    screen = Screen(as_json)
    try:
        document = run()
    except BenchError as error:
        screen.message(f"benchmark failed: {error}")
        if as_json:
            screen.document({"ok": False, "error": str(error)})
        raise typer.Exit(ExitStatus.FAILED) from None
    if as_json:
        screen.document(document)
    else:
        show(document, screen)
    raise typer.Exit(ExitStatus.OK if document["ok"] else ExitStatus.FAILED)


def _show_figures(document: Document, screen: Screen) -> None:
    rows = [
        [name.replace("_", " "), UNKNOWN if value is None else str(value)]
        for name, value in document.items()
    ]
    screen.show_table(("figure", "value"), rows)


def _numbers(text: str, most: int, what: str, unit: str = "numbers") -> list[int]:
    """Parse a flag's comma-separated list of integers from 1 to `most`."""
    parts = text.split(",")
    if not all(part.strip().isdecimal() and 1 <= int(part) <= most for part in parts):
        raise typer.BadParameter(
            f"expected {what} as whole {unit} from 1 to {most}, such as 16,{most}; found '{text}'"
        )
    return [int(part) for part in parts]


def _numbered(figures: Document, digits: int, *keys: str) -> list[str]:
    return [number(figures.get(key), digits) for key in keys]


if __name__ == "__main__":
    app(prog_name="python -m benchmarks performance")
