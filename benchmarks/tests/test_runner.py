"""`python -m benchmarks` finds every program that the documents name."""

import re
import sys

import pytest

from benchmarks import ROOT
from benchmarks.__main__ import USAGE_ERROR, find_programs, main


def test_documented_programs_exist() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")]
    text = "\n".join(page.read_text("utf-8") for page in pages)
    names = set(re.findall(r"python -m benchmarks ([a-z_]+)", text))
    assert "release" in names
    assert names <= find_programs().keys()


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(find_programs()))
@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
def test_program_starts_and_rejects_an_unknown_option(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["benchmarks", name, "--no-such-option"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == USAGE_ERROR
    assert capsys.readouterr().err.startswith("usage:")
