"""Documents name only code that exists."""

from __future__ import annotations

import pytest

from tests.project import pages
from tests.project.house_rules import ROOT

PAGES = [
    "ARCHITECTURE.md",
    "ALGORITHM.md",
    "SECURITY.md",
    "README.md",
    "docs/how-to/networks.md",
    *sorted(f"docs/design/{page.name}" for page in (ROOT / "docs/design").glob("*.md")),
]


@pytest.mark.parametrize("name", PAGES)
def test_names_in_backquotes_exist(name: str) -> None:
    unknown = sorted(set(pages.unknown_names((ROOT / name).read_text("utf-8"))))
    assert not unknown, (
        f"{name} names what isn't in the tree (renamed, moved or deleted?): {', '.join(unknown)}"
    )


def test_detects_missing_name() -> None:
    fine = (
        "`Core.handle(event, now)` `protocols/core/` `p2pnode.storage` `rounds.py` `both` "
        "`--open` `pytest -s tests/project`"
    )
    assert not list(pages.unknown_names(fine))
    gone = (
        "Cor" + "e2",
        "Core.handl" + "e_it",
        "Core.on_trained",  # exists, but in another class
        "protocols/cor",
        "p2pnode.storages",
        "round" + "s2.py",
        "pytest tests/projects",
        "tick" + "_tock()",
    )
    assert all(list(pages.unknown_names(f"`{name}`")) for name in gone)
