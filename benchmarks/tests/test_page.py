"""docs/benchmarks.md matches the stored results."""

import re
from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import ROOT, store
from benchmarks.page import sections

pytestmark = pytest.mark.long


def test_page_is_current_and_renders_without_git(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert sections.PAGE.read_text("utf-8") == sections.render(), "run `python -m benchmarks page`"


def test_figures_of_the_readme_are_on_the_page() -> None:
    readme = (ROOT / "README.md").read_text("utf-8").replace("*", "")
    figure = re.compile(r"[\d.]+ ± [\d.]*\d")
    figures = set(figure.findall(readme))
    assert figures
    assert figures <= set(figure.findall(sections.PAGE.read_text("utf-8")))


@pytest.mark.parametrize(("commit", "recorded_at"), [("a-dirty", None), (None, None), ("a", "b")])
def test_refuses_results_of_uncommitted_code(
    commit: str | None, recorded_at: str | None, tmp_path: Path
) -> None:
    path = tmp_path / "results.jsonl"
    origin = store.Origin(
        command=None, machine=None, commit=commit, date="2026-01-01", recorded_at=recorded_at
    )
    store.add(path, {"loss": 1.0}, case=[], origin=origin)
    with pytest.raises(ValueError, match="uncommitted"):
        sections.describe_origin(path)
