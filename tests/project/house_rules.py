"""Rules of the house as functions: a parsed file in, complaints out.

`test_house_rules.py` runs them over the tree.

Owns the reading of sources and each rule's sentence, which says what to do. Must never import what
it judges: everything is read from the syntax tree, so a broken module can still be named. The idea,
style as a unit test, is TigerBeetle's `tidy.zig`.
"""

from __future__ import annotations

import ast
import gc
import re
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from p2pnode.protocols.modes import MODES

ROOT = Path(__file__).resolve().parents[2]
ROOMS = ("protocols", "p2pnode", "cli", "simulations")
# By links in p2pnode/ they are `p2pnode.protocols` and so on for Python.
LINKED = ("protocols", "cli", "simulations")

# Whatever would let a protocol wait, read a clock, a file, a socket or randomness that isn't its
# own.
IMPURE_MODULES = frozenset(
    {
        "aiofiles",
        "anyio",
        "asyncio",
        "concurrent",
        "ctypes",
        "datetime",
        "fcntl",
        "http",
        "io",
        "logging",
        "mmap",
        "os",
        "multiprocessing",
        "pathlib",
        "queue",
        "random",
        "secrets",
        "select",
        "selectors",
        "shutil",
        "signal",
        "socket",
        "sqlite3",
        "ssl",
        "subprocess",
        "sys",
        "tempfile",
        "threading",
        "time",
        "urllib",
        "uuid",
    }
)
# hash(): differs with PYTHONHASHSEED.
IMPURE_CALLS = frozenset({"open", "print", "input", "breakpoint", "hash"})
CODE_FROM_BYTES = frozenset(
    {"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"}
)
CODE_FROM_TEXT = frozenset({"eval", "exec", "compile", "__import__"})
# A file without them needs no closer look.
CODE_WORDS = re.compile(rf"\b({'|'.join(CODE_FROM_TEXT)}|load|allow_pickle)\b")
# Nor one without any.
MODULE_IN_QUOTES = re.compile(
    r"""["'](protocols|p2pnode|cli|simulations|tests)\.[\w.]+(:\w+)?["']"""
)
TENSOR_FILES = re.compile(r"protocols/(encoding|merging|sparse|spsa)/.*")
LIBP2P_FILES = re.compile(r"p2pnode/(network/libp2p/.*|config/multiaddr\.py)")


@dataclass(frozen=True, slots=True)
class Source:
    """One Python file: its path relative to the repository and its text."""

    path: str
    text: str

    @property
    def tree(self) -> ast.Module:
        return _parsed(self)

    @property
    def nodes(self) -> tuple[ast.AST, ...]:
        """All of the tree, as `ast.walk` gives them.

        Most of it are expressions: who looks for a statement takes those.
        """
        return _walked(self)

    @property
    def statements(self) -> tuple[ast.AST, ...]:
        """Every statement, of functions and classes too, in the order of the file."""
        return _stated(self)

    @property
    def room(self) -> str:
        return self.path.split("/", 1)[0]

    @property
    def module(self) -> str:
        """The dotted name it is imported by: `p2pnode/tasks/__init__.py` is `p2pnode.tasks`."""
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


@cache
def _parsed(source: Source) -> ast.Module:
    gc.disable()
    try:
        return ast.parse(source.text, filename=source.path)
    finally:
        # Trees are kept, and searching them for garbage would take twice as long as parsing.
        gc.freeze()
        gc.enable()


@cache
def _walked(source: Source) -> tuple[ast.AST, ...]:
    return tuple(ast.walk(source.tree))


@cache
def _stated(source: Source) -> tuple[ast.AST, ...]:
    return tuple(_statements_of(source.tree))


def _statements_of(node: ast.AST) -> Iterator[ast.AST]:
    for inner in _blocks(node):
        yield inner
        yield from _statements_of(inner)


def _blocks(node: ast.AST) -> Iterator[ast.AST]:
    """The statements right below a statement."""
    return (
        inner
        for name in ("body", "handlers", "cases", "orelse", "finalbody")
        for inner in getattr(node, name, ())
    )


@cache
def sources(*rooms: str) -> tuple[Source, ...]:
    """Every Python file of these directories, sorted by path."""
    files = sorted(
        path
        for room in rooms
        for path in (ROOT / room).rglob("*.py")
        if "__pycache__" not in path.parts
    )
    return tuple(
        Source(path.relative_to(ROOT).as_posix(), path.read_text("utf-8")) for path in files
    )


