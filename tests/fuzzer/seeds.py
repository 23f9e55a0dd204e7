"""Run `swarm.toml` with the faults that each seed draws. An exception or a hang fails one seed."""

import importlib
import json
import multiprocessing
import signal
import traceback
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from p2pnode.simulations.result import FinalLedgers
from p2pnode.simulations.scenarios.keys import Values
from p2pnode.simulations.scenarios.loading import merged, parse_changes, read_file
from tests.fuzzer.chaos import ChaosScenario, build_with_chaos
from tests.fuzzer.checked import CheckedSimulation
from tests.fuzzer.random_faults import draw_aggregation, draw_faults, draw_plans, draws_plans

SWARM = Path(__file__).with_name("swarm.toml")
REGRESSIONS = Path(__file__).with_name("regressions.toml")
TIMES = {"seconds", "heal_s", "quiet_s"}
SEED_S_MAX = 300.0  # CPU time. A longer run counts as hung.


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedResult:
    """The outcome of one seed. After an exception, `failures` holds its traceback."""

    seed: int
    mode: str
    failures: list[str]
    trace_hash: str = ""
    injected_faults: dict[str, int] = field(default_factory=dict)
    ledger: FinalLedgers | None = None


def fixed_scenario(seed: int, changes: Sequence[str] = ()) -> ChaosScenario:
    """Return `swarm.toml` with `changes` of the form `key=value`, and without drawn faults."""
    return build_with_chaos(merged(read_file(str(SWARM)).values, parse_changes(changes, seed)))


def _survivors(values: Values) -> int:
    """Return the least number of honest members that never vanish."""
    nodes: int = values["nodes"]
    malicious: int = values.get("garblers", 0) + values.get("equivocators", 0)
    gone: int = round(values.get("gone", 0) * nodes)
    return max(1, nodes - malicious - gone)


def drawn_changes(seed: int, changes: Sequence[str] = (), *, plans: bool = False) -> list[str]:
    """Return the faults that a seed draws, followed by `changes`, which override them.

    With `plans`, every seed is a planned run. Otherwise some are, unless `changes` set the times.
    """
    overrides = parse_changes(changes)
    values = read_file(str(SWARM)).values | overrides
    drawn: Values = draw_faults(
        seed, values["seconds"], values["heal_s"], overrides.get("mode", "sparse" if plans else "")
    )
    may_draw_plans = drawn["mode"] == "sparse" and not overrides.keys() & TIMES
    if plans or (may_draw_plans and draws_plans(seed)):
        drawn |= draw_plans(seed, faults_s=values["seconds"] - values["heal_s"])
        # A member is right to wait for ever for a quorum that is gone for good.
        drawn["min_members"] = min(drawn["min_members"], _survivors(values | drawn | overrides))
    if "seconds" in overrides or "heal_s" in overrides:  # The two are drawn together or not at all.
        drawn.pop("seconds", None)
        drawn.pop("heal_s", None)
    limits = drawn.pop("limits", {})
    if drawn["mode"] == "sparse" and "steps" not in drawn:
        limits |= draw_aggregation(seed)
    drawn |= {f"limits.{name}": value for name, value in limits.items()}
    return [*(f"{key}={json.dumps(value)}" for key, value in drawn.items()), *changes]


def drawn_scenario(seed: int, changes: Sequence[str] = (), *, plans: bool = False) -> ChaosScenario:
    """Return `swarm.toml` with the faults of a seed, and with `changes`."""
    return fixed_scenario(seed, drawn_changes(seed, changes, plans=plans))


def run_seed(scenario: ChaosScenario) -> SeedResult:
    """Run a scenario with all checks."""
    outcome = partial(SeedResult, seed=scenario.seed, mode=scenario.mode)
    try:
        result = CheckedSimulation(scenario).run_with_control()
    except Exception:
        return outcome(failures=[traceback.format_exc()])
    return outcome(
        failures=result.failures,
        trace_hash=result.trace_hash,
        injected_faults=result.injected_faults,
        ledger=result.ledger,
    )


def run_seeds(
    seeds: Iterable[int],
    changes: Sequence[str] = (),
    *,
    plans: bool = False,
    workers: int | None = None,
) -> Iterator[SeedResult]:
    """Yield the result of each seed, in order. By default, there is one worker for each core."""
    scenarios = [drawn_scenario(seed, changes, plans=plans) for seed in seeds]
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool:
        yield from pool.map(partial(_run_with_timeout, SEED_S_MAX), scenarios)


def _run_with_timeout(seconds_max: float, scenario: ChaosScenario) -> SeedResult:
    def interrupt(*_: object) -> None:
        raise TimeoutError(f"the run has taken more than {seconds_max:g} CPU seconds")

    # Optimizers import it. An interrupted import would break all later seeds of this worker.
    importlib.import_module("torch._dynamo")
    signal.signal(signal.SIGPROF, interrupt)
    # It repeats, because a task's trial or a metric may catch the exception.
    signal.setitimer(signal.ITIMER_PROF, seconds_max, seconds_max)
    try:
        return run_seed(scenario)
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
