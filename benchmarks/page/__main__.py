"""Regenerate docs/benchmarks.md and its plot: `python -m benchmarks.page`."""

from benchmarks.page import origins, sections
from benchmarks.rivals import report
from benchmarks.rivals.settings import RESULTS

if __name__ == "__main__":
    origins.refresh(sections.RESULTS_FILES.values())
    sections.PAGE.write_text(sections.render(), "utf-8")
    report.plot(sections.read_lines(RESULTS), origins.BENCHMARKS / "reports" / "rivals.png")
