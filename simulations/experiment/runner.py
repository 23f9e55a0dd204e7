"""Carry out the plan of an experiment, in this process, in several, or on a Ray cluster."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace

from p2pnode.protocols.registry import is_user_code
from p2pnode.simulations.baselines.runner import check_method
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
    methods = [arm for arm, _ in plan.baselines if arm.scenarios[0].has_method]
    for arm in (*plan.arms[1:], *methods):  # The first would fail at once anyway.
        _check(arm.scenarios[0])
    total = len(plan.arms[0].scenarios) * (len(plan.arms) + len(plan.baselines))
    outcomes: list[ArmOutcome] = []

    def run_arms(arms: Sequence[Arm]) -> None:
        done = sum(len(runs) for _, runs in outcomes)
        scenarios = [scenario for arm in arms for scenario in arm.scenarios]
        runs = iter(_run(scenarios, workers, ray, lambda count: progress((done + count) / total)))
        outcomes.extend((arm, [next(runs) for _ in arm.scenarios]) for arm in arms)

    run_arms(plan.arms)
    if plan.baselines:
        runs = SimulationResult(outcomes).runs
        run_arms([_matching(arm, labels, runs) for arm, labels in plan.baselines])
    return SimulationResult(outcomes, plan.paper)


def _check(scenario: Scenario) -> None:
    """Raise the `ConfigError` that a wrong task, rule, mode or graph would cause later."""
    if scenario.has_method:
        check_method(scenario)
        return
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
        log.warning("this run uses only one Ray worker; add seeds or arms to use more")
    if ray is not None or (workers != 1 and len(scenarios) > 1):
        return run_all(scenarios, workers=workers if ray is None else 0, progress=progress, ray=ray)

    def run_here(number: int, scenario: Scenario) -> Result:
        result = run(scenario, lambda now: progress(number + now / scenario.seconds))
        progress(number + 1)
        return result

    return [run_here(number, scenario) for number, scenario in enumerate(scenarios)]


def _matching(baseline: Arm, labels: Sequence[str], runs: Mapping[str, Sequence[Result]]) -> Arm:
    """Give a baseline the time for as many steps as the longest of these arms' runs."""
    steps = max([1, *(run.series[-1].steps for label in labels for run in runs.get(label, ()))])
    scenarios = [replace(each, seconds=steps * each.step_s) for each in baseline.scenarios]
    return replace(baseline, scenarios=scenarios)
