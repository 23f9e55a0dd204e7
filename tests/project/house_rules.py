"""Rules of the house as functions: a parsed file in, complaints out. `test_house_rules.py` runs them over the tree.

Owns the reading of sources and each rule's sentence, which says what to do. Must never import what it judges: everything is
read from the syntax tree, so a broken module can still be named. The idea, style as a unit test, is TigerBeetle's `tidy.zig`.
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
LINKED = ("protocols", "cli", "simulations")  # by links in p2pnode/ they are `p2pnode.protocols` and so on for Python

DOCUMENTED = ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
QUESTION_WORDS = frozenset(
    {
        *("who", "whom", "whose", "whoever", "what", "whatever", "whether", "which", "how"),
        *("where", "wherever", "when", "why"),
    }
)
ARTICLES = frozenset({"a", "an", "the", "return", "of"})
FUNCTION_LINES_MAX = 70  # what one reads without scrolling
FILE_LINES_MAX = 600  # an idea stays in one file: a cap of 400 had cut several in two

# Whatever would let a protocol wait, read a clock, a file, a socket or randomness that isn't its own.
IMPURE_MODULES = frozenset(
    {
        *("aiofiles", "anyio", "asyncio", "concurrent", "ctypes", "datetime", "fcntl", "http", "io", "logging", "mmap", "os"),
        *("multiprocessing", "pathlib", "queue", "random", "secrets", "select", "selectors", "shutil", "signal", "socket"),
        *("sqlite3", "ssl", "subprocess", "sys", "tempfile", "threading", "time", "urllib", "uuid"),
    }
)
IMPURE_CALLS = frozenset({"open", "print", "input", "breakpoint", "hash"})  # hash(): differs with PYTHONHASHSEED
CODE_FROM_BYTES = frozenset({"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"})
CODE_FROM_TEXT = frozenset({"eval", "exec", "compile", "__import__"})
CODE_WORDS = re.compile(rf"\b({'|'.join(CODE_FROM_TEXT)}|load|allow_pickle)\b")  # a file without them needs no closer look
MODULE_IN_QUOTES = re.compile(r"""["'](protocols|p2pnode|cli|simulations|tests)\.[\w.]+(:\w+)?["']""")  # nor one without any
TENSOR_FILES = re.compile(r"protocols/(encoding|merging|sparse|spsa)/.*")
LIBP2P_FILES = re.compile(r"p2pnode/(libp2p/.*|config/multiaddr\.py)")

# Packages, the lowest first: each imports only from lines above its own. What lies at the top of a room goes by the room's name.
FLOORS = (
    (
        "protocols.errors",
        "protocols.records",
        "protocols.registry",
        "protocols.modes",
        "p2pnode.errors",
        "p2pnode.web",
        "simulations.errors",
    ),
    ("protocols.encoding", "protocols.modes", "p2pnode.private"),
    ("protocols.wire", "protocols.merging"),
    ("protocols.api", "protocols.spsa", "p2pnode.config"),
    (
        "protocols.membership",
        "protocols.sparse",
        "protocols.transfer",
        "p2pnode.integrations",
        "p2pnode.tasks",
        "p2pnode.transport",
    ),
    ("protocols.learning_mode",),
    (
        "protocols.gossip",
        "protocols.ledger",
        "protocols.presence",
        "p2pnode.discovery",
        "p2pnode.libp2p.host",
        "p2pnode.storage",
        "simulations.attacks",
        "simulations.environment",
    ),
    ("protocols.modest",),
    (
        "protocols.core",
        "p2pnode.access",
        "p2pnode.control",
        "p2pnode.history",
        "p2pnode.libp2p.links",
        "p2pnode.training",
        "simulations.scenarios",
    ),
    ("p2pnode.libp2p.services", "simulations.training"),
    ("p2pnode.libp2p", "simulations.swarm"),
    ("p2pnode.node", "p2pnode.doctor", "simulations.faults"),
    ("p2pnode.daemon", "p2pnode.dashboard", "p2pnode.own_loop", "p2pnode.bench", "simulations"),
    ("p2pnode.integrations.lightning", "p2pnode.integrations.transformers", "p2pnode.tuning"),
    ("cli",),
    ("p2pnode",),
)
_FLOOR_OF = {package: floor for floor, packages in enumerate(FLOORS) for package in packages}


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
        """All of the tree, as `ast.walk` gives them. Most of it are expressions: who looks for a statement takes those."""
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
        gc.freeze()  # trees are kept, and searching them for garbage would take twice as long as parsing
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
    return (inner for name in ("body", "handlers", "cases", "orelse", "finalbody") for inner in getattr(node, name, ()))


@cache
def sources(*rooms: str) -> tuple[Source, ...]:
    """Every Python file of these folders, sorted by path."""
    files = sorted(path for room in rooms for path in (ROOT / room).rglob("*.py") if "__pycache__" not in path.parts)
    return tuple(Source(path.relative_to(ROOT).as_posix(), path.read_text("utf-8")) for path in files)


@cache
def tracked() -> tuple[str, ...]:
    """Paths git keeps, or, in an unpacked archive, every file that isn't made by a tool."""
    try:
        listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, check=True, text=True).stdout
    except (OSError, subprocess.CalledProcessError):
        found = (path.relative_to(ROOT) for path in ROOT.rglob("*") if path.is_file())
        return tuple(sorted(path.as_posix() for path in found if not path.parts[0].startswith((".venv", ".git", "."))))
    return tuple(name for name in listed.split("\0") if name and (ROOT / name).is_file())


