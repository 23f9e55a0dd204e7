"""Short hashes of data and of source code. Comments, docstrings and layout don't change them."""

import ast
import hashlib
import json
import tomllib
from functools import cache
from importlib.metadata import version
from pathlib import Path

from benchmarks import ROOT

DIGITS = 12


def digest(*parts: object) -> str:
    """Return a hash of plain data."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:DIGITS]


def code_digest(*patterns: str, root: Path = ROOT) -> str:
    """Return a hash of the code in the files that match some glob patterns.

    Raises:
        FileNotFoundError: A pattern matches nothing, so that no change could be noticed.
    """
    codes: list[str] = []
    for pattern in patterns:
        paths = sorted(root.glob(pattern))
        if not paths:
            raise FileNotFoundError(f"no file matches {pattern}")
        codes += map(code_of, paths)
    return digest(*codes)


def code_of(path: Path) -> str:
    """Return the text of a file, without what only people read."""
    text = path.read_text("utf-8")
    match path.suffix:
        case ".py":
            return _python_code(text)
        case ".toml":
            return json.dumps(tomllib.loads(text))
        case _:
            return " ".join(
                word for line in text.splitlines() for word in line.partition("#")[0].split()
            )


def numeric_libraries() -> str:
    """Return the installed releases of torch and NumPy. A CPU build equals a CUDA build."""
    return " ".join(version(name).partition("+")[0] for name in ("torch", "numpy"))


@cache
def _python_code(text: str) -> str:
    return ast.unparse(_WithoutDocstrings().visit(ast.parse(text)))


class _WithoutDocstrings(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.Expr | None:
        return None if isinstance(node.value, ast.Constant) else node
