"""Runs the rules in `house_rules.py`, and checks for dead files, broken links and local paths."""

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.project import house_rules
from tests.project.house_rules import ROOT, SOURCE_DIRS, Source

Rule = Callable[[Source], Iterator[str]]

PRODUCT = house_rules.sources(*SOURCE_DIRS)
TESTS = house_rules.sources("tests")
PRODUCT_RULES = (
    house_rules.mode_references_in_core,
    house_rules.foreign_writes_to_model_state,
    house_rules.side_effects,
    house_rules.unsafe_deserialization,
    house_rules.hidden_file_errors,
    house_rules.tensors_on_the_default_device,
)
GENERAL_RULES = (house_rules.missing_docstring, house_rules.unqualified_imports)


def assert_empty(violations: Iterable[str]) -> None:
    report = "\n".join(violations)
    assert not report, f"\n{report}"


@pytest.mark.parametrize("rule", PRODUCT_RULES, ids=lambda rule: rule.__name__)
def test_product_follows_rule(rule: Rule) -> None:
    assert_empty(violation for source in PRODUCT for violation in rule(source))


@pytest.mark.parametrize("rule", GENERAL_RULES, ids=lambda rule: rule.__name__)
def test_product_and_tests_follow_rule(rule: Rule) -> None:
    assert_empty(violation for source in PRODUCT + TESTS for violation in rule(source))


def test_tests_and_benchmarks_do_not_import_each_other() -> None:
    rule = house_rules.imports_between_tests_and_benchmarks
    sources = TESTS + house_rules.sources("benchmarks")
    assert_empty(violation for source in sources for violation in rule(source))


def test_nothing_imports_a_test_module() -> None:
    rule = house_rules.imports_of_test_modules
    others = house_rules.sources("benchmarks", "examples", "tools", "deploy", ".ci")
    sources = PRODUCT + TESTS + others
    assert_empty(violation for source in sources for violation in rule(source))


@pytest.mark.parametrize(
    ("rule", "path", "text"),
    [
        (house_rules.mode_references_in_core, "protocols/core/a.py", "from ..gossip import mode"),
        (house_rules.mode_references_in_core, "protocols/core/a.py", "self._ledger"),
        (house_rules.foreign_writes_to_model_state, "protocols/a.py", "self._model.age += 1"),
        (house_rules.side_effects, "protocols/a.py", "from time import monotonic"),
        (house_rules.side_effects, "protocols/a/b.py", "import os.path"),
        (house_rules.side_effects, "protocols/a.py", "open('x')"),
        (house_rules.side_effects, "protocols/a.py", "async def f(): ..."),
        (house_rules.unsafe_deserialization, "p2pnode/a.py", "import pickle"),
        (house_rules.unsafe_deserialization, "p2pnode/a.py", "import torch\ntorch.load('x')"),
        (house_rules.unsafe_deserialization, "p2pnode/a.py", "eval('1')"),
        (house_rules.unsafe_deserialization, "p2pnode/a.py", "np.load('x', allow_pickle=True)"),
        (house_rules.hidden_file_errors, "p2pnode/a.py", "(directory / KEY).exists()"),
        (house_rules.tensors_on_the_default_device, "protocols/a.py", "torch.arange(3)"),
        (house_rules.missing_docstring, "p2pnode/a.py", "x = 1"),
        (house_rules.unqualified_imports, "tests/a.py", "import protocols"),
        (house_rules.imports_between_tests_and_benchmarks, "tests/a.py", "import benchmarks.store"),
        (house_rules.imports_between_tests_and_benchmarks, "benchmarks/a.py", "import tests.soak"),
        (house_rules.imports_of_test_modules, "tools/a.py", "from tests.test_b import helper"),
        (house_rules.imports_of_test_modules, "tests/test_a.py", "from . import test_b"),
    ],
)
def test_rule_detects_violation(rule: Rule, path: str, text: str) -> None:
    assert list(rule(Source(path, text)))


