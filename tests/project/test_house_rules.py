"""The house rules as a test: import directions, banned names, sizes, dead files, links, and the
commands people paste.

Owns which rule is held where; the rules themselves are functions in `house_rules.py`. Must never be
loosened to let something through: change the code, or change the rule on purpose and say why in
docs/decisions/.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.project import house_rules
from tests.project.house_rules import ROOMS, ROOT, Source

SHIPPED = house_rules.sources(*ROOMS)
ALL = house_rules.sources(*ROOMS, "tests")


def nothing_in(complaints: Iterable[str]) -> None:
    """Fail with every complaint, one a line."""
    found = list(complaints)
    assert not found, "\n" + "\n".join(found)


@pytest.mark.parametrize(
    "rule",
    [
        house_rules.wrong_edges,
        house_rules.named_modes,
        house_rules.impurities,
        house_rules.code_from_data,
    ],
    ids=lambda rule: rule.__name__,
)
def test_shipped_code_keeps_the_rule(rule: Callable[[Source], Iterator[str]]) -> None:
    nothing_in(chain.from_iterable(map(rule, SHIPPED)))


@pytest.mark.parametrize(
    "rule",
    [house_rules.undocumented, house_rules.bare_names],
    ids=lambda rule: rule.__name__,
)
def test_all_code_keeps_the_rule(rule: Callable[[Source], Iterator[str]]) -> None:
    nothing_in(chain.from_iterable(map(rule, ALL)))


@pytest.mark.parametrize(
    ("rule", "path", "text"),
    [
        (
            house_rules.wrong_edges,
            "protocols/a.py",
            "def f():\n    from p2pnode.config.config import Config",
        ),
        (house_rules.wrong_edges, "p2pnode/a.py", "import p2pnode.simulations.environment.world"),
        (house_rules.wrong_edges, "p2pnode/a.py", "from cli import main"),
        (house_rules.wrong_edges, "simulations/a.py", "from p2pnode import Node"),
        (house_rules.wrong_edges, "simulations/a.py", "from p2pnode.node.node import Node"),
        (
            house_rules.wrong_edges,
            "cli/run.py",
            "from p2pnode.simulations.environment import world",
        ),
        (house_rules.wrong_edges, "p2pnode/node/node.py", "import trio"),
        (house_rules.wrong_edges, "protocols/core/core.py", "import torch"),
        (
            house_rules.named_modes,
            "protocols/core/a.py",
            "from p2pnode.protocols.gossip.mode import GossipMode",
        ),
        (house_rules.named_modes, "protocols/core/a.py", "def f(self):\n    return self._ledger"),
        (house_rules.impurities, "protocols/a.py", "from time import monotonic"),
        (house_rules.impurities, "protocols/a/b.py", "import os.path"),
        (house_rules.impurities, "protocols/a.py", "open('x')"),
        (house_rules.impurities, "protocols/a.py", "async def f(): ..."),
        (house_rules.code_from_data, "p2pnode/a.py", "import pickle"),
        (house_rules.code_from_data, "p2pnode/a.py", "import torch\ntorch.load('x')"),
        (house_rules.code_from_data, "p2pnode/a.py", "eval('1')"),
        (house_rules.code_from_data, "p2pnode/a.py", "np.load('x', allow_pickle=True)"),
        (house_rules.undocumented, "p2pnode/a.py", "x = 1"),
        (house_rules.bare_names, "tests/a.py", "import protocols"),
    ],
)
def test_each_rule_can_fail(rule: Callable[[Source], Iterator[str]], path: str, text: str) -> None:
    assert list(rule(Source(path, text)))


def test_no_modules_import_each_other() -> None:
    nothing_in(house_rules.import_circles(SHIPPED))


@pytest.mark.parametrize(
    "back",
    [
        "from p2pnode.node.a import A",
        "from p2pnode.node import a",
        "if TYPE_CHECKING:\n    from p2pnode.node.a import A",
        "def f():\n    import p2pnode.node.a",
    ],
)
def test_circles_are_found(back: str) -> None:
    first = Source("p2pnode/node/a.py", "from p2pnode.node.b import B")
    between = Source(
        "p2pnode/node/b.py", "from p2pnode.node.c import C\nfrom p2pnode.node.d import D"
    )
    [found] = house_rules.import_circles(
        [first, between, Source("p2pnode/node/c.py", back), Source("p2pnode/node/d.py", "")]
    )
    assert found.startswith(
        "p2pnode.node.a imports p2pnode.node.b imports p2pnode.node.c imports p2pnode.node.a;"
    )


def test_the_rules_allow_what_design_allows() -> None:
    fine = [
        Source(
            "simulations/a.py",
            "from p2pnode.tasks.task import Task\nfrom protocols.core.core import Core",
        ),
        Source("cli/simulate.py", "from p2pnode.simulations.environment import world"),
        Source(
            "p2pnode/network/libp2p/host/trio_thread.py", "import trio\nfrom libp2p import new_host"
        ),
        Source(
            "protocols/merging/mean.py", "import torch\nfrom protocols.errors import RemoteError"
        ),
        Source("p2pnode/a.py", "import time\nmodel.eval()\nre.compile('x')"),
    ]
    rules = (house_rules.wrong_edges, house_rules.impurities, house_rules.code_from_data)
    nothing_in(complaint for source in fine for rule in rules for complaint in rule(source))


def test_no_dead_files() -> None:
    """Shipped code is used by shipped code or by an example (a test alone keeps nothing alive);
    helpers of tests by tests.
    """
    with (ROOT / "pyproject.toml").open("rb") as file:
        entry_points = {
            house_rules.by_directory(value.split(":")[0])
            for value in tomllib.load(file)["project"]["scripts"].values()
        }
    by_shipped = entry_points.union(
        *(
            _reached(source) - {source.module}
            for source in (*SHIPPED, *house_rules.sources("examples"))
        )
    )
    by_tests = set().union(
        *(_reached(source) - {source.module} for source in house_rules.sources("tests"))
    )
    starts_itself = re.compile(r".*/(__init__|__main__|conftest)\.py|tests/(.*/)?test_\w+\.py")
    dead = [
        source.path
        for source in ALL
        if not starts_itself.fullmatch(source.path)
        and source.module not in (by_tests if source.room == "tests" else by_shipped)
    ]
    nothing_in(f"{path}: nothing imports it; wire it up or delete it" for path in dead)


def _reached(source: Source) -> set[str]:
    """Modules that `source` imports, whole or a name of, or writes down as text."""
    names = {name for _, name in house_rules.imports(source)}
    return names | {name.rpartition(".")[0] for name in names} | set(house_rules.mentions(source))


def test_relative_links_lead_somewhere() -> None:
    broken = []
    for name in (name for name in house_rules.tracked() if name.endswith(".md")):
        text = re.sub(r"```.*?```", "", (ROOT / name).read_text("utf-8"), flags=re.DOTALL)
        for target in re.findall(r"\]\(<?([^)#\s>]+)", text):
            if not urlsplit(target).scheme and not (ROOT / name).parent.joinpath(target).exists():
                broken.append(
                    f"{name}: link to {target}, which isn't there; fix the link or write the page"
                )
    nothing_in(broken)


def _machine_words() -> dict[str, str]:
    """Texts that only this machine, or a package registry, would put into a file, and what to do
    about them.
    """
    words = {
        rf"(?<![\w./-]){re.escape(str(ROOT))}\b": "a path of this machine; write it relative to the repository"
    }
    home = str(Path.home())
    if home != "/":
        words[rf"(?<![\w./-]){re.escape(home)}/"] = "a home directory; write ~ or a relative path"
    if len(ROOT.parts) > 2 and ROOT.parts[1] not in {
        "home",
        "tmp",
        "opt",
        "srv",
        "usr",
        "var",
        "mnt",
    }:
        words[rf"(?<![\w.-])/{re.escape(ROOT.parts[1])}/"] = (
            "a path of this machine; write it relative to the repository"
        )
    hosts = {
        urlsplit(os.environ.get(name, "")).hostname
        for name in ("PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "UV_INDEX_URL")
    }
    registries = [
        r"pypi[.]org",
        r"files[.]pythonhosted[.]org",
        r"download[.]pytorch[.]org",
        *(re.escape(h) for h in hosts if h),
    ]
    words["|".join(registries)] = (
        "a package registry's host; name the package, pip knows where it lives"
    )
    words[r"--(extra-)?index[-]url|--find[-]links"] = (
        "a package registry; leave the choice to the user's pip configuration"
    )
    return words


def test_no_path_or_registry_of_this_machine() -> None:
    found = []
    words = _machine_words()
    for name in house_rules.tracked():
        try:
            text = (ROOT / name).read_text("utf-8")
        except UnicodeDecodeError:
            continue
        for pattern, advice in words.items():
            for match in re.finditer(pattern, text):
                line = text.count("\n", 0, match.start()) + 1
                found.append(f"{name}:{line}: {match.group()!r} is {advice}")
    nothing_in(found)


def test_ci_runs_the_commands_of_the_readme() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    commands = re.findall(
        r"^```(?:sh|bash|console)?\n(.*?)^```", readme, flags=re.DOTALL | re.MULTILINE
    )
    assert len(commands) >= 2, "README.md opens with two fenced commands: try it, and test it"
    first, second = (command.strip() for command in commands[:2])
    assert "p2pnode demo" in first, (
        f"README's first command is the main job, so it ends in `p2pnode demo`, not {first!r}"
    )
    assert "pytest" in second, (
        f"README's second command runs the tests, so it calls pytest; not {second!r}"
    )
    planned = subprocess.run(
        ["bash", ".ci/run", "--list"], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout
    assert second in planned, (
        "`.ci/run --list` must contain README's second command verbatim:\n"
        f"{second}\n"
        "but it plans:\n"
        f"{planned}"
    )
    assert "p2pnode demo" in planned, "`.ci/run` must run the main job, `p2pnode demo --json`"


def test_starts_fast() -> None:
    """Neither the daemon nor `p2pnode status` may load torch; libp2p comes with the transport that
    is really used.
    """
    light = (
        "p2pnode",
        "p2pnode.config.config",
        "p2pnode.node.control",
        "p2pnode.node.node",
        "p2pnode.node.daemon",
        "p2pnode.cli.verbs",
    )
    code = (
        "import importlib, sys\n"
        f"for name in {light}:\n"
        "    importlib.import_module(name)\n"
        "    for heavy in {'torch', 'libp2p', 'trio', 'sklearn'}.intersection(sys.modules):\n"
        "        print(f'`import {name}` loads {heavy}')"
    )
    loaded = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True
    ).stdout.strip()
    assert not loaded, f"{loaded.splitlines()[0]}; import it inside the function that needs it"
