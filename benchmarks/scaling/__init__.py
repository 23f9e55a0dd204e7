"""Measures whether more members learn faster than one machine. See docs/figures/scaling.md."""
