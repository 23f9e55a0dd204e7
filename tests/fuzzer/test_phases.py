"""The fuzzer covers the table of transitions, and the design page shows it."""

import pytest

from p2pnode.protocols.api.phases import TRANSITIONS
from tests.fuzzer.phases import find_unreached
from tests.support.processes import ROOT


@pytest.mark.long
def test_random_runs_reach_every_transition_and_every_reason() -> None:
    assert not find_unreached(range(1, 41))


def test_the_design_page_shows_the_table() -> None:
    rows = (f"| `{old.name}` | {when.value} | `{new.name}` |\n" for old, when, new in TRANSITIONS)
    assert f"---|\n{''.join(rows)}\n" in (ROOT / "docs/design/runs.md").read_text("utf-8")
