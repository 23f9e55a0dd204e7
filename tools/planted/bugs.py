"""A planted bug: what to replace where, why that is a bug, and which tests should notice.

A bug's text must occur exactly once, so that a bug whose code has changed is reported instead of
skipped.
"""

import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.project.house_rules import ROOT

BUGS = Path(__file__).with_name("bugs.toml")


class Misplanted(Exception):
    """A bug cannot be planted. The message explains how to fix that."""


@dataclass(frozen=True, slots=True)
class Bug:
    """A small text replacement.

    `tests` are the pytest ids that should fail. `area` is the wider suite to run if they don't.
    """

    name: str
    file: str
    why: str
    text: str
    replacement: str
    tests: tuple[str, ...]
    area: tuple[str, ...] = ()

    def plant(self, tree: Path) -> None:
        """Apply the bug to `tree`. Raises Misplanted."""
        path = tree / self.file
        path.write_text(self.changed(path), "utf-8")

    def changed(self, path: Path) -> str:
        """Return the file's text with the bug applied. Raises Misplanted."""
        if not path.is_file():
            raise Misplanted(
                f"{self.name}: there is no {self.file} any more; say in tools/planted/bugs.toml "
                "where its code went"
            )
        before = path.read_text("utf-8")
        if (times := before.count(self.text)) != 1:
            raise Misplanted(
                f"{self.name}: its text occurs {times} times in {self.file}, not once; fix it in "
                "tools/planted/bugs.toml"
            )
        return before.replace(self.text, self.replacement)


def bugs() -> tuple[Bug, ...]:
    """Return all bugs, in file order."""
    with BUGS.open("rb") as file:
        entries = tomllib.load(file)["bug"]
    return tuple(
        Bug(**{key: tuple(v) if isinstance(v, list) else v for key, v in entry.items()})
        for entry in entries
    )


def copy_tree(target: Path) -> None:
    """Copy the working tree, without generated files."""
    for name in _files():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        # Preserve symbolic links such as `p2pnode/protocols`.
        shutil.copy2(ROOT / name, target / name, follow_symlinks=False)


def _files() -> Iterator[str]:
    """Return the paths that git tracks or would track.

    In an unpacked archive, return all files outside hidden directories and caches.
    """
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    try:
        names = subprocess.run(
            listing, cwd=ROOT, capture_output=True, check=True, text=True
        ).stdout.split("\0")
        bundle = (ROOT / "p2pnode" / "_bundled").rglob("*.py")  # Git ignores it.
        names += [path.relative_to(ROOT).as_posix() for path in bundle]
        yield from (
            name
            for name in names
            if name and ((ROOT / name).is_file() or (ROOT / name).is_symlink())
        )
    except OSError, subprocess.CalledProcessError:
        for path in ROOT.rglob("*"):
            parts = path.relative_to(ROOT).parts
            if (
                (path.is_file() or path.is_symlink())
                and parts[0] not in (".git", ".venv")
                and "__pycache__" not in parts
            ):
                yield "/".join(parts)
