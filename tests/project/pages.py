"""Checks the documents against the code: the package list, and names in backquotes.

`python -m tests.project.pages` regenerates the package list in the code map from the first
paragraph of each package's docstring. Only the top-level package is imported.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import PurePosixPath

import p2pnode
from tests.project import house_rules
from tests.project.house_rules import ROOT, SOURCE_DIRS

CODE_MAP = ROOT / "docs/design/code-map.md"
RENEW = "python -m tests.project.pages"
_BEGIN = f"<!-- packages: written by `{RENEW}` -->\n"
_END = "<!-- end of packages -->\n"
_BETWEEN = re.compile(re.escape(_BEGIN) + ".*?" + re.escape(_END), re.DOTALL)

_WORD = re.compile(r"[A-Za-z_]\w*")
_PROSE = re.compile(r'"""(?s:.*?)"""|#.*')
_CODE = re.compile(r"`([^`]+)`")
_FENCED = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
_PATH = re.compile(
    rf"(?:{'|'.join((*SOURCE_DIRS, 'tests', 'docs', 'examples', 'benchmarks'))})/[\w./*-]*"
)
_MODULE = re.compile(r"p2pnode(\.\w+)+")
_FILE = re.compile(r"\w+\.(py|toml|md)")
_CLASS = re.compile(
    r"^class (\w+)(?:\[[^\]]*\])?(?:\(([^)]*)\))?:.*\n((?:[ \t].*\n|\n)*)", re.MULTILINE
)
_MEMBER = re.compile(r"\b([A-Z]\w*)\.(\w+)")
_EXPRESSION = re.compile(r"[A-Za-z_][\w.]*(\([^`]*\))?")


def package_list() -> str:
    """Return a nested list of the packages, each with the first paragraph of its docstring."""
    lines = []
    for source in house_rules.sources(*SOURCE_DIRS):
        directory = PurePosixPath(source.path)
        if directory.name == "__init__.py":
            about = (ast.get_docstring(source.tree) or "").split("\n\n")[0].replace("\n", " ")
            lines.append(
                f"{'  ' * (len(directory.parts) - 2)}- **`{directory.parent}/`** {about}\n"
            )
    return "".join(lines)


def renewed(page: str) -> str:
    """Return the text of the code map with an up-to-date package list."""
    assert _BETWEEN.search(page), (
        f"the code map has lost the two comments that enclose the packages: {_BEGIN}{_END}"
    )
    return _BETWEEN.sub(lambda _: _BEGIN + "\n" + package_list() + "\n" + _END, page)


@cache
def _names() -> frozenset[str]:
    """Return every word in the sources, outside docstrings and comments."""
    found = {PurePosixPath(path).stem for path in house_rules.tracked()}
    for source in house_rules.sources(*SOURCE_DIRS, "tests", "examples", "benchmarks"):
        found.update(_WORD.findall(_PROSE.sub("", source.text)))
    return frozenset(found)


@cache
def _classes() -> dict[str, tuple[list[str], frozenset[str]]]:
    """Return the bases of each class in the sources, and the words in its body."""
    found: dict[str, tuple[list[str], frozenset[str]]] = {}
    for source in house_rules.sources(*SOURCE_DIRS, "tests"):
        for name, bases, body in _CLASS.findall(_PROSE.sub("", source.text)):
            older = found.get(name, ([], frozenset[str]()))
            found[name] = _WORD.findall(bases) + older[0], frozenset(_WORD.findall(body)) | older[1]
    return found


def _has(kind: str, member: str) -> bool:
    """Return whether a class or its bases may have this member. External classes are unchecked."""
    if kind not in _classes():
        return True
    bases, words = _classes()[kind]
    return member in words or any(
        base in _classes() and base != kind and _has(base, member) for base in bases
    )


def unknown_names(page: str) -> Iterator[str]:
    """Return backquoted paths, modules, files and identifiers that don't exist in the tree."""
    for quoted in (" ".join(code.split()) for code in _CODE.findall(_FENCED.sub("", page))):
        for path in (found.rstrip("./") for found in _PATH.findall(quoted)):
            if not any(ROOT.glob(path)):
                yield path
        if _PATH.match(quoted) or quoted.removeprefix("p2pnode.") in p2pnode.__all__:
            continue
        if _MODULE.fullmatch(quoted):
            file = house_rules.directory_name(quoted).replace(".", "/")
            if not ((ROOT / file).is_dir() or (ROOT / f"{file}.py").is_file()):
                yield quoted
        elif _FILE.fullmatch(quoted):
            if not any(
                path.endswith(f"/{quoted}") or path == quoted for path in house_rules.tracked()
            ):
                yield quoted
        elif _EXPRESSION.fullmatch(quoted):
            yield from (name for name in _names_in(quoted) if name not in _names())
            yield from (
                f"{kind}.{member}"
                for kind, member in _MEMBER.findall(quoted)
                if not _has(kind, member)
            )


def _names_in(expression: str) -> Iterator[str]:
    """Find identifiers that can't be plain words: capitalized, underscored, called or qualified."""
    for name in _WORD.findall(expression):
        called = f"{name}(" in expression or re.search(rf"[A-Z]\w*\.{name}\b", expression)
        if called or "_" in name or name != name.lower():
            yield name


if __name__ == "__main__":
    CODE_MAP.write_text(renewed(CODE_MAP.read_text("utf-8")), "utf-8")
