"""Print which tests the changes since a commit call for, as shell variables for `.ci/run --since`.

The layers are those that `lint-imports` enforces: no layer imports one above it, so a change
can't affect the layers below it. A file that belongs to no layer may affect everything.
This runs before anything is installed, so it needs only the standard library.
"""

import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path

TESTS = Path("tests")
PACKAGING = (
    *("pyproject.toml", "constraints.txt", ".python-version", ".gitignore", "LICENSE"),
    *("deploy/bundle/*", ".ci/release", ".ci/check_*.py"),
)
# The tests of files outside the layers, beside those that always run. The first match applies.
OTHER_TESTS = {
    "docs/tutorials/*": ["tests/project/test_tutorials.py"],
    "*.md": [],
    "docs/*": [],
    "benchmarks/*.py": ["benchmarks/tests"],
    "benchmarks/*": [],
    "tests/golden/stories/*": ["tests/p2pnode/test_stories.py"],
    "tests/golden/*.txt": [],
    "tests/fuzzer/regressions.toml": ["tests/fuzzer/test_seeds.py"],
}


def changed_files(commit: str) -> list[Path]:
    """Return what differs from a commit, including uncommitted and untracked files."""
    listings = (
        ["git", "diff", "-z", "--name-only", "--no-renames", commit, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    names = "".join(subprocess.check_output(command, text=True) for command in listings)
    return [Path(name) for name in names.split("\0") if name]


def layer_heights() -> dict[str, int]:
    """Return the height of each package or module of p2pnode. The core has 0."""
    project = tomllib.loads(Path("pyproject.toml").read_text("utf-8"))
    contracts = project["tool"]["importlinter"]["contracts"]
    [lines] = (each["layers"] for each in contracts if each.get("containers") == ["p2pnode"])
    return {
        name.strip(): height
        for height, line in enumerate(reversed(lines))
        for name in line.split("|")
    }


def layer_of(file: Path) -> tuple[str, list[str]]:
    """Return the would-be layer of a source or a test file, and the directories within it."""
    parts = file.parts[1:] if file.is_relative_to(TESTS) else file.parts
    name, *rest = parts[1:] if parts[0] == "p2pnode" else parts
    return name.removeprefix("test_").removesuffix(".py"), rest[:-1]


def tests_of(layer: str) -> Path:
    """Return the directory or the file with a layer's tests, which may not exist."""
    directories = (TESTS / layer, TESTS / "p2pnode" / layer)
    return next(filter(Path.is_dir, directories), TESTS / "p2pnode" / f"test_{layer}.py")


def own_tests(file: Path, heights: dict[str, int]) -> list[Path] | None:
    """Return the tests that are closest to a file, or None if it may affect any test."""
    layer, directories = layer_of(file)
    if file.match("test_*.py"):
        return [file]
    for pattern, tests in OTHER_TESTS.items():
        if fnmatchcase(file.as_posix(), pattern):
            return list(map(Path, tests))
    if layer not in heights:
        return None
    closest = tests_of(layer).joinpath(*directories)
    while closest != tests_of(layer) and not closest.is_dir():
        closest = closest.parent
    return [closest]


def variables(files: list[Path]) -> dict[str, str]:
    """Return the values that `.ci/run` reads."""
    heights = layer_heights()
    selections = [own_tests(file, heights) for file in files]
    own = {path for tests in selections for path in tests or [] if path.exists()}
    outermost = (path for path in own if own.isdisjoint(path.parents))
    layers = {layer_of(file)[0] for file in files} & heights.keys()
    lowest = min((heights[layer] for layer in layers), default=len(heights))
    below = (tests_of(layer) for layer in heights if heights[layer] < lowest)
    is_packaging = any(fnmatchcase(file.as_posix(), each) for file in files for each in PACKAGING)
    return {
        "own_tests": _words(map(str, outermost)),
        "without_lower_layers": _words(f"--ignore={path}" for path in below if path.exists()),
        "affects_everything": str(None in selections).lower(),
        "affects_packaging": str(is_packaging).lower(),
    }


def _words(words: Iterable[str]) -> str:
    return shlex.join(sorted(words))


if __name__ == "__main__":
    for name, value in variables(changed_files(sys.argv[1])).items():
        print(f"{name}={shlex.quote(value)}")
