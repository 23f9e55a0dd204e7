"""docs/reference/refusals.md quotes reasons that the code still gives."""

from __future__ import annotations

import re

from tests.project.house_rules import ROOT

ROW = re.compile(r"^\| (?:`([^`]+\.py)`)? ?\| `([^`]+)` \|", re.MULTILINE)


def test_every_reason_is_in_the_file_that_gives_it() -> None:
    file = ""
    gone = []
    rows = ROW.findall((ROOT / "docs/reference/refusals.md").read_text("utf-8"))
    for named, reason in rows:
        file = named or file
        if reason not in (ROOT / file).read_text("utf-8"):
            gone.append(f"{file}: {reason}")
    assert len(rows) > 10
    assert not gone, gone
