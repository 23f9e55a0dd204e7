"""docs/reference/task.md has every field that a task can have, and no other."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

from p2pnode.tasks.task import Metric, Task

PAGE = Path(__file__).parents[2] / "docs/reference/task.md"


def test_every_field_is_documented() -> None:
    """Fields appear in the order of the class, which is by importance."""
    task, _, metric = PAGE.read_text("utf-8").partition("## `Metric`")
    for text, kind in ((task, Task), (metric, Metric)):
        first_cells = re.findall(r"^\| (`[^|]*) \|", text, re.MULTILINE)
        assert re.findall(r"`(\w+)`", " ".join(first_cells)) == [
            field.name for field in fields(kind)
        ]
