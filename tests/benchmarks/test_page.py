"""docs/benchmarks.md matches the stored results."""

import pytest

pytest.importorskip("pandas")  # The benchmarks of `train` import it.

from benchmarks import store
from benchmarks.page import sections

pytestmark = pytest.mark.long


def test_page_is_current_and_renders_without_git(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "")
    assert sections.PAGE.read_text("utf-8") == sections.render(), "run `python -m benchmarks page`"


def test_commit_outside_the_history_is_not_shown_as_measured() -> None:
    origins = [
        store.Origin(command=None, machine=None, commit="a", date="2026-01-02"),
        store.Origin(command=None, machine=None, commit="b", date="2026-01-01", recorded_at="c"),
    ]
    described = sections.describe_origins([store.Row({}, origin) for origin in origins])
    assert described == "measured at a (2026-01-02); recorded at c (2026-01-01)"
