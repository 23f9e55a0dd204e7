"""Regenerates docs/benchmarks.md from the stored results."""

from benchmarks.page import sections

if __name__ == "__main__":
    sections.PAGE.write_text(sections.render(), "utf-8")
