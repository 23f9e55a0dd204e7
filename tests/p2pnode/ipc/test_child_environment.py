"""A node runs the same copy of p2pnode as its script, whichever copy is installed."""

import os
import site
from pathlib import Path

import pytest

import p2pnode
from p2pnode.ipc.processes import child_environment


def test_a_child_finds_this_package_and_not_its_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)
    package = Path(p2pnode.__file__).resolve().parent
    paths = [*child_environment()["PYTHONPATH"].split(os.pathsep), *site.getsitepackages()]
    assert str(package.parent) in paths
    assert str(package) not in paths  # Its `config` or `tasks` would hide a user's modules.
