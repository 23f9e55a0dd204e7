"""The reference: one process without peers, to which `Member` gives the batches of all members."""

from benchmarks.rivals.run_alone import train

__all__ = ["train"]
