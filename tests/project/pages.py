"""Finds names in backquotes that a document mentions, but the code lacks."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import PurePosixPath

import p2pnode
from tests.project import house_rules
from tests.project.house_rules import ROOT, SOURCE_DIRS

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
