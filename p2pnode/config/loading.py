"""Sources of the settings: a TOML file, `P2PNODE_*` variables and flags; later sources override
earlier ones.

Owns the names of file and variables, how text becomes a value, and the commented file that
`p2pnode init` writes. Never guesses: an unknown key is a `ConfigError` of one sentence that names
its place.

Precedence as in flower and psyche: defaults < file < environment < flags.
"""

from __future__ import annotations

import difflib
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any, get_type_hints

from p2pnode.config.config import Config, default_data_dir, key_of
from p2pnode.config.invitation import pasted
from p2pnode.config.privacy import EXAMPLE, Private
from p2pnode.errors import ConfigError

ENV_PREFIX = "P2PNODE_"
# no keys: image data of the built-in tasks; the config file's path; tracebacks of the command line
ENV_OTHERS = frozenset({"P2PNODE_DATA", "P2PNODE_CONFIG", "P2PNODE_DEBUG"})
# Kubernetes sets these for a service that is called "p2pnode"
_ENV_SERVICE_LINK = re.compile(r"P2PNODE_(SERVICE_(HOST|PORT)\w*|PORT(_\d+_(TCP|UDP)\w*)?)")
FILE_BYTES_MAX = 1 << 20  # a larger config file is a mistake
CONFIG_FILE = "config.toml"
ENV_KEPT = frozenset({"P2PNODE_DATA", "P2PNODE_DEBUG"})  # for processes that this program starts
FIELDS = {key_of(f.name): f.name for f in fields(Config)}  # by key


def load(
    flags: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] = os.environ,
    file: Path | None = None,
) -> Config:
    """Return the config from file, environment and flags (a flag that is None was not given).

    `file` (else `$P2PNODE_CONFIG`) must exist; without it `config.toml` of the data directory is
    read if it exists. Relative paths in a file are relative to the file, others to the working
    directory. Raises ConfigError.
    """
    above = _from_environ(environ) | {k: v for k, v in (flags or {}).items() if v is not None}
    above = {_field(key, "flags"): value for key, value in above.items()}
    _place_files(Path(), above)
    named = file or environ.get("P2PNODE_CONFIG")
    directory = Path(above.get("data_dir") or default_data_dir(environ)).expanduser()
    path = Path(named or directory / CONFIG_FILE)
    try:
        below = _from_file(path) if named or path.is_file() else {}
    except OSError as error:  # no right to read the directory, or a name that is too long
        raise ConfigError(
            f"data directory {directory} can't be used ({error.strerror}); choose another with "
            "--data-dir"
        ) from None
    if not named and Path(below.get("data_dir", directory)).resolve() != directory.resolve():
        raise ConfigError(
            f"{path}: data_dir names another directory than the one the file is in; remove the "
            "key or use --config"
        )
    below.setdefault("data_dir", directory)
    try:
        config = Config(**(below | above))
        config.check_used(below | above)  # also keys that are set to their default
        return config
    except ConfigError as error:
        source = (
            f"{path}: "
            if any(str(error).startswith(key_of(key)) and key not in above for key in below)
            else ""
        )
        raise ConfigError(f"{source}{error}") from None


def data_directory(
    given: Path | None = None, environ: Mapping[str, str] = os.environ, file: Path | None = None
) -> Path:
    """Return the data directory that `load` finds, even if other settings are wrong.

    `given`: by a flag.

    For commands to a running node: a typo in the config must not keep a person from stopping it.
    Raises ConfigError.
    """
    found: Any = given or environ.get(f"{ENV_PREFIX}DATA_DIR")
    named = file or environ.get("P2PNODE_CONFIG")
    if found is None and named:
        found = _absolute(Path(named), _parsed(Path(named))[1]).get("data_dir")
    return Config(data_dir=found or default_data_dir(environ)).data_dir


def child_environment() -> dict[str, str]:
    """Return the environment for a child process: no settings of the user's own daemon, and the
    import paths of this process.

    PYTHONSAFEPATH: the directory in which a person types `p2pnode demo` may contain a `cli` of its
    own.
    """
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(ENV_PREFIX) or name in ENV_KEPT
    }
    return {
        **kept,
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
        "PYTHONSAFEPATH": "1",
    }