def test_no_dead_files() -> None:
    """A product module needs a user in the product or the examples. A test does not count."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    used_by_product = {
        house_rules.directory_name(entry_point.split(":")[0])
        for entry_point in project["scripts"].values()
    }
    for source in PRODUCT + house_rules.sources("examples"):
        used_by_product |= house_rules.referenced_modules(source)
    used_by_tests: set[str] = set()
    for source in TESTS + house_rules.sources("tools"):
        used_by_tests |= house_rules.referenced_modules(source)

    unused = [source for source in PRODUCT if source.module not in used_by_product]
    unused += [source for source in TESTS if source.module not in used_by_tests]
    entry_points = re.compile(
        r".*/(__init__|__main__|conftest)\.py|tests/(.*/)?(test|specimen)_\w+\.py"
    )
    assert_empty(
        f"{source.path}: nothing imports it"
        for source in unused
        if not entry_points.fullmatch(source.path)
    )


def test_relative_links_resolve() -> None:
    broken = []
    for page in (ROOT / name for name in house_rules.tracked() if name.endswith(".md")):
        prose = re.sub(r"```.*?```", "", page.read_text("utf-8"), flags=re.DOTALL)
        for target in re.findall(r"\]\(<?([^)#\s>]+)", prose):
            if not urlsplit(target).scheme and not (page.parent / target).exists():
                broken.append(f"{page.relative_to(ROOT)}: broken link to {target}")
    assert_empty(broken)


def machine_specific_patterns() -> dict[str, str]:
    """Return patterns that only this machine or a package registry would put into a file."""
    local_path = "a path of this machine; write it relative to the repository"
    patterns = {rf"(?<![\w./-]){re.escape(str(ROOT))}\b": local_path}
    home = str(Path.home())
    if home != "/":
        patterns[rf"(?<![\w./-]){re.escape(home)}/"] = "a home directory; write ~ instead"
    standard_roots = {"home", "tmp", "opt", "srv", "usr", "var", "mnt"}
    if len(ROOT.parts) > 2 and ROOT.parts[1] not in standard_roots:
        patterns[rf"(?<![\w.-])/{re.escape(ROOT.parts[1])}/"] = local_path

    registries = [r"pypi[.]org", r"files[.]pythonhosted[.]org", r"download[.]pytorch[.]org"]
    for variable in ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "UV_INDEX_URL"):
        if host := urlsplit(os.environ.get(variable, "")).hostname:
            registries.append(re.escape(host))
    registries.append(r"--(extra-)?index[-]url|--find[-]links")
    patterns["|".join(registries)] = "a package registry; leave that to the user's pip settings"
    return patterns


def test_no_machine_specific_paths_or_registries() -> None:
    patterns = machine_specific_patterns()
    violations = []
    for name in house_rules.tracked():
        try:
            text = (ROOT / name).read_text("utf-8")
        except UnicodeDecodeError:
            continue
        for pattern, description in patterns.items():
            for match in re.finditer(pattern, text):
                line = text.count("\n", 0, match.start()) + 1
                violations.append(f"{name}:{line}: {match.group()!r} is {description}")
    assert_empty(violations)


def test_ci_runs_the_readme_test_command() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    demo_command, test_command = re.findall(r"(?ms)^```sh\n(.*?)\n```", readme)[:2]
    assert "\n" not in demo_command + test_command, "each command must be one line"
    assert demo_command.endswith("p2pnode demo")
    assert "pytest" in test_command

    steps = subprocess.check_output(["bash", ".ci/run", "--list"], cwd=ROOT, text=True)
    assert test_command in steps.splitlines()
    all_steps = subprocess.check_output(
        ["bash", ".ci/run", "--full", "--list"], cwd=ROOT, text=True
    )
    assert test_command in all_steps.splitlines()
    assert ".ci/release" in all_steps  # It runs the demo.


def test_daemon_and_cli_import_no_heavy_library() -> None:
    """Only the training process loads torch, and only the transport loads libp2p."""
    modules = (
        "p2pnode",
        "p2pnode.config.config",
        "p2pnode.monitoring.client",
        "p2pnode.node.node",
        "p2pnode.node.daemon",
        "p2pnode.cli.commands",
    )
    script = (
        "import importlib, sys\n"
        f"for name in {modules}:\n"
        "    importlib.import_module(name)\n"
        "    for heavy in {'torch', 'trio', 'sklearn'}.intersection(sys.modules):\n"
        "        sys.exit(f'importing {name} loads {heavy}; import it where it is needed')"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