def by_folder(name: str) -> str:
    """A dotted name as its file lies in the tree: `p2pnode.cli.main` is `cli.main`."""
    inner = name.removeprefix("p2pnode.")
    return inner if inner.split(".")[0] in LINKED else name


def imports(source: Source) -> Iterator[tuple[int, str]]:
    """Line and dotted name, by folder, of everything imported anywhere in the file; `from a import b` gives `a.b`."""
    return ((line, by_folder(name)) for line, name in _written(source))


def bare_names(source: Source) -> Iterator[str]:
    """Imports that would meet a user's own `protocols.py`, `cli.py` or `simulations/`."""
    for line, name in _written(source):
        if name.split(".")[0] in LINKED:
            yield f"{source.path}:{line}: import it as p2pnode.{name}; by its bare name it may be somebody else's"


@cache
def _written(source: Source) -> tuple[tuple[int, str], ...]:
    return tuple(_read_imports(source))


def _read_imports(source: Source) -> Iterator[tuple[int, str]]:
    package = source.module if source.path.endswith("__init__.py") else source.module.rpartition(".")[0]
    for node in source.statements:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                up = package.split(".")[: len(package.split(".")) - node.level + 1]
                base = ".".join([*up, base]).rstrip(".")
            yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


def _runtime_imports(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Imports that happen when the code runs, lazy ones too: all but those under `if TYPE_CHECKING`."""
    for node in _blocks(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)
        elif not (isinstance(node, ast.If) and "TYPE_CHECKING" in (getattr(node.test, "id", ""), getattr(node.test, "attr", ""))):
            yield from _runtime_imports(node)


def _package(name: str) -> str:
    """The entry of `FLOORS` that a dotted name belongs to, '' if there is none."""
    parts = name.split(".")
    return next((one for count in range(len(parts), 0, -1) if (one := ".".join(parts[:count])) in _FLOOR_OF), "")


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
                f"p2pnode.training.{module}" for module in ("held_out", "local_steps", "personal", "trial", "watchdog")
            ]  # torch alone, no process
            return _within(name, "simulations", "protocols", "p2pnode.tasks", "p2pnode.errors", *trained)
        case "cli" if source.path == "cli/simulate.py":
            return _within(name, "cli", "p2pnode", "protocols", "simulations")
        case "cli":
            return _within(name, "cli", "p2pnode")
    return True


def wrong_edges(source: Source) -> Iterator[str]:
    """Imports against ARCHITECTURE.md's picture."""
    for line, name in imports(source):
        if _within(name, *ROOMS, "tests") and not _edge_allowed(source, name):
            yield f"{source.path}:{line}: {source.room} must not import {name}; move what both need to the side both may import"
        if _within(name, "libp2p", "trio", "multiaddr") and not LIBP2P_FILES.fullmatch(source.path):
            yield f"{source.path}:{line}: {name} belongs into p2pnode/libp2p/; go through p2pnode/transport/interface.py"
        if source.room == "protocols" and _within(name, "torch") and not TENSOR_FILES.fullmatch(source.path):
            yield f"{source.path}:{line}: a core holds no tensor; torch belongs into protocols/encoding/, merging/, spsa/"


def wrong_floors(source: Source) -> Iterator[str]:
    """Imports from a package that isn't below the importing one: the way to circles."""
    here = _package(source.module)
    for line, name in ((line, by_folder(name)) for line, name in _runtime_imports(source.tree)):
        there = _package(name)
        if name.split(".")[0] in ROOMS and here != there and _FLOOR_OF.get(here, 0) <= _FLOOR_OF.get(there, 0):
            yield f"{source.path}:{line}: {here} must not import {there}, which isn't below it in FLOORS; hand it in"


# Rooms in which imports for types and inside functions count too. In the others such imports still make two circles:
# `cli.run` with `cli.renew`, and `simulations.swarm.swarm` with `simulations.swarm.liar`
ALL_IMPORTS = ("protocols", "p2pnode")


def import_circles(files: Iterable[Source]) -> Iterator[str]:
    """Modules that import each other, directly or over others: none can be read, tested or changed alone."""
    modules = {source.module: source for source in files}
    edges = {name: _imported(source) & modules.keys() - {name} for name, source in modules.items()}
    while free := {name for name, needed in edges.items() if not needed & edges.keys()}:
        edges = {name: needed for name, needed in edges.items() if name not in free}
    while edges:  # each of these imports another of them, so a walk comes back to where it was
        walk = [min(edges)]
        while (following := min(edges[walk[-1]] & edges.keys(), default="")) and following not in walk:
            walk.append(following)
        if following:
            circle = [*walk[walk.index(following) :], following]
            yield f"{' imports '.join(circle)}; hand in what one needs of the other, or move it to a module below both"
        edges.pop(walk[-1])


def _imported(source: Source) -> set[str]:
    """Names that a module imports, and the modules that these may be of."""
    top = {node.lineno for node in source.tree.body}
    names = {name for line, name in imports(source) if source.room in ALL_IMPORTS or line in top}
    return names | {name.rpartition(".")[0] for name in names}


@cache
def _mode_packages() -> tuple[str, ...]:
    """Packages of the learning modes."""
    return tuple(sorted({_package(mode.made_by.removeprefix("p2pnode.").partition(":")[0]) for mode in MODES.values()}))


def named_modes(source: Source) -> Iterator[str]:
    """Whatever ties the core to one way of learning: an import, or a name that speaks of one."""
    if not source.path.startswith("protocols/core/"):
        return
    told = "a core knows modes by their contract alone (protocols/learning_mode.py)"
    for line, name in imports(source):
        if _within(name, *_mode_packages()):
            yield f"{source.path}:{line}: imports {name}; {told}"
    for node in source.nodes:
        name = node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""
        if any(package.split(".")[-1] in name.lower() for package in _mode_packages()):
            yield f"{source.path}:{node.lineno}: names {name}; {told}"


def impurities(source: Source) -> Iterator[str]:
    """What a sans-IO protocol must not touch. Only `protocols/` is judged."""
    if source.room != "protocols":
        return
    for line, name in imports(source):
        if name.split(".")[0] in IMPURE_MODULES:
            yield f"{source.path}:{line}: {name} is I/O, a clock or global state; take it as an argument (now, rng, bytes)"
    for node in source.nodes:
        if isinstance(node, ast.AsyncFunctionDef | ast.Await):
            yield f"{source.path}:{node.lineno}: a protocol never waits; return an effect and handle the event that answers it"
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in IMPURE_CALLS:
            yield f"{source.path}:{node.lineno}: {node.func.id}() in a protocol; return an effect or a Report instead"


def code_from_data(source: Source) -> Iterator[str]:
    """Whatever turns bytes from outside into running code."""
    for line, name in imports(source):
        if name.split(".")[0] in CODE_FROM_BYTES or name == "torch.load":
            yield f"{source.path}:{line}: {name} runs code from data; use safetensors or capped msgpack"
    for node in source.nodes if CODE_WORDS.search(source.text) else ():
        if (
            isinstance(node, ast.Attribute)
            and isinstance(node.value, ast.Name)
            and f"{node.value.id}.{node.attr}" == "torch.load"
        ):
            yield f"{source.path}:{node.lineno}: torch.load can run code from a file; use safetensors"
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in CODE_FROM_TEXT:
            yield f"{source.path}:{node.lineno}: {node.func.id}() runs code from text; parse the text instead"
        if isinstance(node, ast.keyword) and node.arg == "allow_pickle" and not _is_false(node.value):
            yield f"{source.path}:{node.value.lineno}: allow_pickle runs code from a file; leave it False"


def _is_false(node: ast.expr) -> bool:
    return isinstance(node, ast.Constant) and node.value is False


def oversize(source: Source) -> Iterator[str]:
    """Functions and files too long to be held in one head."""
    lines = source.text.count("\n")
    if lines > FILE_LINES_MAX:
        yield f"{source.path}: {lines} lines, at most {FILE_LINES_MAX}; split it by what its parts own"
    for node in source.statements:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > FUNCTION_LINES_MAX:
                where = f"{source.path}:{node.lineno}: {node.name}"
                yield f"{where} has {length} lines, at most {FUNCTION_LINES_MAX}; take a step out of it"


def undocumented(source: Source) -> Iterator[str]:
    """Modules that don't say what they own."""
    if not ast.get_docstring(source.tree) and (source.text.strip() or source.room != "tests"):
        yield f"{source.path}: no module docstring; open with what it owns, what it must never do, where the idea is from"


def vague_docstrings(source: Source) -> Iterator[str]:
    """Docstrings that begin with a question word, or say no more than the name."""
    for node in source.nodes if source.room != "tests" else ():
        if isinstance(node, DOCUMENTED) and (text := ast.get_docstring(node)):
            name = getattr(node, "name", "")
            words = [word.lower() for word in re.findall(r"\w+", text)]
            where = f"{source.path}:{getattr(node, 'lineno', 1)}: {name}"
            if words[0] in QUESTION_WORDS:
                yield f"{where}: '{words[0]}' begins its docstring; begin with a verb, or with the field's noun for what it is"
            if {*words} - ARTICLES <= {word for part in name.split("_") for word in (part.lower(), f"{part.lower()}s")}:
                yield f"{where}: the docstring only repeats the name; say what the name doesn't, or leave it out"


def mentions(source: Source) -> Iterator[str]:
    """Dotted module names written as text: `-m` arguments, `module:function` of built-in tasks, lazy name tables."""
    for node in source.nodes if MODULE_IN_QUOTES.search(source.text) else ():
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and re.fullmatch(r"[\w.]+(:\w+)?", node.value):
            yield by_folder(node.value.split(":")[0])
