"""Load a node's settings from a TOML file, `P2PNODE_*` variables and flags.

Later sources override earlier ones, as in Flower and Psyche: defaults, file, environment, flags.
An unknown key is an error that names the place where it was set.
"""

import difflib
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, get_type_hints

from p2pnode.config.config import CODE_KEYS, SETTINGS, Config, config_key, default_data_dir
from p2pnode.config.invitation import find_invitations, find_targets
from p2pnode.config.privacy import EXAMPLE, Private
from p2pnode.config.retired import RETIRED_SETTINGS, check_not_retired
from p2pnode.config.service_links import is_service_link
from p2pnode.config.toml import parse_toml, read_toml
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import CONFIG
from p2pnode.paths import is_file

ENV_PREFIX = "P2PNODE_"
# Not config keys: the built-in tasks' data, the config file's path, and tracebacks in the CLI.
ENV_OTHERS = frozenset({"P2PNODE_DATA", "P2PNODE_CONFIG", "P2PNODE_DEBUG"})
CONFIG_FILE = "config.toml"
ENV_KEPT = frozenset({"P2PNODE_DATA", "P2PNODE_DEBUG"})  # Passed on to child processes.
FIELDS = {config_key(name): name for name in SETTINGS}  # Key to field name.
_PRIVATE_KEYS = {f"private.{field.name}": field.name for field in fields(Private)}


def load(
    flags: Mapping[str, Any] | None = None,
    environ: Mapping[str, str] = os.environ,
    file: Path | None = None,
) -> Config:
    """Return the config that results from all sources.

    Relative paths in a file are relative to that file. All others are relative to the working
    directory.

    Args:
        flags: Values by config key, or by a dotted key such as "private.epsilon". None means that a
            flag was not given.
        environ: The environment variables.
        file: A config file, which must exist. The default is `$P2PNODE_CONFIG`, or else
            `config.toml` in the data directory if there is one.

    Raises:
        ConfigError: A source can't be read, or a setting is unknown or invalid.
    """
    given = _from_flags(flags or {})
    overrides = {FIELDS[key]: value for key, value in (_from_environ(environ) | given).items()}
    _anchor_files(Path(), overrides)
    named_file = file or environ.get("P2PNODE_CONFIG")
    directory = Path(overrides.get("data_dir") or default_data_dir(environ)).expanduser()
    path = Path(named_file or directory / CONFIG_FILE)
    try:
        from_file = _from_file(path) if named_file or is_file(path) else {}
    except OSError as error:  # Permission denied, or the name is too long.
        raise ConfigError(
            f"data directory {directory} can't be used ({error.strerror})",
            "choose another data directory",
            code=ErrorCode.UNUSABLE_DATA_DIR,
            subject="data_dir",
        ) from None
    if (
        not named_file
        and Path(from_file.get("data_dir", directory)).resolve() != directory.resolve()
    ):
        raise ConfigError(
            f"{path}: data_dir differs from the directory of this file",
            "remove the key",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="data_dir",
        )
    from_file.setdefault("data_dir", directory)
    try:
        config = Config(**(from_file | overrides))
        config.check_used(from_file | overrides)  # Includes keys set to their default.
        return config
    except ConfigError as error:
        # The subject may be an entry of a table, such as "private.epsilon".
        subject = f"{error.subject}."
        names = from_file.keys() - overrides.keys()
        if not any(subject.startswith(f"{config_key(name)}.") for name in names):
            raise
        raise ConfigError(f"{path}: {error}", code=error.code, subject=error.subject) from None


def data_directory(
    given: Path | None = None, environ: Mapping[str, str] = os.environ, file: Path | None = None
) -> Path:
    """Return the data directory that `load` would use, even if other settings are invalid.

    Commands for a running node use this, so that a typo in the config can't prevent stopping it.

    Args:
        given: The value of `--data-dir`.
        environ: As for `load`.
        file: As for `load`.
    """
    directory: Any = given or environ.get(f"{ENV_PREFIX}DATA_DIR")
    named_file = file or environ.get("P2PNODE_CONFIG")
    if directory is None and named_file:
        _, document = read_toml(Path(named_file), CONFIG)
        directory = _resolve_paths(Path(named_file), document).get("data_dir")
    return Config(data_dir=directory or default_data_dir(environ)).data_dir


def child_environment() -> dict[str, str]:
    """Return an environment with this process's import path and without the user's node settings.

    It sets PYTHONSAFEPATH, because the working directory may contain a `cli` package of its own.
    """
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(ENV_PREFIX) or name in ENV_KEPT
    }
    return {
        **inherited,
        "PYTHONPATH": os.pathsep.join(path for path in sys.path if path),
        "PYTHONSAFEPATH": "1",
    }


def _field_name(key: str, source: str) -> str:
    """Return the name of the `Config` field for `key`, which was set in `source`."""
    if key in FIELDS:
        return FIELDS[key]
    check_not_retired(key, RETIRED_SETTINGS, source)
    matches = difflib.get_close_matches(key, FIELDS, n=1, cutoff=0.5)
    hint = f"did you mean '{matches[0]}'?" if matches else f"the keys are {', '.join(FIELDS)}"
    raise ConfigError(
        f"{source}: unknown key '{key}'", hint, code=ErrorCode.UNKNOWN_NAME, subject=key
    )