@cache
def tracked() -> tuple[str, ...]:
    """Paths git keeps, or, in an unpacked archive, every file that isn't made by a tool."""
    try:
        listed = subprocess.run(
            ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True
        ).stdout
    except (OSError, subprocess.CalledProcessError):
        found = (path.relative_to(ROOT) for path in ROOT.rglob("*") if path.is_file())
        return tuple(
            sorted(
                path.as_posix()
                for path in found
                if not path.parts[0].startswith((".venv", ".git", "."))
            )
        )
    return tuple(name for name in listed.split("\0") if name and (ROOT / name).is_file())


def by_directory(name: str) -> str:
    """A dotted name as its file lies in the tree: `p2pnode.cli.main` is `cli.main`."""
    inner = name.removeprefix("p2pnode.")
    return inner if inner.split(".")[0] in LINKED else name


def imports(source: Source) -> Iterator[tuple[int, str]]:
    """Line and dotted name, by directory, of everything imported anywhere in the file;
    `from a import b` gives `a.b`.
    """
    return ((line, by_directory(name)) for line, name in _written(source))


def bare_names(source: Source) -> Iterator[str]:
    """Imports that would meet a user's own `protocols.py`, `cli.py` or `simulations/`."""
    for line, name in _written(source):
        if name.split(".")[0] in LINKED:
            yield (
                f"{source.path}:{line}: import it as p2pnode.{name}; by its bare name it may be "
                "somebody else's"
            )


@cache
def _written(source: Source) -> tuple[tuple[int, str], ...]:
    return tuple(_read_imports(source))


def _read_imports(source: Source) -> Iterator[tuple[int, str]]:
    package = (
        source.module if source.path.endswith("__init__.py") else source.module.rpartition(".")[0]
    )
    for node in source.statements:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                up = package.split(".")[: len(package.split(".")) - node.level + 1]
                base = ".".join([*up, base]).rstrip(".")
            yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


def _within(name: str, *modules: str) -> bool:
    return any(name == module or name.startswith(module + ".") for module in modules)


def _edge_allowed(source: Source, name: str) -> bool:
    match source.room:
        case "protocols":
            return _within(name, "protocols")
        case "p2pnode":
            return _within(name, "p2pnode", "protocols")
        case "simulations":
            trained = [
                f"p2pnode.training.{module}"
                for module in ("held_out", "local_steps", "personal", "trial", "watchdog")
            ]  # torch alone, no process
            return _within(
                name, "simulations", "protocols", "p2pnode.tasks", "p2pnode.errors", *trained
            )
        case "cli" if source.path == "cli/simulate.py":
            return _within(name, "cli", "p2pnode", "protocols", "simulations")
        case "cli":
            return _within(name, "cli", "p2pnode")
    return True


def wrong_edges(source: Source) -> Iterator[str]:
    """Imports against ARCHITECTURE.md's picture."""
    for line, name in imports(source):
        if _within(name, *ROOMS, "tests") and not _edge_allowed(source, name):
            yield (
                f"{source.path}:{line}: {source.room} must not import {name}; move what both need "
                "to the side both may import"
            )
        if _within(name, "libp2p", "trio", "multiaddr") and not LIBP2P_FILES.fullmatch(source.path):
            yield (
                f"{source.path}:{line}: {name} belongs into p2pnode/network/libp2p/; go through "
                "p2pnode/network/transport.py"
            )
        if (
            source.room == "protocols"
            and _within(name, "torch")
            and not TENSOR_FILES.fullmatch(source.path)
        ):
            yield (
                f"{source.path}:{line}: a core holds no tensor; torch belongs into "
                "protocols/encoding/, merging/, spsa/"
            )


# Rooms in which imports for types and inside functions count too. In the others such imports still
# make two circles: `cli.run` with `cli.renew`, and `simulations.swarm.swarm` with
# `simulations.swarm.attacker`
ALL_IMPORTS = ("protocols", "p2pnode")


