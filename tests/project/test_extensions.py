"""Adds each example in examples/extensions to a copy of the tree, and runs its contract test.

Each example's docstring has three numbered steps:

1. "Copy this file to `PATH`."
2. "Add it to `LIST` in `FILE`:", and the entry as an indented block. The test writes it below the
   line `LIST = {`.
3. "Run its contract test: `python -m pytest FILES -k NAME`". A contract test runs over every entry
   of the list, and has the entry's name in its ids.

All examples are added to one copy, and one process runs all contract tests there. A new example
needs no change here, but a link in CONTRIBUTING.md.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import pytest

from tests.project import house_rules
from tests.project.house_rules import ROOT, SOURCE_DIRS, Source

DIRECTORY = ROOT / "examples" / "extensions"
TEST_S_MAX = 280  # For all examples together. pytest's timeout is 300 s.
RULES: tuple[Callable[[Source], Iterator[str]], ...] = (
    house_rules.forbidden_imports,
    house_rules.side_effects,
    house_rules.unsafe_deserialization,
    house_rules.missing_docstring,
    house_rules.unqualified_imports,
)
STEPS = re.compile(
    r"^1\. Copy this file to `(?P<path>[^`]+)`\.\n"
    r"2\. Add it to `(?P<registry>\w+)` in `(?P<file>[^`]+)`:\n\n"
    r"(?P<entry>(?: {4}.*\n)+)\n"
    r"3\. Run its contract test:\s+`python -m pytest (?P<tests>[^`]+) -k (?P<name>[^` ]+)`$",
    re.MULTILINE,
)


@dataclass(frozen=True, slots=True)
class Example:
    """A file of `DIRECTORY`, and the three steps of its docstring."""

    source: Path
    path: str
    registry: str
    file: str
    entry: str
    tests: tuple[str, ...]
    name: str  # selects the example in a contract test


def examples() -> list[Example]:
    """Return all examples, by name."""
    return [_example(source) for source in sorted(DIRECTORY.glob("*.py"))]


def _example(source: Path) -> Example:
    steps = STEPS.search(ast.get_docstring(ast.parse(source.read_text("utf-8"))) or "")
    assert steps, (
        f"{source.name}: its docstring must have the three steps that {Path(__file__).name} "
        "describes"
    )
    return Example(
        source,
        *steps.group("path", "registry", "file", "entry"),
        tuple(steps["tests"].split()),
        steps["name"],
    )


def listed(text: str, example: Example) -> str:
    """Return the `text` of a registry's file with the example's entry.

    Fails unless the registry begins there exactly once.
    """
    begins = list(re.finditer(rf"^{example.registry}\b.*= \{{\n", text, re.MULTILINE))
    assert len(begins) == 1, (
        f"{example.source.name}: `{example.registry} = {{` is {len(begins)} times in {example.file}"
    )
    return text[: begins[0].end()] + example.entry + text[begins[0].end() :]


def add(example: Example, tree: Path) -> list[Path]:
    """Take steps 1 and 2 in a copy of the tree. Return the files that are new or changed."""
    new = tree / example.path
    registry = tree / example.file
    assert not new.exists(), f"{example.source.name} is copied to {example.path}, which exists"
    shutil.copy(example.source, new)
    registry.write_text(listed(registry.read_text("utf-8"), example), "utf-8")
    return [new, registry]


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Make a writable copy of what the tests import, with bytecode to avoid recompiling."""
    copy = tmp_path_factory.mktemp("extensions")
    for directory in (*SOURCE_DIRS, "tests", "examples", "benchmarks"):
        shutil.copytree(
            ROOT / directory,
            copy / directory,
            symlinks=True,
            ignore=shutil.ignore_patterns("node_modules"),
        )
    shutil.copy(ROOT / "pyproject.toml", copy)
    return copy


def run_in(tree: Path, *command: str) -> subprocess.CompletedProcess[str]:
    """Run a Python module so that it and its children import p2pnode from the copy."""
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")} | {
        "PYTHONPATH": str(tree)
    }
    return subprocess.run(
        [sys.executable, "-m", *command],
        cwd=tree,
        env=env,
        capture_output=True,
        text=True,
        timeout=TEST_S_MAX,
        check=False,
    )


@pytest.mark.long
def test_every_example_passes_its_contract_test(tree: Path) -> None:
    shown = examples()
    touched = sorted(
        {str(path.relative_to(tree)) for example in shown for path in add(example, tree)}
    )
    sources = [Source(path, (tree / path).read_text("utf-8")) for path in touched]
    complaints = list(chain.from_iterable(rule(source) for source in sources for rule in RULES))
    assert not complaints, "\n".join(complaints)
    for command in ("check", "format --check"):
        judged = run_in(tree, "ruff", *command.split(), "--no-cache", *touched)
        assert judged.returncode == 0, judged.stdout + judged.stderr

    files = sorted({path for example in shown for path in example.tests})
    selected = " or ".join(example.name for example in shown)
    tested = run_in(
        tree, "pytest", "-v", "--tb=short", "-p", "no:cacheprovider", *files, "-k", selected
    )
    assert tested.returncode == 0, (
        f"pytest {' '.join(files)} -k '{selected}'\n{tested.stdout[-20_000:]}{tested.stderr}"
    )
    passed = re.findall(r"^(tests/.*) PASSED", tested.stdout, re.MULTILINE)
    for example in shown:
        matching = [
            test
            for test in passed
            if test.startswith(example.tests) and example.name.lower() in test.lower()
        ]
        assert matching, (
            f"{example.source.name}: no test of {example.tests} ran for {example.name}; is it in "
            "the registry?"
        )


def test_every_example_can_be_added_and_found() -> None:
    """The quick part of the test above: no example is run."""
    contributing = (ROOT / "CONTRIBUTING.md").read_text("utf-8")
    shown = examples()
    assert shown, f"no example is in {DIRECTORY}"
    for example in shown:
        assert not (ROOT / example.path).exists(), (
            f"{example.source.name} is copied to {example.path}, which exists"
        )
        assert (ROOT / example.path).parent.is_dir()
        assert all((ROOT / path).exists() for path in example.tests), (
            f"{example.source.name} names a test that isn't there"
        )
        ast.parse(listed((ROOT / example.file).read_text("utf-8"), example))
        link = f"]({example.source.relative_to(ROOT).as_posix()})"
        assert link in contributing, f"CONTRIBUTING.md has no link to {example.source.name}"


def test_outdated_entry_is_reported() -> None:
    """This shows that the tests above can fail."""
    example = Example(
        DIRECTORY / "x.py", "a/x.py", "ALL", "a/all.py", '    "x": "a.x:X",\n', ("tests",), "x"
    )
    assert listed('ALL: Mapping[str, str] = {\n    "y": "",\n}\n', example) == (
        'ALL: Mapping[str, str] = {\n    "x": "a.x:X",\n    "y": "",\n}\n'
    )
    for text in ("ALLOWED = {\n}\n", "ALL = {\n}\nALL = {\n}\n"):
        with pytest.raises(AssertionError, match=r"x.py: `ALL = {` is [02] times in a/all.py"):
            listed(text, example)
