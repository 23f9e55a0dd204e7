"""What `run` and `export` print works if it is pasted."""

import math
import shlex
import shutil
import textwrap
from pathlib import Path

import pytest
import torch
from torch import nn

from p2pnode.errors import ErrorCode
from tests.support.commands import command
from tests.support.errors import printed_code
from tests.support.processes import P2PNODE, ROOT, p2pnode, running
from tests.support.sites import Site
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

LOOPBACK = ("--listen", "/ip4/127.0.0.1/tcp/0", "--set", "mdns=false", "--set", "upnp=false")


def test_the_join_command_names_the_task(tmp_path: Path) -> None:
    shutil.copy(ROOT / "tests/support/tasks.py", tmp_path / "own.py")
    printed = tmp_path / "join.txt"
    creator = ("run", "--task", "own.py:make_task", "--data-dir", "ann", *LOOPBACK)
    printed.touch()
    to_file = ("sh", "-c", 'exec "$@" > join.txt', "sh", *P2PNODE)
    with running(*creator, cwd=tmp_path, command=to_file):
        wait_for(lambda: printed.read_text().endswith("\n"), "the join command")
        words = shlex.split(printed.read_text())
        assert words[:4] == ["p2pnode", "run", "--task", "own.py:make_task"]
        guest = p2pnode("run", *words[4:], "--data-dir", "bob", *LOOPBACK, cwd=tmp_path)
    assert printed_code(guest.stderr) is ErrorCode.MODEL_MISMATCH
    assert "--task" in guest.stderr


def build(*, wrapper: str, is_frozen: bool) -> nn.Module:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 2))
    model[1].weight = model[0].weight
    nn.init.zeros_(model[2].bias).requires_grad_(not is_frozen)
    if wrapper == "layer":
        model[0] = torch.compile(model[0], backend="eager")
    return torch.compile(model, backend="eager") if wrapper == "model" else model


@pytest.mark.parametrize("is_frozen", [False, True], ids=["whole", "partial"])
@pytest.mark.parametrize("wrapper", ["", "model", "layer"])
def test_the_lines_of_export_load_all_weights(
    tmp_path: Path, wrapper: str, is_frozen: bool
) -> None:
    site = Site(tmp_path / "ann")
    with site.join(math.inf, build(wrapper=wrapper, is_frozen=is_frozen)) as swarm:
        site.train(5)
        live = command("export", tmp_path / "live.safetensors", "--data-dir", site.directory)
    saved = command("export", tmp_path / "saved.safetensors", "--data-dir", site.directory)
    checksums = set()
    for printed in (live.stderr.splitlines(), saved.stderr.splitlines()):
        checksums.add(next(line for line in printed if "checksum" in line))
        lines = textwrap.dedent("\n".join(line for line in printed if line.startswith("  ")))
        model = build(wrapper=wrapper, is_frozen=is_frozen)
        exec(lines, {"model": model})
        torch.testing.assert_close(model.state_dict(), swarm.model.state_dict())
        if not wrapper:  # These lines don't fit a compiled model, and must not hide that.
            with pytest.raises((AssertionError, RuntimeError)):
                exec(lines, {"model": build(wrapper="model", is_frozen=is_frozen)})
    assert len(checksums) == 1
