"""Regenerates docs/benchmarks.md, its plot and the README's plot from the stored results."""

from benchmarks import REPORTS, store
from benchmarks.learning.rivals import report
from benchmarks.learning.scaling import speed_up_plot
from benchmarks.learning.scaling.results import read_results
from benchmarks.page import sections

if __name__ == "__main__":
    sections.PAGE.write_text(sections.render(), "utf-8")
    report.plot(store.read(sections.RESULTS_FILES["rivals"]), REPORTS / "rivals.png")
    speed_up_plot.plot(read_results(sections.RESULTS_FILES["scaling"]), speed_up_plot.PLOT_FILE)
