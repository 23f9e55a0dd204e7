"""Static checks of the source tree, which `test_house_rules.py` runs.

Each rule takes a source file and yields one message per violation. Rules read syntax trees and
don't import the files that they check, so they can report on a broken module. TigerBeetle's
`tidy.zig` is the model for running such checks as unit tests. The rules for imports between
packages are contracts of import-linter, in pyproject.toml.
"""

import ast
import gc
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, fields
from functools import cache, cached_property
from pathlib import Path

from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.modes import MODES

ROOT = Path(__file__).resolve().parents[2]
SOURCE_DIRS = ("protocols", "p2pnode", "cli", "simulations")
# Symbolic links in p2pnode/ make these importable as `p2pnode.protocols` and so on.
LINKED_DIRS = ("protocols", "cli", "simulations")

# These would let a protocol wait, or read a clock, a file, a socket or global randomness.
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
        "multiprocessing",
        "os",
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
# The result of hash() depends on PYTHONHASHSEED.
IMPURE_CALLS = frozenset({"open", "print", "input", "breakpoint", "hash"})

PICKLE_MODULES = frozenset(
    {"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "joblib", "marshal", "shelve"}
)
EVAL_CALLS = frozenset({"eval", "exec", "compile", "__import__"})
TENSOR_FACTORIES = re.compile(
    r"torch\.(arange|empty|eye|full|linspace|ones|rand|randint|randn|randperm|tensor|zeros)"
)

MODEL_STATE_FIELDS = frozenset(field.name for field in fields(ModelState))
_END = ("end_digest", "has_finished")  # A node has only one of the modes that train.
_LEDGER = ("entries", "logs", "parameters", "has_published", "copy_s", "is_refit", "keeps_links")
MODEL_STATE_OWNERS = {
    "protocols/core/core.py": ("privacy", "pace"),  # The pace only without a `ProgressMode`.
    "protocols/gossip/local_model.py": ("digest", "size", "age", "steps", "sequence"),
    "protocols/gossip/rounds.py": (*_END, "is_apart"),
    "protocols/modest/mode.py": (*_END, "is_apart"),
    "protocols/refit/final_mode.py": ("refit_digest", "keeps_links"),
    "protocols/pausing.py": _END,
    "protocols/rounds/mode.py": (*_END, *_LEDGER, "sends_final_model"),
    "protocols/rounds/planned/mode.py": ("pace", "routes", "satisfied"),
    "protocols/records/running_statistics.py": ("statistics",),
    "protocols/records/setup_mode.py": ("setup_check",),
    "protocols/records/label_mode.py": ("label_check",),
}

# Walking a whole syntax tree is slow, so these patterns select the files that need it.
_MAY_EXECUTE_DATA = re.compile(rf"\b({'|'.join(EVAL_CALLS)}|load|allow_pickle)\b")
_QUOTED_MODULE = re.compile(r"""["']((?:p2pnode|tests|benchmarks)\.[\w.]+)(?::\w+)?["']""")
_TEST_MODULE = re.compile(r"((tests|benchmarks)\.(\w+\.)*)?test_\w+")


@dataclass(frozen=True)
class Source:
    """A Python file.

    Attributes:
        path: Location relative to the repository's root.
        text: The file's content.
    """

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        gc.disable()
        try:
            return ast.parse(self.text, filename=self.path)
        finally:
            gc.freeze()  # Trees are kept, and scanning them for garbage is slower than parsing.
            gc.enable()

    @cached_property
    def nodes(self) -> tuple[ast.AST, ...]:
        return tuple(ast.walk(self.tree))

    @cached_property
    def written_imports(self) -> tuple[tuple[int, str], ...]:
        """Line and absolute name of every import, including lazy ones and those for types.

        `from a import b` gives `a.b`.
        """
        package = self.path.split("/")[:-1]
        found = []
        for node in _statements(self.tree):
            if isinstance(node, ast.Import):
                found += [(node.lineno, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                base = package[: len(package) - node.level + 1] if node.level else []
                if node.module:
                    base = [*base, node.module]
                found += [(node.lineno, ".".join([*base, alias.name])) for alias in node.names]
        return tuple(found)

    @property
    def imports(self) -> list[tuple[int, str]]:
        """Like `written_imports`, with names that follow the directories."""
        return [(line, directory_name(name)) for line, name in self.written_imports]

    @property
    def top_level(self) -> str:
        return self.path.split("/", 1)[0]

    @property
    def module(self) -> str:
        """The dotted name: `p2pnode/tasks/__init__.py` is `p2pnode.tasks`."""
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _statements(node: ast.AST) -> Iterator[ast.AST]:
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for statement in getattr(node, block, ()):
            yield statement
            yield from _statements(statement)


@cache
def _sources_in(directory: str) -> list[Source]:
    paths = (path for path in (ROOT / directory).rglob("*.py") if "_bundled" not in path.parts)
    return [Source(path.relative_to(ROOT).as_posix(), path.read_text("utf-8")) for path in paths]


def sources(*directories: str) -> list[Source]:
    """Return every Python file in these directories, sorted by path."""
    found = [source for directory in directories for source in _sources_in(directory)]
    return sorted(found, key=lambda source: Path(source.path))


@cache
def tracked() -> tuple[str, ...]:
    """Return the files that git tracks or, in an unpacked archive, all that are not hidden."""
    try:
        listing = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    except OSError, subprocess.CalledProcessError:
        names = (path.relative_to(ROOT).as_posix() for path in ROOT.rglob("*") if path.is_file())
        return tuple(sorted(name for name in names if not name.startswith(".")))
    return tuple(name for name in listing.split("\0") if name and (ROOT / name).is_file())


def directory_name(name: str) -> str:
    """Return a dotted name relative to the repository: `p2pnode.cli.main` becomes `cli.main`."""
    inner = name.removeprefix("p2pnode.")
    return inner if inner.split(".")[0] in LINKED_DIRS else name


def referenced_modules(source: Source) -> set[str]:
    """Return the modules that a file may use: by importing them, or by naming them in a string."""
    imported = {name for _, name in source.imports}
    parents = {name.rpartition(".")[0] for name in imported}
    quoted = {directory_name(name) for name in _QUOTED_MODULE.findall(source.text)}
    return (imported | parents | quoted) - {source.module}


def _is_within(name: str, *modules: str) -> bool:
    return any(name == module or name.startswith(f"{module}.") for module in modules)


def imports_between_tests_and_benchmarks(source: Source) -> Iterator[str]:
    """Find imports that would make a change to tests/ break benchmarks/, or the reverse."""
    other = "tests" if source.top_level == "benchmarks" else "benchmarks"
    for line, name in source.imports:
        if _is_within(name, other) and not _is_within(name, "tests.virtual"):  # The shared lab.
            yield f"{source.path}:{line}: {source.top_level} must not import {name}"


def imports_of_test_modules(source: Source) -> Iterator[str]:
    """Find uses of another `test_*.py`: an import, or a string such as a task's location."""
    remedy = "move what is shared to tests/support/ or to a module beside the tests"
    for name in sorted(referenced_modules(source)):
        if _TEST_MODULE.fullmatch(name):
            yield f"{source.path}: uses the test module {name}; {remedy}"


def unqualified_imports(source: Source) -> Iterator[str]:
    """Find imports that would clash with a user's `protocols.py`, `cli.py` or `simulations/`."""
    for line, name in source.written_imports:
        if name.split(".")[0] in LINKED_DIRS:
            yield f"{source.path}:{line}: import {name} as p2pnode.{name}"


def mode_references_in_core(source: Source) -> Iterator[str]:
    """Find imports and names that tie the core to one learning mode."""
    if not source.path.startswith("protocols/core/"):
        return
    mode_packages = {mode.implementation.split(".")[2] for mode in MODES.values()}
    mode_packages |= {"ledger", "replication"}  # The parts of the mode in `rounds`.
    # The roster, which belongs to the core, has records too.
    words = mode_packages - {"records"} | {"presence", "progress"}
    remedy = "the core uses modes only through `LearningMode`"
    for line, name in source.imports:
        if _is_within(name, *(f"protocols.{package}" for package in mode_packages)):
            yield f"{source.path}:{line}: imports {name}; {remedy}"
    for node in source.nodes:
        match node:
            case ast.Attribute(attr=name) | ast.Name(id=name):
                if any(word in name.lower() for word in words):
                    yield f"{source.path}:{node.lineno}: refers to {name}; {remedy}"


def foreign_writes_to_model_state(source: Source) -> Iterator[str]:
    """Find a field of `ModelState` that a module sets although it is not the field's owner."""
    if source.top_level != "protocols":
        return
    for node in source.nodes:
        match node:
            case ast.Attribute(
                value=ast.Name(id="model") | ast.Attribute(attr="model" | "_model"),
                attr=name,
                ctx=ast.Store(),
            ) if name in MODEL_STATE_FIELDS:
                if name not in MODEL_STATE_OWNERS.get(source.path, ()):
                    yield f"{source.path}:{node.lineno}: sets ModelState.{name}; ask its owner"


def side_effects(source: Source) -> Iterator[str]:
    """Find I/O, waiting, clocks and global state in `protocols/`."""
    if source.top_level != "protocols":
        return
    for line, name in source.imports:
        if name.split(".")[0] in IMPURE_MODULES:
            yield f"{source.path}:{line}: imports {name}; pass time, randomness and bytes instead"
    for node in source.nodes:
        match node:
            case ast.AsyncFunctionDef() | ast.Await():
                yield f"{source.path}:{node.lineno}: waits; return an effect instead"
            case ast.Call(func=ast.Name(id=name)) if name in IMPURE_CALLS:
                yield f"{source.path}:{node.lineno}: calls {name}(); return an effect instead"


def unsafe_deserialization(source: Source) -> Iterator[str]:
    """Find anything that can turn data into running code."""
    remedy = "can run code from data; use safetensors or size-limited msgpack"
    for line, name in source.imports:
        if name.split(".")[0] in PICKLE_MODULES or name == "torch.load":
            yield f"{source.path}:{line}: {name} {remedy}"
    if not _MAY_EXECUTE_DATA.search(source.text):
        return
    for node in source.nodes:
        match node:
            case ast.Attribute(value=ast.Name(id="torch"), attr="load"):
                yield f"{source.path}:{node.lineno}: torch.load {remedy}"
            case ast.Call(func=ast.Name(id=name)) if name in EVAL_CALLS:
                yield f"{source.path}:{node.lineno}: {name}() {remedy}"
            case ast.keyword(arg="allow_pickle") if ast.unparse(node.value) != "False":
                yield f"{source.path}:{node.lineno}: allow_pickle {remedy}"


def hidden_file_errors(source: Source) -> Iterator[str]:
    """Find the methods of `Path` that take a failing disk for a missing file."""
    for match in re.finditer(r"(?<!os\.path)(?<!`Path)\.(exists|is_file)\b", source.text):
        line = source.text.count("\n", 0, match.start()) + 1
        yield f"{source.path}:{line}: Path.{match[1]} hides errors; use p2pnode.paths.{match[1]}"


def tensors_on_the_default_device(source: Source) -> Iterator[str]:
    """Find new tensors that would follow a user's `torch.set_default_device`."""
    if "recipes" in Path(source.path).parts or source.top_level == "simulations":
        return
    for node in ast.walk(source.tree):
        is_new = isinstance(node, ast.Call) and TENSOR_FACTORIES.fullmatch(ast.unparse(node.func))
        if is_new and not any(each.arg == "device" for each in node.keywords):
            yield f"{source.path}:{node.lineno}: pass device="


def missing_docstring(source: Source) -> Iterator[str]:
    """Find modules without a docstring. Empty files in `tests/` need none."""
    is_empty_test_package = source.top_level == "tests" and not source.text.strip()
    if not is_empty_test_package and not ast.get_docstring(source.tree):
        yield f"{source.path}: has no module docstring"
