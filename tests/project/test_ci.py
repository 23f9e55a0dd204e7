"""`.ci/run --since` selects tests by what has changed. These tests read its `--list`."""

import shlex
import shutil
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from tests.project.house_rules import ROOT

COPIED = (".ci/run", ".ci/changes.py", "README.md", "pyproject.toml")
FILES = (
    "protocols/sparse/stride.py",
    "tests/protocols/sparse/test_stride.py",
    "tests/protocols/wire/test_codec.py",
    "tests/p2pnode/network/test_proxy.py",
    "tests/p2pnode/node/test_daemon.py",
    "tests/p2pnode/loop/test_swarm.py",
    "tests/p2pnode/test_paths.py",
    "tests/cli/test_argv.py",
)


def git(checkout: Path, *arguments: str) -> None:
    settings = ("-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")
    subprocess.run(["git", *settings, *arguments], cwd=checkout, check=True, capture_output=True)


def edit(checkout: Path, *names: str) -> None:
    for name in names:
        (checkout / name).parent.mkdir(parents=True, exist_ok=True)
        with (checkout / name).open("a") as file:
            file.write("# A change.\n")


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    (tmp_path / ".ci").mkdir()
    for name in COPIED:
        shutil.copy(ROOT / name, tmp_path / name)
    edit(tmp_path, *FILES)
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "commit", "-m", "first")
    return tmp_path


def listing(checkout: Path, *options: str) -> list[str]:
    command = ["bash", ".ci/run", "--list", *options]
    return subprocess.check_output(command, cwd=checkout, text=True).splitlines()


def long_tests(steps: list[str]) -> list[str]:
    """Return the paths whose long tests run."""
    words = [word for step in steps if "-n 3" in step for word in shlex.split(step)]
    return [
        word for flag, word in pairwise(words) if word.startswith("tests/") and flag != "--ignore"
    ]


def ignored(steps: list[str]) -> set[str]:
    words = [word for step in steps for word in step.split()]
    return {word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")}


def test_the_core_gets_its_long_tests_and_the_slow_tests_of_all_layers(checkout: Path) -> None:
    edit(checkout, "protocols/sparse/stride.py", "docs/design/learning.md")
    git(checkout, "commit", "--all", "-m", "second")
    steps = listing(checkout, "--since", "HEAD~")
    assert long_tests(steps) == ["tests/protocols/sparse"]
    assert ignored(steps) == set()
    assert ".ci/release" not in steps


def test_a_change_skips_only_the_layers_below_it(checkout: Path) -> None:
    edit(checkout, "p2pnode/loop/methods/new.py")
    steps = listing(checkout, "--since", "HEAD")
    assert long_tests(steps) == ["tests/p2pnode/loop"]
    below = {"tests/p2pnode/network", "tests/p2pnode/test_paths.py", "tests/protocols"}
    assert ignored(steps) == below


@pytest.mark.parametrize(
    ("name", "tests"),
    [
        ("p2pnode/paths.py", "tests/p2pnode/test_paths.py"),
        ("cli/main.py", "tests/cli"),
        ("tests/protocols/wire/test_codec.py", "tests/protocols/wire/test_codec.py"),
        ("tests/protocols/wire/conftest.py", "tests/protocols/wire"),
    ],
)
def test_a_file_selects_its_tests(checkout: Path, name: str, tests: str) -> None:
    edit(checkout, name)
    steps = listing(checkout, "--since", "HEAD")
    assert long_tests(steps) == [tests]
    assert not any(Path(tests).is_relative_to(path) for path in ignored(steps))


def test_a_moved_file_counts_in_both_places_and_a_deleted_test_in_none(checkout: Path) -> None:
    git(checkout, "mv", "protocols/sparse", "protocols/wire")
    git(checkout, "rm", "tests/cli/test_argv.py")
    steps = listing(checkout, "--since", "HEAD")
    assert long_tests(steps) == ["tests/protocols/sparse", "tests/protocols/wire"]


@pytest.mark.parametrize(
    ("name", "is_packaging"),
    [
        ("pyproject.toml", True),
        ("deploy/bundle/bundling.py", True),
        ("tests/support/swarm.py", False),
        ("p2pnode/__init__.py", False),
        ("unknown.cfg", False),
    ],
)
def test_a_file_outside_the_layers_gets_the_default_suite(
    checkout: Path, name: str, is_packaging: bool
) -> None:
    edit(checkout, name)
    expected = listing(checkout) + [".ci/release"] * is_packaging
    assert listing(checkout, "--since", "HEAD") == expected


def test_the_fast_checks_always_run(checkout: Path) -> None:
    steps = listing(checkout, "--since", "HEAD")
    assert steps[:-1] == listing(checkout)[:-1]


@pytest.mark.parametrize(
    "options", [["--since"], ["--since", "unknown"], ["--since", "HEAD", "--full"]]
)
def test_refuses_wrong_options(checkout: Path, options: list[str]) -> None:
    with pytest.raises(subprocess.CalledProcessError):
        listing(checkout, *options)
