"""Fills the templates in this directory. They state no measured number themselves."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

from jinja2 import StrictUndefined, Template

from benchmarks import RESULTS, ROOT, BenchmarkError, catalog, claims, methods
from benchmarks.common.records import Runs, cell
from benchmarks.grid.report import is_behind
from benchmarks.rivals import report as rivals
from benchmarks.store import Result, Store
from benchmarks.traces.state import Check

PAGE = ROOT / "docs" / "benchmarks.md"
README = ROOT / "README.md"
SECURITY = ROOT / "SECURITY.md"
# The templates that fill a marked part of a file that is otherwise written by hand.
PARTS = {"modes.jinja": README, "results.jinja": README, "attacks.jinja": SECURITY}
END = "<!-- End of the generated part. -->\n"
# The page states once that a mean with an error has three seeds, and a plain figure has one.
USUAL_SEEDS = re.compile(r"(?<=\d) \([13]\)")


def render(store: Store, check: Check) -> dict[Path, str]:
    """Return the text of each file. Raises `BenchmarkError` if one lacks its markers."""
    results = _published(store)
    runs = _figures(results)
    stale = [name for name in results if any(map(check.changes_since, results[name]))]
    origin = partial(_origin, results, stale)
    grid = catalog.rows_of("grid", runs)
    variables = {
        "check": check,
        "rows": len(results),
        "stale_rows": len(stale),
        "untraced": [name for name, row in results.items() if not all(each.traces for each in row)],
        "machines": sorted({each.machine for row in results.values() for each in row}),
        "origin": origin,
        "measured_runs": sum(map(len, runs.values())),
        "planned_runs": sum(len(each.seeds) for each in catalog.MEASUREMENTS),
        "images": _images(runs),
        "table": partial(_table, runs, origin),
        "cell": lambda name, *figure: cell(runs[name], *figure),
        "mean": lambda name, *figure: cell(runs[name], *figure).partition(" ")[0],
        "grid_runs": len(grid),
        "behind": lambda arm: sum(is_behind(seeds, arm) for seeds in grid.values()),
    }

    def fill(name: str) -> str:
        source = Path(__file__).with_name(name).read_text("utf-8")
        return Template(source, undefined=StrictUndefined, trim_blocks=True).render(variables)

    texts = {path: path.read_text("utf-8") for path in PARTS.values()}
    for name, path in PARTS.items():
        begin = f"<!-- Generated from benchmarks/page/{name}. -->\n"
        before, _, rest = texts[path].partition(begin)
        _, end, after = rest.partition(END)
        if not end:
            raise BenchmarkError(f"{path.name} has no place for {name}", f"restore {begin + END!r}")
        texts[path] = f"{before}{begin}\n{fill(name).strip()}\n\n{END}{after}"
    page = USUAL_SEEDS.sub("", fill("page.jinja"))
    return {PAGE: f"{page}\n", **texts}


def write(store: Store, check: Check) -> None:
    """Write the files, and replace all their images."""
    for path, text in render(store, check).items():
        path.write_text(text, "utf-8")
        print(f"wrote {path.relative_to(ROOT)}")
    for path in RESULTS.glob("*.png"):
        path.unlink()
    for name, draw in _images(_figures(_published(store))).items():
        draw(RESULTS / f"{name}.png")


def _published(store: Store) -> dict[str, list[Result]]:
    """Return the stored results of each published row."""
    return {
        each.name: [result for seed in each.seeds if (result := store.get(each.name, seed))]
        for each in catalog.MEASUREMENTS
        if each.seeds
    }


def _figures(results: Mapping[str, Sequence[Result]]) -> dict[str, Runs]:
    return {name: [each.figures for each in row] for name, row in results.items()}


def _origin(results: Mapping[str, Sequence[Result]], stale: Sequence[str], *patterns: str) -> str:
    """Return the commits of some rows or tables, and which of these rows are stale."""
    names = [each.name for each in catalog.select(patterns) if results.get(each.name)]
    if not names:
        return ""
    commits = sorted({each.commit for name in names for each in results[name]})
    measured = f"Measured at {', '.join(commits)}."
    marked = [f"`{name}`" for name in names if name in stale]
    if len(marked) == len(names):
        return f"{measured} **Stale.**"
    return f"{measured} **Stale:** {', '.join(marked)}." if marked else measured


def _table(runs: dict[str, Runs], origin: Callable[[str], str], table: str) -> str:
    parts = []
    if rows := catalog.rows_of(table, runs):
        parts += [catalog.TABLES[table](rows), origin(table)]
    if absent := [f"`{name}`" for name in runs if name.startswith(f"{table}/") and not runs[name]]:
        parts.append(f"*Not yet measured:* {', '.join(absent)}.")
    return "\n\n".join(parts)


def _images(runs: dict[str, Runs]) -> dict[str, Callable[[Path], None]]:
    """Return what draws each image that has results."""
    papers = catalog.rows_of("claims", runs)
    images: dict[str, Callable[[Path], None]] = {
        paper: partial(claims.draw, paper, papers[paper]) for paper in papers
    }
    for table, draw in (("methods", methods.draw), ("rivals", rivals.draw)):
        if rows := catalog.rows_of(table, runs):
            images[table] = partial(draw, rows)
    return images
