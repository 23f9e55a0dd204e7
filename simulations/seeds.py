"""Runs a scenario many times on all cores, with other seeds or other values, and checks each run.

Owns the worker processes, here or on a Ray cluster. A worker that dies or hangs is one failed run.
Results are in the order asked for, whichever finished first. Must never leave a process behind,
even when interrupted.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import queue
import shlex
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from functools import partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, first_line
from p2pnode.simulations.errors import ProcessLost
from p2pnode.simulations.result import Document, Result
from p2pnode.simulations.scenarios.scenario import Scenario, drawn, load
from p2pnode.simulations.simulation import TrainersFactory, run_with_control
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.trainers import DistributedTrainers, Trainers, TrainerShard

SEED_S_MAX = 600.0  # of real time for one seed; a longer run counts as one that never ends
DIED = "the run died, or never ended"

RunsProgress = Callable[[int], None]  # called with the number of finished runs
Answer = Result | ConfigError  # why a scenario can't be run


def seed_document(result: Result) -> Document:
    """Return the result of one seed, as JSON types."""
    names = (
        "trace_hash",
        "violations",
        "nodes",
        "events",
        "virtual_seconds",
        "wall_seconds",
        "spread",
        "spread_control",
    )
    scenario = result.scenario
    shown = {
        name: getattr(result, name) for name in (*names, "happened", "faults", "metric", "is_share")
    }
    shown["end"] = asdict(result.series[-1]) if result.series else None
    # As `--set` takes them; regressions.toml keeps them, in case the draw changes later.
    if scenario.draw and not result.ok:
        keys = drawn(scenario.seed, scenario.seconds, scenario.heal_s)
        shown["drawn"] = [
            'draw=""',
            *(f"{key}={json.dumps(getattr(scenario, key))}" for key in keys),
        ]
    return {"seed": scenario.seed, "mode": scenario.mode, "ok": result.ok, **shown}


def repeat_command(source: str, changes: Sequence[str], seed: int) -> str:
    """Return the command that runs one seed again."""
    sets = [word for change in changes for word in ("--set", change)]
    return shlex.join(["p2pnode", "simulate", source, "--seed", str(seed), *sets])


def run_seeds(
    source: str,
    changes: Sequence[str],
    seeds: Sequence[int],
    workers: int = 0,
    progress: RunsProgress | None = None,
    ray: str | None = None,
) -> list[Document]:
    """Run `seeds` and return their documents, in order.

    `workers` and `ray` as for `run_all`. Raises ConfigError.
    """
    runs = run_all(
        [load(source, changes, seed) for seed in seeds], workers, progress, SEED_S_MAX, ray
    )
    died = {"ok": False, "violations": [f"end: {DIED}"]}
    return [
        {"seed": seed, **died} if run is None else seed_document(run)
        for seed, run in zip(seeds, runs, strict=True)
    ]


def run_all(
    scenarios: Sequence[Scenario],
    workers: int = 0,
    progress: RunsProgress | None = None,
    seconds_max: float | None = None,
    ray: str | None = None,
) -> list[Result | None]:
    """Run all scenarios, and return their results in the same order; None where a run died.

    `workers`: processes, 0 for one per core. `seconds_max`: of real time for one run. `ray`: the
    address of a Ray cluster that runs them in place of this machine. Raises ConfigError when one
    can't be run as written.
    """
    with ExitStack() as stack:
        here = (
            len(os.sched_getaffinity(0))
            if hasattr(os, "sched_getaffinity")
            else os.cpu_count() or 1
        )
        cores = here if ray is None else stack.enter_context(_connected(ray))
        count = min(len(scenarios), workers or cores)
        pool = stack.enter_context(ThreadPoolExecutor(count))
        idle: queue.SimpleQueue[_Process | _RayWorker] = queue.SimpleQueue()
        for _ in range(count):
            worker = (_Process if ray is None else _RayWorker)(seconds_max)
            # After an error also the present runs end, whose results are of no use.
            stack.callback(worker.end)
            idle.put(worker)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)

        def ask(scenario: Scenario) -> Answer | None:
            worker = idle.get()
            try:
                return worker.ask(scenario)
            finally:
                idle.put(worker)

        runs = [pool.submit(ask, one) for one in scenarios]
        for done, run in enumerate(as_completed(runs), 1):
            if isinstance(error := run.result(), ConfigError):
                raise error
            if progress is not None:
                progress(done)
        return [one if isinstance(one := run.result(), Result) else None for run in runs]


class _Process:
    """Local process that runs scenarios, and is replaced when it dies or hangs.

    `seconds_max`: for one run.
    """

    def __init__(self, seconds_max: float | None) -> None:
        self._seconds_max = seconds_max
        self._process: SpawnProcess | None = None

    def ask(self, scenario: Scenario) -> Answer | None:
        """Run a scenario. Returns None when the run died or hung."""
        if self._process is None:
            # For the process: Ctrl-C reaches only us, and we end it.
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
            spawning = multiprocessing.get_context("spawn")
            self._pipe, theirs = spawning.Pipe()
            self._process = spawning.Process(target=_answer_all, args=(theirs,))
            self._process.start()
            theirs.close()
        with suppress(EOFError, OSError):
            self._pipe.send(scenario)
            if self._pipe.poll(self._seconds_max):
                found: Answer = self._pipe.recv()
                return found
        self.end()
        return None

    def end(self) -> None:
        """Stop the process."""
        process = self._process
        self._process = None
        if process is not None:
            process.kill()
            process.join()


def _answer_all(pipe: Connection) -> None:
    """Run the scenarios that come from `pipe`, until it closes."""
    sys.stdout = sys.stderr  # a task may print
    with suppress(EOFError):
        while True:
            pipe.send(_answer(pipe.recv()))


def _answer(scenario: Scenario) -> Answer:
    try:
        return run_with_control(scenario)
    except ConfigError as error:
        return error


# --- on a Ray cluster -----------------------------------------------------------------------------
# Runs many simulations on a Ray cluster, each on a core, in place of local processes; or a single
# one, whose models are trained there while this process runs its cores. Ray repeats one of many
# runs when its machine is lost. A single run ends then, since the order of its samples and the
# state of its optimizers are gone. Must never leave anything behind on the cluster, even when
# interrupted.
#
# Source: Ray's tasks and actors (Moritz et al. 2018, arXiv 1712.05889),
# https://docs.ray.io/en/latest/ray-core/walkthrough.html.


LOCAL = "local"  # in place of an address: a cluster of only this machine, which ends with the runs


@contextmanager
def _connected(address: str) -> Iterator[int]:
    """Connect to Ray while the block runs, and yield the number of cores.

    Raises ConfigError without Ray or a cluster.
    """
    if find_spec("ray") is None:
        raise ConfigError("--ray needs Ray; pip install 'p2pnode[ray]'.")
    # Else Ray sends usage statistics to its makers.
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    import ray

    imports = os.pathsep.join(
        [str(Path(__file__).resolve().parent.parent), os.environ.get("PYTHONPATH", "")]
    )
    there = {"include_dashboard": False} if address == LOCAL else {"address": address}
    try:
        ray.init(
            log_to_driver=False,
            logging_level="ERROR",
            runtime_env={"env_vars": {"PYTHONPATH": imports}},
            **there,
        )
    except (ConnectionError, ValueError, RuntimeError) as error:
        text = first_line(error)
        raise ConfigError(
            f"no Ray cluster can be used at {address} ({text}); start one with: ray start --head."
        ) from None
    try:
        yield max(1, int(ray.cluster_resources().get("CPU", 1)))
    finally:
        ray.shutdown()


@contextmanager
def trainers_on(address: str) -> Iterator[TrainersFactory]:
    """Train a simulation's nodes on a cluster, with a process for each core.

    Raises ConfigError as `_connected`.
    """
    with _connected(address) as cores:
        processes: list[RayProcess] = []

        def elsewhere(scenario: Scenario, nodes: int, learners: Learners) -> Trainers:
            count = min(nodes, cores)
            # Reuses the processes of the last simulation.
            processes.extend(RayProcess() for _ in range(count - len(processes)))
            return DistributedTrainers(scenario, nodes, learners, processes[:count])

        yield elsewhere  # Ray ends the processes when we disconnect


class _RayWorker:
    """Core of the cluster, with the methods of `_Process`.

    Ray repeats a run whose machine is lost.
    """

    def __init__(self, seconds_max: float | None) -> None:
        self._seconds_max = seconds_max
        self._run: Any = None

    def ask(self, scenario: Scenario) -> Answer | None:
        """See `_Process`."""
        import ray

        self._run = ray.remote(_answer).remote(scenario)
        try:
            found: Answer = ray.get(self._run, timeout=self._seconds_max)
            return found
        except ray.exceptions.RayTaskError as error:
            return _told(error)
        except ray.exceptions.RayError:
            self.end()
            return None

    def end(self) -> None:
        """Cancel the present run."""
        import ray

        with suppress(Exception):  # there is none, or the cluster has ended
            ray.cancel(self._run, force=True)


class RayProcess:
    """Process of the cluster with some models of a simulation (a `Process`)."""

    def __init__(self) -> None:
        import ray

        self._actor: Any = ray.remote(TrainerShard).options(num_cpus=1).remote()

    def start(self, method: str, *arguments: Any) -> Callable[[], Any]:
        """See `Process`. The returned function raises ProcessLost when the process is gone."""
        return partial(self._wait, getattr(self._actor, method).remote(*arguments))

    def _wait(self, asked: Any) -> Any:
        import ray

        try:
            return ray.get(asked)
        except ray.exceptions.RayTaskError as error:
            raise _told(error) from None
        except ray.exceptions.RayError as error:
            raise ProcessLost(
                "a process of the cluster that trained some of the nodes is gone, and with it "
                f"what they had learned last ({type(error).__name__}); run it again, with more "
                "memory or more machines if there was too little."
            ) from None


def _told(error: Any) -> ConfigError:
    """Turn a `RayTaskError` into an error for people."""
    if isinstance(error.cause, ConfigError):
        return error.cause
    last = (str(error).strip().splitlines() or [""])[-1]
    return ConfigError(
        f"a run failed on the cluster: {last}; install this version of p2pnode on its machines."
    )