def import_circles(files: Iterable[Source]) -> Iterator[str]:
    """Modules that import each other, directly or over others: none can be read, tested or changed
    alone.
    """
    modules = {source.module: source for source in files}
    edges = {name: _imported(source) & modules.keys() - {name} for name, source in modules.items()}
    while free := {name for name, needed in edges.items() if not needed & edges.keys()}:
        edges = {name: needed for name, needed in edges.items() if name not in free}
    while edges:  # each of these imports another of them, so a walk comes back to where it was
        walk = [min(edges)]
        while (
            following := min(edges[walk[-1]] & edges.keys(), default="")
        ) and following not in walk:
            walk.append(following)
        if following:
            circle = [*walk[walk.index(following) :], following]
            yield (
                f"{' imports '.join(circle)}; publish what one needs of the other, or move it to "
                "a module below both"
            )
        edges.pop(walk[-1])


def _imported(source: Source) -> set[str]:
    """Names that a module imports, and the modules that these may be of."""
    top = {node.lineno for node in source.tree.body}
    names = {name for line, name in imports(source) if source.room in ALL_IMPORTS or line in top}
    return names | {name.rpartition(".")[0] for name in names}


@cache
def _mode_packages() -> tuple[str, ...]:
    """Packages of the learning modes."""
    return tuple(sorted({".".join(mode.made_by.split(".")[1:3]) for mode in MODES.values()}))


def named_modes(source: Source) -> Iterator[str]:
    """Whatever ties the core to one way of learning: an import, or a name that speaks of one."""
    if not source.path.startswith("protocols/core/"):
        return
    told = "a core knows modes by their contract alone (protocols/learning_mode.py)"
    for line, name in imports(source):
        if _within(name, *_mode_packages()):
            yield f"{source.path}:{line}: imports {name}; {told}"
    for node in source.nodes:
        name = (
            node.attr
            if isinstance(node, ast.Attribute)
            else node.id
            if isinstance(node, ast.Name)
            else ""
        )
        if any(package.split(".")[-1] in name.lower() for package in _mode_packages()):
            yield f"{source.path}:{node.lineno}: names {name}; {told}"


def impurities(source: Source) -> Iterator[str]:
    """What a sans-IO protocol must not touch. Only `protocols/` is judged."""
    if source.room != "protocols":
        return
    for line, name in imports(source):
        if name.split(".")[0] in IMPURE_MODULES:
            yield (
                f"{source.path}:{line}: {name} is I/O, a clock or global state; take it as an "
                "argument (now, rng, bytes)"
            )
    for node in source.nodes:
        if isinstance(node, ast.AsyncFunctionDef | ast.Await):
            yield (
                f"{source.path}:{node.lineno}: a protocol never waits; return an effect and "
                "handle the event that answers it"
            )
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id in IMPURE_CALLS
        ):
            yield (
                f"{source.path}:{node.lineno}: {node.func.id}() in a protocol; return an effect "
                "or a Report instead"
            )


def code_from_data(source: Source) -> Iterator[str]:
    """Whatever turns bytes from outside into running code."""
    for line, name in imports(source):
        if name.split(".")[0] in CODE_FROM_BYTES or name == "torch.load":
            yield (
                f"{source.path}:{line}: {name} runs code from data; use safetensors or capped "
                "msgpack"
            )
    for node in source.nodes if CODE_WORDS.search(source.text) else ():
        if (
            isinstance(node, ast.Attribute)
            and isinstance(node.value, ast.Name)
            and f"{node.value.id}.{node.attr}" == "torch.load"
        ):
            yield (
                f"{source.path}:{node.lineno}: torch.load can run code from a file; use safetensors"
            )
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id in CODE_FROM_TEXT
        ):
            yield (
                f"{source.path}:{node.lineno}: {node.func.id}() runs code from text; parse the "
                "text instead"
            )
        if (
            isinstance(node, ast.keyword)
            and node.arg == "allow_pickle"
            and not _is_false(node.value)
        ):
            yield (
                f"{source.path}:{node.value.lineno}: allow_pickle runs code from a file; leave it "
                "False"
            )


def _is_false(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and node.value is False


def undocumented(source: Source) -> Iterator[str]:
    """Modules that don't say what they own."""
    if not ast.get_docstring(source.tree) and (source.text.strip() or source.room != "tests"):
        yield f"{source.path}: no module docstring"


def mentions(source: Source) -> Iterator[str]:
    """Dotted module names written as text: `-m` arguments, `module:function` of built-in tasks,
    lazy name tables.
    """
    for node in source.nodes if MODULE_IN_QUOTES.search(source.text) else ():
        if (
            isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and re.fullmatch(r"[\w.]+(:\w+)?", node.value)
        ):
            yield by_directory(node.value.split(":")[0])
