"""The function `p2pnode.simulate`."""

import os
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from rich.console import Console
from rich.progress import Progress

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.simulations.experiment.plan import make_plan
from p2pnode.simulations.experiment.results import SimulationResult
from p2pnode.simulations.experiment.runner import run_plan
from p2pnode.simulations.scenarios.loading import ScenarioFile, read_file
from p2pnode.tasks.task import TaskFunction


def simulate(
    task: TaskFunction | str | None = None,
    *,
    scenario: str | os.PathLike[str] | None = None,
    arms: Mapping[str, dict[str, Any]] | None = None,
    compare: Mapping[str, Iterable[Any]] | None = None,
    seeds: int | Iterable[int] | None = None,
    baselines: bool | Iterable[object] | None = None,
    full_size: bool = False,
    workers: int = 1,
    ray: str | None = None,
    progress: bool = True,
    **keys: Any,
) -> SimulationResult:
    """Simulate a swarm in virtual time, with the daemon's protocols and learners.

    The same seed gives the same result, except with a privacy budget, whose noise cannot be seeded.

    Args:
        task: A function that takes a `Shard` and returns a `Task`, or its name. All nodes are
            evaluated on the test data of node 0. Defaults to the scenario's task, or to "digits".
        scenario: A TOML file or a built-in scenario, which provides defaults.
        arms: The variants to run: further keys, by label. They replace those of the scenario.
        compare: Several values for some keys. Every combination becomes an arm.
        seeds: The seeds with which each arm runs, or their number, counted from `seed`.
        baselines: Some of "alone", "pooled", "fedavg", "diloco", "dpsgd", "epidemic", "sgp" and
            "choco", or True for the first three. A name may have arguments, as in
            "fedavg(momentum=0.9)". For your own method, see `SynchronousRound`. Baselines take as
            many steps per node as the swarm did, and tune their learning rates.
        full_size: Whether to run a paper's scenario at the size of that paper.
        workers: Processes for parallel runs, or 0 for one per core. With more than one, define
            your code at the top level of a file, and call this under `if __name__ == "__main__"`.
        ray: The address of a Ray cluster to run on, or "local" for a temporary one.
        progress: Whether to draw a progress bar, on a terminal or in a notebook.
        **keys: Any key in docs/reference/scenarios.md, such as `nodes`, `seconds`, `seed`, `mode`
            or `private`. `split`, `mode`, `merge`, `topology`, `attack`, `outlier_kind` and
            `faults` also take your own code.

    Returns:
        The curves and the final models of all runs. If a run has failed, a warning says which.

    Raises:
        ConfigError: A key is invalid, or your code has failed.
        P2PNodeError: A Ray worker was lost, or has failed.

    Example:
        ```python
        result = p2pnode.simulate(
            make_task,
            mode="models",
            topology=networkx.star_graph(9),
            compare={"merge": [MyRule(), "Adaptive"]},
            seeds=3,
        )
        print(result)
        ```
    """
    if not isinstance(workers, int) or workers < 0:
        raise ConfigError(
            f"workers is {workers!r}; expected a number of processes, or 0 for one per core.",
            code=ErrorCode.INVALID_VALUE,
            subject="workers",
        )
    if scenario is not None:
        file = read_file(os.fspath(scenario), full_size=full_size)
    elif full_size:
        raise ConfigError(
            "full_size needs a scenario.", code=ErrorCode.UNUSED_SETTING, subject="full_size"
        )
    else:
        file = ScenarioFile()
    file.values.setdefault("keep_weights", True)
    if task is not None:
        keys["task"] = task
    plan = make_plan(file, keys, arms=arms, compare=compare, seeds=seeds, baselines=baselines)

    console = Console(stderr=True)
    is_shown = progress and (console.is_terminal or console.is_jupyter)
    bar = Progress(console=console, transient=True, disable=not is_shown, redirect_stdout=False)
    with _restoring_globals(), bar:
        row = bar.add_task("simulating", total=1.0)
        result = run_plan(
            plan, workers=workers, ray=ray, progress=lambda done: bar.update(row, completed=done)
        )
    if not result.ok:
        warnings.warn(f"{result.failures[0]}; see result.failures", RuntimeWarning, stacklevel=2)
    return result


@contextmanager
def _restoring_globals() -> Iterator[None]:
    """A run sets the global seeds and torch's number of threads, which belong to the caller."""
    threads = torch.get_num_threads()
    try:
        with keeping_random_state(), torch.enable_grad():
            yield
    finally:
        torch.set_num_threads(threads)