def _field(key: str, where: str) -> str:
    """Return the field of `Config` that a key names. Raises ConfigError for an unknown key."""
    if key in FIELDS:
        return FIELDS[key]
    near = difflib.get_close_matches(key, FIELDS, n=1, cutoff=0.5)
    hint = f"did you mean '{near[0]}'?" if near else f"the keys are {', '.join(FIELDS)}"
    raise ConfigError(f"{where}: unknown key '{key}'; {hint}")


def _from_file(path: Path) -> dict[str, Any]:
    text, values = _parsed(path)
    found = {}
    for key, value in _flat(values):
        last = re.escape(key.rpartition(".")[2])
        line = next(
            (
                n
                for n, row in enumerate(text.splitlines(), 1)
                if re.match(rf"\s*\[*\s*[\w.\"']*{last}\b", row)
            ),
            0,
        )
        found[_field(key, f"{path}, line {line}" if line else str(path))] = value
    return _absolute(path, found)


def _flat(values: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, Any]]:
    """Yield all keys and values; keys in tables get the table's name and a dot before them."""
    for key, value in values.items():
        yield from (
            _flat(value, f"{before}{key}.")
            if isinstance(value, dict) and value and key != "private"
            else [(before + key, value)]
        )


def _parsed(path: Path) -> tuple[str, dict[str, Any]]:
    """Return a file's text and its parsed content. Raises ConfigError."""
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise ConfigError(
                f"{path} is larger than a config file can be; name another with --config"
            )
        text = path.read_text(encoding="utf-8-sig")  # Windows writes a byte order mark
        return text, tomllib.loads(text)
    except OSError as error:
        raise ConfigError(
            f"config file {path} can't be read ({error.strerror}); name another with --config"
        ) from None
    except UnicodeDecodeError:
        raise ConfigError(f"{path} isn't UTF-8 text; save it again with that encoding") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            f"{path} is no TOML: {error}; texts stand in 'quotes', those of several lines in "
            "'''three'''"
        ) from None


def _absolute(path: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Return the values of the file `path`, with its relative paths resolved."""
    if isinstance(values.get("data_dir"), str) and values["data_dir"]:
        values["data_dir"] = path.parent / Path(values["data_dir"]).expanduser()
    _place_files(path.parent, values)
    return values


def _place_files(directory: Path, values: dict[str, Any]) -> None:
    """Make the files that `task` and `join` name relative to `directory`: they may be read from
    another working directory.
    """
    if isinstance(given := values.get("join"), str | list):
        texts = [given] if isinstance(given, str) else given
        values["join"] = [
            f"@{directory / os.path.expanduser(text[1:])}" if str(text).startswith("@") else text
            for text in texts
        ]
    if isinstance(values.get("task"), str) and ".py:" in values["task"]:
        values["task"] = str((directory / Path(values["task"]).expanduser()).absolute())


def _from_environ(environ: Mapping[str, str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    hints = get_type_hints(Config)
    keys = {key.replace(".", "_"): key for key in FIELDS}
    for variable, text in sorted(environ.items()):
        if (
            not variable.startswith(ENV_PREFIX)
            or variable in ENV_OTHERS
            or _ENV_SERVICE_LINK.fullmatch(variable)
        ):
            continue
        key = variable.removeprefix(ENV_PREFIX).lower()
        key = keys.get(key, key)
        kind = hints[_field(key, f"environment variable {variable}")]
        try:
            values[key] = parse(kind, text)
        except ValueError as error:
            raise ConfigError(f"environment variable {variable} is '{text}', {error}") from None
    return values


def parse(kind: Any, text: str) -> Any:
    """Return a value of type `kind` from one line of text; lists are separated by commas.

    Raises ValueError with a hint.
    """
    if kind is bool:
        if text.lower() not in ("true", "false", "1", "0", "yes", "no"):
            raise ValueError("which is neither true nor false")
        return text.lower() in ("true", "1", "yes")
    if kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            raise ValueError(
                "which is no whole number" if kind is int else "which is no number"
            ) from None
    if kind == Private | None:
        try:
            return tomllib.loads(f"table = {{{text.strip().removeprefix('{').removesuffix('}')}}}")[
                "table"
            ]
        except tomllib.TOMLDecodeError:
            raise ValueError(f"which is no table such as {EXAMPLE}") from None
    if kind == tuple[str, ...]:
        items = tuple(item.strip() for item in text.split(",") if item.strip())
        found = pasted(text)  # the text around an invitation may have commas
        return (*found, *(item for item in items if item.startswith("/"))) if found else items
    return text
