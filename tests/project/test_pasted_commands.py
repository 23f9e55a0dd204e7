"""Runs the marked commands of each document, in order, in an empty directory.

A comment on the line above an `sh` block makes this test run the block:

- `<!-- runs -->`: its commands end, with status 0. `<!-- runs, long -->`: the same, but it takes
  long.
- `<!-- keeps running -->`: its last command goes on while the next blocks run, as in a terminal of
  its own.

A `python` block whose first line is `# NAME.py` is written to that file. A block without a
language, directly below a marked block, is its expected output. No block may need the internet.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from p2pnode.monitoring.client import fetch_status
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


def install(directory: Path) -> None:
    """Provide the commands of an activated virtual environment."""
    (directory / "bin").mkdir(parents=True)
    for name, arguments in (("p2pnode", "-m p2pnode "), ("python", "")):
        path = directory / "bin" / name
        path.write_text(f'#!/bin/sh\nexec "{sys.executable}" {arguments}"$@"\n')
        path.chmod(0o755)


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
    install(tmp_path)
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


@pytest.mark.long
@pytest.mark.parametrize("mode", ["sparse", "models", "modest", "scalars"])
def test_the_tutorials_three_daemons_survive_a_crash_and_export_one_model(
    mode: str, tmp_path: Path
) -> None:
    page = blocks(ROOT / "docs/tutorials/daemons.md")
    shell_blocks = [block["text"] for block in page if block["kind"] == "sh"]
    prepare, create, invite, join, show, restart, finish, export = shell_blocks
    ann, bob, cat = machines = [tmp_path / name for name in ("ann", "bob", "cat")]

    def run(text: str, machine: Path) -> str:
        with terminal(text, machine, machine / "output") as shell:
            assert shell.wait(COME_S) == 0, text
        return (machine / "output").read_text("utf-8")

    def start(text: str, machine: Path) -> subprocess.Popen[bytes]:
        *before, last = text.splitlines()
        run("\n".join(before), machine)
        output = machine / "daemon"
        shell = terminals.enter_context(terminal(last, machine, output))
        wait_for(lambda: output.stat().st_size or shell.poll() is not None, "the daemon's start")
        assert shell.poll() is None, text
        return shell

    def has_learned_with_peers(machine: Path) -> bool:
        status = fetch_status(machine / "node")
        return status.peers == 2 and (status.test_metric or 0) > 0.85

    for machine in machines:
        install(machine)
        for block in page:
            if name := re.match(r"# (\w+\.py)\b", block["text"]):
                (machine / name[1]).write_text(block["text"], "utf-8")
        run(prepare, machine)

    with contextlib.ExitStack() as terminals:
        daemons = {ann: start(create.replace("sparse", mode), ann)}
        run(invite, ann)
        for guest in (bob, cat):
            shutil.copy(ann / "invitation.txt", guest)
            daemons[guest] = start(join.replace("bob", guest.name), guest)
        wait_for(lambda: all(map(has_learned_with_peers, machines)), "a good model")
        assert "accuracy" in run(show, bob)

        os.killpg(daemons[bob].pid, signal.SIGKILL)
        wait_for(lambda: fetch_status(ann / "node").peers == 1, "the loss of a link")
        daemons[bob] = start(restart, bob)
        wait_for(lambda: all(map(has_learned_with_peers, machines)), "the recovery")
        run(finish, ann)
        assert [daemon.wait(COME_S) for daemon in daemons.values()] == [0, 0, 0]

    for machine in machines:
        run(export, machine)
        assert int(re.findall(r"\d+", run("python use_model.py", machine))[0]) > 80
    models = [load_file(machine / "model.safetensors") for machine in machines]
    atol = 0.05 if mode == "models" else 0.0
    torch.testing.assert_close(models[1:], models[:-1], rtol=0, atol=atol)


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
