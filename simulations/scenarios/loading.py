"""Load scenarios from TOML files, and apply overrides from the command line."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterable
from dataclasses import fields
from pathlib import Path

from p2pnode.config.config import modes_using
from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.protocols.modes import LEARNING_MODES
from p2pnode.simulations.scenarios.keys import Values, convert
from p2pnode.simulations.scenarios.random_faults import draw_faults
from p2pnode.simulations.scenarios.scenario import DEFAULT_MODE, Scenario

SHIPPED = Path(__file__).parent
REGRESSIONS = SHIPPED / "regressions.toml"  # Seeds that once failed; not a scenario.


def load(source: str, changes: Iterable[str] = (), seed: int | None = None) -> Scenario:
    """Load a scenario.

    Args:
        source: Path of a TOML file, or the name of a shipped scenario.
        changes: Overrides of the form `key=value`. They also override drawn faults.
        seed: Overrides the scenario's seed.

    Raises:
        ConfigError: The file can't be read, or a key is invalid or has no effect.
    """
    path = _find(source)
    values = _read(path)
    values.pop("sweep", None)
    values.setdefault("name", path.stem)
    overrides: Values = {}
    for change in changes:
        _apply_change(overrides, change)
    if seed is not None:
        overrides["seed"] = seed
    if (values | overrides).get("draw") == "swarm":
        values = _merged(values, _drawn_values(values, overrides))

    new_mode = LEARNING_MODES.get(str(overrides.get("mode")))
    if new_mode and not new_mode.exchanges_models:
        values.pop("encoding", None)  # The file's encoding was meant for its own mode.
    values = _merged(values, overrides)
    _check_used(overrides, values.get("mode", DEFAULT_MODE))

    contacts = values.get("contacts")
    if isinstance(contacts, str) and (path.parent / contacts).is_file():
        values["contacts"] = str(path.parent / contacts)
    return build(values)


def _merged(values: Values, overrides: Values) -> Values:
    """Return `values` with `overrides`, which replace single limits and not the whole table."""
    merged = values | overrides
    tables = (values.get("limits"), overrides.get("limits"))
    if all(isinstance(table, dict) for table in tables):
        merged["limits"] = values["limits"] | overrides["limits"]
    return merged


def _drawn_values(values: Values, overrides: Values) -> Values:
    undrawn = build(_merged(values, overrides) | {"draw": ""})
    if not 0 < undrawn.heal_s < undrawn.seconds:
        raise ConfigError(
            "drawn faults must end before the run does; set heal_s above 0 and below seconds.",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="heal_s",
        )
    drawn = draw_faults(undrawn.seed, undrawn.seconds, undrawn.heal_s, overrides.get("mode", ""))
    if "seconds" in overrides or "heal_s" in overrides:  # The two are drawn together or not at all.
        drawn.pop("seconds", None)
        drawn.pop("heal_s", None)
    return drawn


def _check_used(keys: Iterable[str], mode: str) -> None:
    for key in keys:
        modes = modes_using(key)
        if modes and mode not in modes:
            raise ConfigError(
                f"{key} has no effect with mode '{mode}'; it is for {' and '.join(modes)}.",
                code=ErrorCode.UNUSED_SETTING,
                subject=key,
            )


def read_sweep(source: str) -> dict[str, list[str]]:
    """Return a scenario's `[sweep]` table, with values in the form that `--set` takes."""
    sweep = _read(_find(source)).get("sweep", {})
    if not isinstance(sweep, dict):
        raise ConfigError(
            "sweep must be a table; write [sweep], followed by lists such as seed = [1, 2, 3].",
            code=ErrorCode.INVALID_VALUE,
            subject="sweep",
        )
    for key, options in sweep.items():
        if not isinstance(options, list) or not options:
            raise ConfigError(
                f"{key} in [sweep] is {options!r}; expected a list of values, such as seed = [1, "
                "2, 3].",
                code=ErrorCode.INVALID_VALUE,
                subject=f"sweep.{key}",
            )
    return {
        key: [option if isinstance(option, str) else json.dumps(option) for option in options]
        for key, options in sweep.items()
    }


def _read(path: Path) -> Values:
    try:
        return tomllib.loads(path.read_text("utf-8-sig"))  # Windows writes a byte order mark.
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(
            f"cannot read the scenario {path}: {error}; expected a TOML file.",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(
            f"the scenario {path} is not valid TOML: {error}.",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None


def build(values: Values) -> Scenario:
    """Create a scenario from plain values.

    Raises:
        ConfigError: A key is unknown, or a value has the wrong type or range.
    """
    definitions = {definition.name: definition for definition in fields(Scenario)}
    for key in values:
        if key not in definitions:
            raise ConfigError(
                f"unknown scenario key '{key}'{did_you_mean(key, definitions)}; see "
                "simulations/scenarios/scenario.py for all keys.",
                code=ErrorCode.UNKNOWN_NAME,
                subject=key,
            )
    return Scenario(**{key: convert(definitions[key], value) for key, value in values.items()})


def shipped() -> list[str]:
    """Return the names of the scenarios that come with the package."""
    return sorted(path.stem for path in SHIPPED.glob("*.toml") if path != REGRESSIONS)


def _find(source: str) -> Path:
    path = Path(source)
    if path.is_file():
        return path
    named = SHIPPED / f"{source.removesuffix('.toml')}.toml"
    if path.name == source and named.is_file():
        return named
    raise ConfigError(
        f"unknown scenario {source}: expected a TOML file or one of {', '.join(shipped())}.",
        code=ErrorCode.UNKNOWN_SCENARIO,
        subject=source,
    )


def _apply_change(values: Values, change: str) -> None:
    """Apply `key=value`. The value is parsed as TOML if possible, and is a string otherwise."""
    key, equals, text = change.partition("=")
    if not equals or not key.strip():
        raise ConfigError(
            f"invalid --set value '{change}': expected key=value, such as nodes=50.",
            code=ErrorCode.INVALID_VALUE,
            subject="--set",
        )
    try:
        value = tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        value = text.strip()
    table, dot, name = key.strip().partition(".")
    if not dot:
        values[table] = value
    elif table == "limits":
        values["limits"] = {**values.get("limits", {}), name: value}
    else:
        raise ConfigError(
            f"'{key.strip()}' is not a scenario key; only limits is a table.",
            code=ErrorCode.UNKNOWN_NAME,
            subject=key.strip(),
        )
