"""The reference pages match the code, and no message depends on them."""

import ast

import pytest

from tests.project import house_rules
from tools.reference_pages import PAGES, REFERENCE, render


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    remedy = "run `python -m tools.reference_pages`"
    assert (REFERENCE / name).read_text("utf-8") == render(name), remedy


def test_no_message_cites_a_page_that_an_installed_package_lacks() -> None:
    cited = []
    for source in house_rules.sources(*house_rules.SOURCE_DIRS):
        docstrings = {node.value for node in source.nodes if isinstance(node, ast.Expr)}
        cited += [
            f"{source.path}:{node.lineno}"
            for node in source.nodes
            if isinstance(node, ast.Constant) and node not in docstrings
            if "docs/" in str(node.value)
        ]
    assert not cited
