"""p2pnode is a single import package, so it can't clash with a user's `protocols` or `cli`."""

import os
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.project import house_rules

THEIRS = {
    "protocols.py": "scans = ['t1', 't2', 'flair']\n",
    "cli.py": "raise SystemExit('a script, not to be imported')\n",
    "simulations/__init__.py": "classes = 3\n",
    "task.py": """
from protocols import scans
from simulations import classes

from p2pnode import Shard


def make_task(shard: Shard) -> int:
    return min(len(scans), classes)
""",
    "main.py": """
import protocols, simulations
from p2pnode import Shard
from p2pnode.cli.main import main
from p2pnode.simulations.environment.world import World
from p2pnode.tasks.loading import load_task

print(protocols.__file__, simulations.__file__, load_task("task.py:make_task")(Shard()))
""",
}


def test_user_modules_may_share_names_with_subpackages(tmp_path: Path) -> None:
    for name, text in THEIRS.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text, "utf-8")
    done = subprocess.run(
        [sys.executable, "main.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert done.stdout.split() == [
        str(tmp_path / "protocols.py"),
        str(tmp_path / "simulations/__init__.py"),
        "3",
    ], done.stderr


def test_install_adds_one_top_level_name() -> None:
    with (house_rules.ROOT / "pyproject.toml").open("rb") as file:
        wheel = tomllib.load(file)["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert wheel["packages"] == ["p2pnode"]
    links = {
        name: os.readlink(house_rules.ROOT / "p2pnode" / name) for name in house_rules.LINKED_DIRS
    }
    assert links == {name: f"../{name}" for name in house_rules.LINKED_DIRS}, (
        "relative, so that a clone may lie anywhere"
    )
