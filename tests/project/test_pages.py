"""ARCHITECTURE.md lists the current packages, and documents name only code that exists."""

from __future__ import annotations

import re

import pytest

from tests.project import pages
from tests.project.house_rules import ROOT

DECISIONS = ROOT / "docs" / "decisions"
FIGURES = ROOT / "docs" / "figures"
PAGES = [
    "ARCHITECTURE.md",
    "ALGORITHM.md",
    "SECURITY.md",
    "README.md",
    *(
        f"docs/{name}.md"
        for name in (
            "bad-links-and-power",
            "first-hour",
            "networks",
            "refusals",
            "simulating",
            "task",
        )
    ),
    *sorted(
        f"docs/{page.parent.name}/{page.name}"
        for directory in (DECISIONS, FIGURES)
        for page in directory.glob("*.md")
    ),
]


def test_architecture_package_list_is_up_to_date() -> None:
    page = pages.ARCHITECTURE.read_text("utf-8")
    assert page == pages.renewed(page), f"run `{pages.RENEW}`"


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


def test_every_decision_has_its_four_parts_and_is_listed() -> None:
    index = (DECISIONS / "README.md").read_text("utf-8")
    for page in sorted(DECISIONS.glob("*.md")):
        if page.name != "README.md":
            text = page.read_text("utf-8")
            title = text.partition("\n")[0].removeprefix("# ")
            parts = re.findall(
                r"^\*\*(Decision|Why|What was rejected|What would change it)\.\*\*",
                text,
                re.MULTILINE,
            )
            assert parts == ["Decision", "Why", "What was rejected", "What would change it"], (
                f"{page.name} has {parts}"
            )
            assert f"- [{title}]({page.name})\n" in index, (
                f"list it in docs/decisions/README.md: - [{title}]({page.name})"
            )
