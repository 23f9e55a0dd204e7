"""docs/benchmarks.md matches the stored results."""

from pathlib import Path

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks.page import origins, sections

pytestmark = pytest.mark.long


def test_page_is_current_and_renders_without_git(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert sections.PAGE.read_text("utf-8") == sections.render(), "run `python -m benchmarks.page`"


def test_changed_results_are_not_attributed_to_old_commits(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    name = sections.RESULTS_FILES["size"]
    (tmp_path / name).write_text("{}\n")
    monkeypatch.setattr(origins, "BENCHMARKS", tmp_path)
    with pytest.raises(ValueError, match=name):
        origins.describe(name)
