"""Carry out the plan of an experiment, in this process, in several, or on a Ray cluster."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from p2pnode.protocols.registry import is_user_code
from p2pnode.simulations.baselines import BASELINE_KEYS
from p2pnode.simulations.cluster import ray_pool
from p2pnode.simulations.environment.topology import neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.experiment.plan import Arm, Plan
from p2pnode.simulations.experiment.results import ArmOutcome, SimulationResult
from p2pnode.simulations.parallel import run_all
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.distributed import can_distribute
from p2pnode.simulations.training.learners import Learners
from p2pnode.user_code.loading import load_function
from p2pnode.user_code.merge_rules import load_rule

log = logging.getLogger(__name__)

BASELINE_LABELS = {"server": "server (FedAvg)"}  # The others are labeled with their names.


@contextmanager
def _showing_warnings() -> Iterator[None]:
    """Write each of the simulator's warnings to stderr once, although every run repeats it."""
    shown = set[str]()

    def is_new(record: logging.LogRecord) -> bool:
        count = len(shown)
        shown.add(record.getMessage())
        return len(shown) > count

    handler = logging.StreamHandler()
    handler.addFilter(is_new)
    logger = logging.getLogger("p2pnode.simulations")
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


@_showing_warnings()
def run_plan(
    plan: Plan, *, workers: int, ray: str | None, progress: Callable[[float], None]
) -> SimulationResult:
    """Run the arms, and then their baselines. See `simulate` for the arguments and errors."""
    for arm in plan.arms[1:]:  # The first would fail at once anyway.
        _check(arm.scenarios[0])
    groups = _by_workload(plan.arms)
    total = len(plan.arms[0].scenarios) * (len(plan.arms) + len(groups) * len(plan.baselines))
    outcomes: list[ArmOutcome] = []

    def run_arms(arms: Sequence[Arm]) -> None:
        done = sum(len(runs) for _, runs in outcomes)
        scenarios = [scenario for arm in arms for scenario in arm.scenarios]
        runs = iter(_run(scenarios, workers, ray, lambda count: progress((done + count) / total)))
        outcomes.extend((arm, [next(runs) for _ in arm.scenarios]) for arm in arms)

    run_arms(plan.arms)
    if baselines := list(_baseline_arms(plan.baselines, groups, SimulationResult(outcomes).runs)):
        run_arms(baselines)
    return SimulationResult(outcomes, plan.paper)


def _check(scenario: Scenario) -> None:
    """Raise the `ConfigError` that a wrong task, rule, mode or graph would cause later."""
    world = World(scenario.seed)
    neighbors(scenario.topology, scenario.nodes, scenario.degree, world.seed("topology"))
    if is_user_code(scenario.mode):
        scenario.mode_settings("")
    if scenario.faults:
        load_function("faults", scenario.faults)
    load_rule(scenario.merge)
    Learners(scenario.without_faults, world, rows=1)


def _run(
    scenarios: Sequence[Scenario], workers: int, ray: str | None, progress: Callable[[float], None]
) -> Sequence[Result | None]:
    """`progress` gets the number of finished runs, which may be a fraction."""
    first = scenarios[0]
    if ray is not None and len(scenarios) == 1:
        if can_distribute(first):
            with ray_pool(ray) as pool:
                return [run(first, lambda now: progress(now / first.seconds), None, pool)]
        log.warning(
            "this run uses only one Ray worker; add seeds, or set fidelity=fast in sparse mode"
        )
    if ray is not None or (workers != 1 and len(scenarios) > 1):
        return run_all(scenarios, workers=workers if ray is None else 0, progress=progress, ray=ray)

    def run_here(number: int, scenario: Scenario) -> Result:
        result = run(scenario, lambda now: progress(number + now / scenario.seconds))
        progress(number + 1)
        return result

    return [run_here(number, scenario) for number, scenario in enumerate(scenarios)]


def _by_workload(arms: Sequence[Arm]) -> list[list[Arm]]:
    """Group the arms that have the same data, model and pace, and so the same baselines."""
    workloads = [[getattr(arm.scenarios[0], key) for key in BASELINE_KEYS] for arm in arms]
    groups: dict[int, list[Arm]] = {}
    for arm, workload in zip(arms, workloads, strict=True):
        groups.setdefault(workloads.index(workload), []).append(arm)
    return list(groups.values())


def _baseline_arms(
    names: Sequence[str], groups: Sequence[Sequence[Arm]], runs: Mapping[str, Sequence[Result]]
) -> Iterator[Arm]:
    """Yield each group's baselines, which take as many steps as its longest run."""
    for group in groups:
        first = group[0]
        steps = max(
            [1, *(each.series[-1].steps for arm in group for each in runs.get(arm.label, ()))]
        )
        workload = {key: value for key, value in first.columns.items() if key in BASELINE_KEYS}
        for name in names:
            label = BASELINE_LABELS.get(name, name)
            if len(groups) > 1 or label in runs:
                label += f" for {first.label}"
            scenarios = [
                replace(each.without_faults, baseline=name, seconds=steps * each.step_s)
                for each in first.scenarios
            ]
            yield Arm(label, scenarios, workload)
