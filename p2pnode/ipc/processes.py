"""Start the other process of a member with the same Python, and the same packages."""

import os
import re
import site
import sys
from importlib.util import find_spec
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode

JOIN_VARIABLE = "P2PNODE_JOIN"
_PACKAGE_ROOT = Path(__file__).resolve().parents[2]


def python_executable() -> str:
    """Return the Python interpreter for child processes.

    Raises:
        ConfigError: This program embeds Python, so `sys.executable` would start the program again.
    """
    name = Path(sys.executable or "").name
    if getattr(sys, "frozen", False) or not re.match("python|pypy|graalpy", name, re.IGNORECASE):
        raise ConfigError(
            f"this program ('{name}') contains its own Python, so it can't start the node",
            "set sys.executable to a Python that has p2pnode, and sys.frozen to False, before "
            "you join",
            code=ErrorCode.TRAINER_UNAVAILABLE,
            subject="sys.executable",
        )
    return sys.executable


def child_environment() -> dict[str, str]:
    """Return an environment with which a child imports the same packages, and no invitation."""
    origins = (
        spec.origin
        for name in ("torch", "typer", "trio")
        if (spec := find_spec(name)) is not None and spec.origin
    )
    directories = dict.fromkeys(
        [str(_PACKAGE_ROOT), *(str(Path(file).parents[1]) for file in origins)]
    )
    site_directories = {*site.getsitepackages(), site.getusersitepackages()}
    # A source tree, or what a program has added to sys.path.
    paths = [directory for directory in directories if directory not in site_directories]
    inherited = {name: value for name, value in os.environ.items() if name != JOIN_VARIABLE}
    return inherited | {
        "PYTHONPATH": os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))
    }
