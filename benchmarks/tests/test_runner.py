"""`python -m benchmarks` finds every program that the documents name."""

import re
import subprocess
import sys

import pytest

from benchmarks import ROOT
from benchmarks.__main__ import USAGE_ERROR, find_programs


def test_documented_programs_exist() -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/**/*.md")]
    text = "\n".join(page.read_text("utf-8") for page in pages)
    names = set(re.findall(r"python -m benchmarks ([a-z_]+)", text))
    assert "quick" in names
    assert names <= find_programs().keys()


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(find_programs().keys() - {"page"}))
def test_program_starts_and_rejects_an_unknown_option(name: str) -> None:
    command = [sys.executable, "-m", "benchmarks", name, "--no-such-option"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == USAGE_ERROR
    assert done.stderr.startswith("usage:")
