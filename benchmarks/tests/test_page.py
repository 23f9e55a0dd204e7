"""README.md, SECURITY.md and docs/benchmarks.md show the stored results, and nothing else."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import CHECK, RELEASE, catalog
from benchmarks.common.records import format_mean
from benchmarks.page import rendering
from benchmarks.store import Store
from benchmarks.traces.state import TRACES, Check

pytestmark = pytest.mark.slow


def test_pages_are_current_and_render_without_git(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    for path, text in rendering.render(Store(RELEASE), Check.read(CHECK)).items():
        assert path.read_text("utf-8") == text, "run `python -m benchmarks page`"


def test_without_results_the_pages_have_no_figure_and_name_what_is_missing(tmp_path: Path) -> None:
    pages = rendering.render(Store(tmp_path / "none.jsonl"), Check())
    for path in rendering.PARTS.values():
        parts = re.findall(r"<!-- Generated from.*?<!-- End", pages[path], re.DOTALL)
        assert parts
        assert not re.search(r"\d\.\d|\d%", "".join(parts))
    for each in catalog.MEASUREMENTS:
        assert (f"`{each.name}`" in pages[rendering.PAGE]) == bool(each.seeds)


@pytest.mark.parametrize(
    ("changed", "mark"),
    [
        ([], ""),
        (["aggregation"], ""),
        (["scalars"], " **Stale:** `attacks/scalars`."),
        (["libraries"], " **Stale.**"),
    ],
)
def test_a_table_names_its_commit_and_its_stale_rows(
    tmp_path: Path, changed: list[str], mark: str
) -> None:
    first = Check(commit="first", traces=dict.fromkeys(TRACES, "old"))
    published = Store(RELEASE)
    store = Store(tmp_path / "release.jsonl")
    for name in ("attacks/scalars", "attacks/models"):
        result = published.get(name, seed=1)
        assert result is not None
        store.add(replace(result, commit=first.commit, traces=first.traces_of(name)))
    second = Check(commit="second", traces={**first.traces, **dict.fromkeys(changed, "new")})
    pages = rendering.render(store, second)
    for path in (rendering.PAGE, rendering.SECURITY):
        assert f"Measured at first.{mark}" in pages[path].splitlines()
    assert ("rows are stale" in pages[rendering.PAGE]) == bool(mark)


def test_a_check_leaves_a_result_without_traces_stale(tmp_path: Path) -> None:
    result = Store(RELEASE).get("epochs/cnn", seed=1)
    assert result is not None
    store = Store(tmp_path / "release.jsonl")
    store.add(replace(result, traces={}))
    pages = rendering.render(store, Check(commit="first", traces=dict.fromkeys(TRACES, "old")))
    for path in (rendering.PAGE, rendering.README):
        assert "**Stale.**" in pages[path]
        assert "[refit of the last layer]" in pages[path]


def test_the_page_states_only_unusual_numbers_of_seeds() -> None:
    cells = [format_mean([1.0, 3.0, 2.0][:count]) for count in (1, 2, 3)]
    shown = [rendering.USUAL_SEEDS.sub("", cell) for cell in cells]
    assert shown == ["1.0", "2.0 ± 1.0 (2)", "2.0 ± 0.6"]


def test_a_cell_states_its_number_of_seeds() -> None:
    assert format_mean([1.0, 3.0]) == "2.0 ± 1.0 (2)"
    assert format_mean([1.0]) == "1.0 (1)"
