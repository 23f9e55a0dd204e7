"""Expand an experiment into its runs.

An *arm* is one variant of a scenario. It is run once for each seed.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from numbers import Real
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.baselines.runner import BASELINE_KEYS
from p2pnode.simulations.scenarios.groups import DEFAULT_BASELINES
from p2pnode.simulations.scenarios.keys import Values
from p2pnode.simulations.scenarios.loading import Paper, ScenarioFile, build, check_used, merged
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.user_code.loading import name_of


@dataclass(frozen=True, slots=True)
class Arm:
    """One scenario for each seed. `columns` holds the compared values that set this arm apart."""

    label: str
    scenarios: Sequence[Scenario]
    columns: Values


@dataclass(frozen=True, slots=True)
class Plan:
    """The arms of an experiment, and the baselines that follow them.

    Attributes:
        baselines: Each comes with the labels of the arms whose steps it must match.
    """

    arms: Sequence[Arm]
    baselines: Sequence[tuple[Arm, Sequence[str]]]
    paper: Paper | None


def make_plan(
    file: ScenarioFile,
    overrides: Values,
    *,
    arms: Mapping[str, Values] | None = None,
    compare: Mapping[str, Iterable[Any]] | None = None,
    seeds: int | Iterable[int] | None = None,
    baselines: bool | Iterable[object] | None = None,
) -> Plan:
    """Return the plan for the arguments of `simulate`. Raises `ConfigError`."""
    if seeds is not None:
        file = replace(file, sweep={key: each for key, each in file.sweep.items() if key != "seed"})
    compared = _compared_values(file, compare or {})
    seeds = _choose_seeds(file, overrides, seeds, compared.pop("seed", None))
    if arms or compared.keys() - file.sweep.keys():  # This is no longer the file's experiment.
        file = replace(file, arms=_checked_arms(arms or {}), baselines=(), paper=None)

    planned: list[Arm] = []
    own_keys: dict[str, list[str]] = {}
    unused = set(overrides)
    options = [_by_description(values).items() for values in compared.values()]
    for (name, own), *combination in product((file.arms or {"": {}}).items(), *options):
        columns = {key: text for key, (text, _) in zip(compared, combination, strict=True)}
        chosen = {key: value for key, (_, value) in zip(compared, combination, strict=True)}
        if both := own.keys() & chosen.keys():
            raise _invalid(
                min(both), f"is compared, and also set by the arm '{name}'", "choose one"
            )
        values = merged(merged(overrides, own), chosen)
        scenarios = [file.scenario(values | {"seed": seed}) for seed in seeds]
        unused &= {*own, *chosen} - {"limits"}
        words = [name, *(f"{key}={value}" for key, value in columns.items())]
        label = " ".join(words).strip() or scenarios[0].name
        own_keys[label] = [*own, *chosen]
        planned.append(Arm(label, scenarios, columns))
    if unused:
        raise _invalid(min(unused), "has no effect, because every arm sets it", "leave it out")

    specs = _baseline_specs(file.baselines if baselines is None else baselines)
    following = list(_baseline_arms(specs, planned))
    for arm in planned:
        matching = [each.scenarios[0] for each, labels in following if arm.label in labels]
        check_used(own_keys[arm.label], [*arm.scenarios, *matching])
    every_arm = [*planned, *(arm for arm, _ in following)]
    check_used(overrides, [each for arm in every_arm for each in arm.scenarios])
    return Plan(planned, following, file.paper)


def _baseline_arms(specs: Values, arms: Sequence[Arm]) -> Iterator[tuple[Arm, list[str]]]:
    """Arms with the same data, model, graph and pace share their baselines."""
    arms = [arm for arm in arms if not arm.scenarios[0].baseline]
    workloads = [[getattr(arm.scenarios[0], key) for key in BASELINE_KEYS] for arm in arms]
    groups: dict[int, list[Arm]] = {}
    for arm, workload in zip(arms, workloads, strict=True):
        groups.setdefault(workloads.index(workload), []).append(arm)
    for group, (name, spec) in product(groups.values(), specs.items()):
        first = min(group, key=lambda arm: bool(arm.scenarios[0].fault_keys))
        labels = [arm.label for arm in group]
        label = f"{name} for {first.label}" if len(groups) > 1 or name in labels else name
        columns = {key: value for key, value in first.columns.items() if key in BASELINE_KEYS}
        scenarios = [replace(each, baseline=spec).without_faults for each in first.scenarios]
        yield Arm(label, scenarios, columns), labels


def _compared_values(file: ScenarioFile, compare: object) -> dict[str, list[Any]]:
    if not isinstance(compare, Mapping):
        raise _invalid("compare", 'must be a dict of lists, such as {"alpha": [0.1, 1.0]}')
    return {key: _as_list(key, values) for key, values in {**file.sweep, **compare}.items()}


def _checked_arms(arms: object) -> dict[str, Values]:
    if not isinstance(arms, Mapping) or not all(isinstance(own, dict) for own in arms.values()):
        raise _invalid("arms", 'must map labels to keys, such as {"skewed": {"alpha": 0.1}}')
    if any("seed" in own for own in arms.values()):
        raise _invalid("arms", "all have the same seeds", "pass those as seeds")
    return {str(label): own for label, own in arms.items()}


def _choose_seeds(
    file: ScenarioFile, overrides: Values, seeds: object, compared: list[int] | None
) -> list[int]:
    if seeds is not None and compared is not None:
        raise _invalid("seeds", "are already compared", "pass them only once")
    if isinstance(seeds, int) or (seeds is None and compared is None):
        first = build({"seed": (file.values | overrides).get("seed", Scenario.seed)}).seed
        return _as_list("seeds", range(first, first + (1 if seeds is None else seeds)))
    if "seed" in overrides:
        raise _invalid("seed", "already has several values", "leave the single one out")
    return list(dict.fromkeys(_as_list("seeds", compared if seeds is None else seeds)))


def _baseline_specs(baselines: bool | Iterable[object]) -> Values:
    if not baselines:
        return {}
    specs = _as_list("baselines", DEFAULT_BASELINES if baselines is True else baselines)
    if not all(specs):
        raise _invalid("baselines", "has an empty entry", "remove it")
    return _by_description(each for index, each in enumerate(specs) if each not in specs[:index])


def _as_list(subject: str, values: object) -> list[Any]:
    items = list(values) if isinstance(values, Iterable) and not isinstance(values, str) else []
    if not items:
        raise _invalid(subject, f"is {values!r}; expected a list of at least one value")
    return items


def _by_description(values: Iterable[Any]) -> dict[Any, Any]:
    """Key each value by a description. Objects of one class are numbered."""
    described: dict[object, Any] = {}
    for number, value in enumerate(values, 1):
        text = _describe(value)
        described[f"{text} #{number}" if text in described else text] = value
    return described


def _describe(value: object) -> object:
    """Return a value as one cell of a table."""
    if isinstance(value, Real):
        return value
    has_own_text = type(value).__repr__ is not object.__repr__ and not callable(value)
    return str(value) if has_own_text else name_of(value)


def _invalid(subject: str, problem: str, *hints: str) -> ConfigError:
    return ConfigError(
        f"{subject} {problem}", *hints, code=ErrorCode.INVALID_VALUE, subject=subject
    )
