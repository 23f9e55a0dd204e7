"""The reference pages match the code, and messages link to their troubleshooting entries."""

import re
import tomllib
import traceback

import pytest

from p2pnode.errors import ConfigError, ErrorCode, help_url
from p2pnode.status.alerts import AlertCode
from tests.project.reference_pages import PAGES, REFERENCE, render
from tests.support.processes import ROOT

TROUBLESHOOTING = REFERENCE / "troubleshooting.md"


@pytest.mark.parametrize("name", PAGES)
def test_generated_page_is_up_to_date(name: str) -> None:
    remedy = "run `python -m tests.project.reference_pages`"
    assert (REFERENCE / name).read_text("utf-8") == render(name), remedy


def test_every_code_has_one_troubleshooting_entry() -> None:
    entries = re.findall(r"(?ms)^### (\S+)\n(.*?)(?=^#)", TROUBLESHOOTING.read_text("utf-8"))
    codes = {*ErrorCode, *AlertCode}
    assert sorted(code for code, _ in entries) == sorted(codes)
    for code, text in entries:
        assert "**Remedy:**" in text, code
        assert "**Cause:**" in text, code


def test_links_use_the_repository_url_from_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    page = str(TROUBLESHOOTING.relative_to(ROOT))
    if repository := project.get("urls", {}).get("Repository"):
        page = f"{repository}/blob/main/{page}"
    assert help_url(AlertCode.NO_PEERS) == f"{page}#no-peers", "update errors.REPOSITORY_URL"


def test_link_is_in_the_traceback_but_not_in_the_message() -> None:
    error = ConfigError("too large", code=ErrorCode.INVALID_VALUE)
    assert str(error) == "too large"
    assert help_url(error.code) in "".join(traceback.format_exception(error))