def _from_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the flags that were given, with the entries of `private` in one table."""
    for key in flags:
        if key not in _PRIVATE_KEYS:
            _field_name(key, "flags")  # A misspelled key is an error even without a value.
    given = {key: value for key, value in flags.items() if value is not None}
    entries = {name: given.pop(key) for key, name in _PRIVATE_KEYS.items() if key in given}
    if not entries:
        return given
    if "private" in given:
        raise ConfigError(
            f"both private and private.{min(entries)} are set",
            "put all entries into private",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="private",
        )
    return given | {"private": entries}


def _from_file(path: Path) -> dict[str, Any]:
    text, document = read_toml(path, CONFIG)
    values = {}
    for key, value in _flatten(document):
        values[_field_name(key, _locate(key, path, text))] = value
    return _resolve_paths(path, values)


def _locate(key: str, path: Path, text: str) -> str:
    """Return the file's name, with the number of the line that sets `key` if it can be found."""
    name = re.escape(key.rpartition(".")[2])
    for number, line in enumerate(text.splitlines(), start=1):
        if re.match(rf"\s*\[*\s*[\w.\"']*{name}\b", line):
            return f"{path}, line {number}"
    return str(path)


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield all keys and values, with dotted keys for nested tables."""
    for key, value in table.items():
        if isinstance(value, dict) and value and key != "private":
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


def _resolve_paths(path: Path, values: dict[str, Any]) -> dict[str, Any]:
    """Resolve the relative paths in `values`, which come from the file at `path`."""
    if isinstance(values.get("data_dir"), str) and values["data_dir"]:
        values["data_dir"] = path.parent / Path(values["data_dir"]).expanduser()
    _anchor_files(path.parent, values)
    return values


def _anchor_files(directory: Path, values: dict[str, Any]) -> None:
    """Anchor the files that settings name at `directory`. They may be read from elsewhere."""
    if isinstance(given := values.get("join"), str | list):
        texts = [given] if isinstance(given, str) else given
        values["join"] = [
            f"@{directory / os.path.expanduser(text[1:])}" if str(text).startswith("@") else text
            for text in texts
        ]
    for key in CODE_KEYS:
        if isinstance(values.get(key), str) and ".py:" in values[key]:
            values[key] = str((directory / Path(values[key]).expanduser()).absolute())


def _from_environ(environ: Mapping[str, str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    hints = get_type_hints(Config)
    keys = {key.replace(".", "_"): key for key in FIELDS}
    for variable, text in sorted(environ.items()):
        if (
            not variable.startswith(ENV_PREFIX)
            or variable in ENV_OTHERS
            or is_service_link(variable, environ)
        ):
            continue
        key = variable.removeprefix(ENV_PREFIX).lower()
        key = keys.get(key, key)
        kind = hints[_field_name(key, f"environment variable {variable}")]
        try:
            values[key] = parse(kind, text, key)
        except ValueError as error:
            raise ConfigError(
                f"environment variable {variable} is '{text}', {error}",
                code=ErrorCode.INVALID_VALUE,
                subject=key,
            ) from None
    return values


def assignments(sets: Sequence[str] | None) -> dict[str, Any]:
    """Return the values of `--set` by config key. `load` checks later that the keys exist."""
    hints = {config_key(name): hint for name, hint in get_type_hints(Config).items()}
    values: dict[str, Any] = {}
    for text in sets or ():
        key, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(
                f"--set {text} has no value",
                f"write --set {text}=VALUE",
                code=ErrorCode.INVALID_VALUE,
                subject=key,
            )
        key = key.strip()
        try:
            if key.startswith("private."):
                entry = parse(hints["private"], f"{key.removeprefix('private.')} = {value}")
                values["private"] = values.get("private", {}) | entry
            else:
                values[key] = parse(hints.get(key, str), value.strip(), key)
        except ValueError as error:
            raise ConfigError(
                f"--set {key} is '{value}', {error}", code=ErrorCode.INVALID_VALUE, subject=key
            ) from None
    return values


def parse(kind: Any, text: str, key: str = "") -> Any:
    """Parse one line of text as a value of type `kind`. List items are separated by commas.

    If `key` takes addresses, they may appear anywhere in the text.

    Raises:
        ValueError: The text is invalid. The message is a clause that starts with "which".
    """
    if kind is bool:
        if text.lower() not in ("true", "false", "1", "0", "yes", "no"):
            raise ValueError("which is neither true nor false")
        return text.lower() in ("true", "1", "yes")
    if kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            expected = "a whole number" if kind is int else "a number"
            raise ValueError(f"which is not {expected}") from None
    if kind == Private | None:
        entries = text.strip().removeprefix("{").removesuffix("}")
        try:
            return parse_toml(f"table = {{{entries}}}")["table"]
        except ValueError:
            raise ValueError(f"which is not a table such as {EXAMPLE}") from None
    if kind == tuple[str, ...]:
        if key == "join" and find_invitations(text):
            return find_targets(text)  # The text around an invitation may contain commas.
        return tuple(item.strip() for item in text.split(",") if item.strip())
    return text
