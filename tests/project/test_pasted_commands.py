"""Runs the marked commands of each document, in order, in an empty directory.

A comment on the line above an `sh` block makes this test run the block:

- `<!-- runs -->`: its commands end, with status 0. `<!-- runs, long -->`: the same, but it takes
  long.
- `<!-- keeps running -->`: its last command goes on while the next blocks run, as in a terminal of
  its own.

A `python` block whose first line is `# NAME.py` is written to that file. A block without a
language, directly below a marked block, is its expected output. No block may need the internet.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.project.house_rules import ROOT
from tests.support.processes import environment
from tests.support.waiting import COME_S, wait_for

BLOCK = re.compile(
    r"^(?:<!-- (?P<mark>[^\n]+) -->\n)?```(?P<kind>\w*)\n(?P<text>.*?)^```$",
    re.DOTALL | re.MULTILINE,
)
RUNS = "runs"
LONG = "runs, long"
KEEPS_RUNNING = "keeps running"


def blocks(page: Path) -> list[re.Match[str]]:
    return list(BLOCK.finditer(page.read_text("utf-8")))


def pages() -> Iterator[object]:
    """Return every page with a marked command. Long pages run with the tutorials."""
    for page in sorted(ROOT.glob("docs/**/*.md")):
        marks = {block["mark"] for block in blocks(page)} - {None}
        assert marks <= {RUNS, LONG, KEEPS_RUNNING}, (
            f"{page.name} has a mark that this test doesn't know: {marks}"
        )
        if marks:
            yield pytest.param(
                page, marks=[] if marks == {RUNS} else pytest.mark.third_party, id=page.stem
            )


@contextlib.contextmanager
def terminal(text: str, directory: Path, output: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run commands in a fresh user's shell, and send Ctrl-C at the end if they still run."""
    env = environment(HOME=str(directory), PATH=f"{directory / 'bin'}:{os.environ['PATH']}")
    env.pop("XDG_DATA_HOME", None)
    env["P2PNODE_LISTEN"] = "/ip4/127.0.0.1/tcp/0"
    with output.open("wb") as out:
        shell = subprocess.Popen(
            ["bash", "-euo", "pipefail", "-c", text],
            cwd=directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=out,
            start_new_session=True,
        )
    try:
        yield shell
    finally:
        if shell.poll() is None:
            os.killpg(shell.pid, signal.SIGINT)
        shell.wait(COME_S)


def test_finds_marked_pages() -> None:
    # pytest would silently skip the test below if the pages moved.
    assert list(pages())


@pytest.mark.long
@pytest.mark.parametrize("page", list(pages()))
def test_marked_commands_work_when_pasted(page: Path, tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    # As in an activated virtual environment.
    for name, arguments in (("p2pnode", "-m p2pnode "), ("python", "")):
        (tmp_path / "bin" / name).write_text(
            f'#!/bin/sh\nexec "{sys.executable}" {arguments}"$@"\n'
        )
        (tmp_path / "bin" / name).chmod(0o755)
    printed = ""
    with contextlib.ExitStack() as terminals:
        for number, block in enumerate(blocks(page)):
            mark, kind, text = block.groups()
            output = tmp_path / f"output{number}"
            if kind == "python" and (name := re.match(r"# (\w+\.py)\b", text)):
                (tmp_path / name[1]).write_text(text, "utf-8")
            elif mark == KEEPS_RUNNING:
                shell = terminals.enter_context(terminal(text, tmp_path, output))
                wait_for(
                    lambda output=output, shell=shell: (
                        output.stat().st_size or shell.poll() is not None
                    ),
                    f"output from {text}",
                )
                assert shell.poll() is None, (
                    f"{page.name}: this ended with status {shell.returncode}:\n{text}"
                )
            elif mark:
                with terminal(text, tmp_path, output) as shell:
                    assert shell.wait(COME_S) == 0, (
                        f"{page.name}: this ended with status {shell.returncode}:\n{text}"
                    )
                printed = output.read_text("utf-8")
            elif not kind and printed:
                assert text in printed, f"{page.name} doesn't match its command's output"
            if not mark:
                printed = ""


def test_no_complete_script_uses_an_undefined_name(tmp_path: Path) -> None:
    """The tutorials themselves run only in the third-party suite."""
    for page in ROOT.glob("docs/**/*.md"):
        for number, block in enumerate(blocks(page)):
            if re.match(r"# \w+\.py\n", block["text"]):
                (tmp_path / f"{page.stem}-{number}.py").write_text(block["text"], "utf-8")
    assert any(tmp_path.glob("training-script-*.py"))
    check = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--select=F821"]
    result = subprocess.run([*check, tmp_path], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
