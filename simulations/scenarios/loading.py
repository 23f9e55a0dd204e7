"""Load scenarios from TOML files, and apply overrides from the command line."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import msgspec
import networkx as nx

from p2pnode.config.config import modes_using
from p2pnode.config.learning import MERGING_MODES
from p2pnode.config.retired import RETIRED_SCENARIO_KEYS, check_not_retired
from p2pnode.config.toml import parse_toml, read_toml
from p2pnode.errors import ConfigError, ErrorCode, did_you_mean
from p2pnode.formats import SCENARIO
from p2pnode.paths import is_file
from p2pnode.simulations.scenarios.groups import DETAILS, Merging, Scalars
from p2pnode.simulations.scenarios.keys import Values, convert, takes_code
from p2pnode.simulations.scenarios.scenario import Scenario

SHIPPED = Path(__file__).parent
EXPERIMENT_KEYS = ("arms", "sweep", "baselines", "full_size", "paper")


@dataclass(frozen=True, slots=True)
class Paper:
    """The publication that a scenario reproduces, its claim for each arm, and its training."""

    source: str
    budget: str = ""
    claims: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class ScenarioFile:
    """A scenario's keys, and the experiment that its file describes.

    Attributes:
        values: The keys at the top level.
        arms: The overrides of each variant, by its label.
        sweep: Several values for some keys, of which every combination is run.
        baselines: The baselines to run after the arms.
        full_size: The overrides that give the size of the `paper`.
    """

    values: Values = field(default_factory=dict)
    arms: dict[str, Values] = field(default_factory=dict)
    sweep: dict[str, list[Any]] = field(default_factory=dict)
    baselines: tuple[str, ...] = ()
    full_size: Values = field(default_factory=dict)
    paper: Paper | None = None

    def scenario(self, overrides: Values) -> Scenario:
        """Return the scenario with `overrides`."""
        values = self.values
        if overrides.get("steps") or overrides.get("epochs"):  # They replace the file's ending.
            values = values | {"steps": (), "epochs": 0, "quiet_s": 0.0}
        return build(merged(values, overrides))


def read_file(source: str, *, full_size: bool = False) -> ScenarioFile:
    """Read a TOML file, or the shipped scenario of this name. Raises `ConfigError`."""
    path = _find(source)
    _, document = read_toml(path, SCENARIO)
    values = {"name": path.stem} | document
    contacts = values.get("contacts")
    if isinstance(contacts, str) and is_file(path.parent / contacts):
        values["contacts"] = str(path.parent / contacts)
    for key in filter(takes_code, fields(Scenario)):
        if key.name in values:
            values[key.name] = _beside(path, values[key.name])
    tables = {name: values.pop(name) for name in EXPERIMENT_KEYS if name in values}
    try:
        file = msgspec.convert(tables, ScenarioFile)
    except msgspec.ValidationError as error:
        raise ConfigError(
            f"invalid scenario {path}: {error}",
            f"compare it with those in {SHIPPED}",
            code=ErrorCode.INVALID_VALUE,
            subject=str(path),
        ) from None
    if full_size and not file.full_size:
        raise ConfigError(
            f"the scenario {source} has only one size",
            "don't ask for its full size",
            code=ErrorCode.UNUSED_SETTING,
            subject="full_size",
        )
    file = replace(file, baselines=tuple(_beside(path, each) for each in file.baselines))
    return replace(file, values=merged(values, file.full_size) if full_size else values)


def _beside(scenario: Path, code: Any) -> Any:
    """Look for the file in `file.py:name` beside a scenario first."""
    script, colon, name = str(code).partition(".py:")
    path = scenario.parent / f"{script}.py"
    return f"{path}:{name}" if colon and is_file(path) else code


def load(source: str, changes: Iterable[str] = (), seed: int | None = None) -> Scenario:
    """Load a scenario without its arms.

    Args:
        source: Path of a TOML file, or the name of a shipped scenario.
        changes: Overrides of the form `key=value`.
        seed: Overrides the scenario's seed.

    Raises:
        ConfigError: The file can't be read, or a key is invalid or has no effect.
    """
    overrides = parse_changes(changes, seed)
    scenario = read_file(source).scenario(overrides)
    check_used(overrides, [scenario])
    return scenario


def merged(values: Values, overrides: Values) -> Values:
    """Return `values` with `overrides`, which replace single limits and not the whole table."""
    result = dict(values)
    for key, value in overrides.items():
        name, dot, limit = key.partition(".")
        limits = {limit: value} if dot else value
        if name == "limits" and isinstance(limits, dict) and isinstance(result.get(name, {}), dict):
            result[name] = result.get(name, {}) | limits
        else:
            result[key] = value
    return result


def check_used(keys: Iterable[str], scenarios: Sequence[Scenario]) -> None:
    """Raise `ConfigError` if a key has no effect in any of the scenarios."""
    for key in keys:
        missing = [_missing_for(key, scenario) for scenario in scenarios]
        if all(missing):
            raise ConfigError(
                f"{key} has no effect here",
                "leave it out",
                f"set {missing[0]}",
                code=ErrorCode.UNUSED_SETTING,
                subject=key,
            )


def _missing_for(key: str, scenario: Scenario) -> str:
    """Return what else must be set for `key` to have an effect, or an empty string."""
    if scenario.baseline:
        is_replaced = key == "local_steps" and scenario.baseline_rounds
        if is_replaced or key == "target_accuracy" or hasattr(Merging, key):
            return "baseline_rounds=0" if is_replaced else "an arm without a baseline"
        if key in ("local_steps", "degree"):
            return ""
    elif key.startswith("baseline_"):
        return "baselines"
    modes = ("sparse",) if DETAILS.get(key) == "steps" else modes_using(key)
    if hasattr(Scalars, key):
        modes = ("scalars",)
    elif hasattr(Merging, key):
        modes = modes or MERGING_MODES
    if modes and scenario.base_mode not in modes:
        return f"mode to {' or '.join(modes)}"
    if key in DETAILS and getattr(scenario, key):
        main = DETAILS[key]
        is_set = getattr(scenario, main) != getattr(Scenario, main)
        return "" if is_set or (main == "steps" and scenario.epochs) else main
    return ""


def build(values: Values) -> Scenario:
    """Create a scenario from plain values.

    Raises:
        ConfigError: A key is unknown, or a value has the wrong type or range.
    """
    definitions = {definition.name: definition for definition in fields(Scenario)}
    for key in values:
        if key not in definitions:
            check_not_retired(key, RETIRED_SCENARIO_KEYS, "scenario")
            hint = did_you_mean(key, definitions) or f"; expected one of {', '.join(definitions)}"
            raise ConfigError(
                f"unknown scenario key '{key}'{hint}.",
                code=ErrorCode.UNKNOWN_NAME,
                subject=key,
            )
    if isinstance(graph := values.get("topology"), nx.Graph):
        values = {"nodes": len(graph)} | values
    return Scenario(**{key: convert(definitions[key], value) for key, value in values.items()})


def shipped() -> list[str]:
    """Return the names of the scenarios that come with the package."""
    return sorted(path.stem for path in SHIPPED.glob("*.toml"))


def _find(source: str) -> Path:
    path = Path(source)
    if is_file(path):
        return path
    named = SHIPPED / f"{source.removesuffix('.toml')}.toml"
    if path.name == source and is_file(named):
        return named
    if ":" in source or path.suffix == ".py":
        raise ConfigError(
            f"expected a scenario, but {source} looks like a task",
            "pass it with --task, or in Python as the first argument",
            code=ErrorCode.UNKNOWN_NAME,
            subject=source,
        )
    raise ConfigError(
        f"unknown scenario {source}: expected a TOML file or one of {', '.join(shipped())}.",
        code=ErrorCode.UNKNOWN_NAME,
        subject=source,
    )


def parse_changes(changes: Iterable[str], seed: int | None = None) -> Values:
    """Return the overrides in texts of the form `key=value`, and the seed if there is one."""
    values: Values = {}
    for change in changes:
        key, equals, text = change.partition("=")
        if not equals or not key.strip():
            raise ConfigError(
                f"invalid --set value '{change}': expected key=value, such as nodes=50.",
                code=ErrorCode.INVALID_VALUE,
                subject="--set",
            )
        values[key.strip()] = parse_value(text)
    return values if seed is None else values | {"seed": seed}


def parse_value(text: str) -> Any:
    """Parse a TOML value. Any other text is a string."""
    try:
        return parse_toml(f"value = {text}")["value"]
    except ValueError:
        return text.strip()
