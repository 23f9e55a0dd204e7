"""Run many scenarios in parallel, on this machine or on a Ray cluster.

A worker that dies counts as one failed run. No process is left behind, even after an
interrupt.
"""

import queue
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack

from p2pnode.cpus import usable_cpus
from p2pnode.errors import P2PNodeError
from p2pnode.simulations.cluster import RayWorker, ray_connection
from p2pnode.simulations.result import Result
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.worker import ProcessWorker

DIED = "the run crashed"

RunsProgress = Callable[[int], None]  # Called with the number of finished runs.


def run_all(
    scenarios: Sequence[Scenario],
    *,
    workers: int = 0,
    progress: RunsProgress | None = None,
    ray: str | None = None,
) -> list[Result | None]:
    """Run scenarios in parallel.

    Args:
        scenarios: The scenarios to run.
        workers: Number of processes, or 0 for one per core.
        progress: Called with the number of finished runs.
        ray: Address of a Ray cluster to use instead of this machine.

    Returns:
        The results in the order of `scenarios`, with None for each run that died.

    Raises:
        ConfigError: A scenario can't be run, or the cluster can't be reached.
        P2PNodeError: A run raised another exception on the cluster.
    """
    with ExitStack() as stack:
        cores = usable_cpus() if ray is None else stack.enter_context(ray_connection(ray))
        count = min(len(scenarios), workers or cores)
        pool = stack.enter_context(ThreadPoolExecutor(count))
        idle: queue.SimpleQueue[ProcessWorker | RayWorker] = queue.SimpleQueue()
        for _ in range(count):
            worker = ProcessWorker() if ray is None else RayWorker()
            stack.callback(worker.stop)  # After an error, this also ends the runs in progress.
            idle.put(worker)
        stack.callback(pool.shutdown, wait=False, cancel_futures=True)

        def run_on_idle_worker(scenario: Scenario) -> Result | None:
            worker = idle.get()
            try:
                outcome = worker.run(scenario)
            finally:
                idle.put(worker)
            if isinstance(outcome, P2PNodeError):
                raise outcome
            return outcome

        futures = [pool.submit(run_on_idle_worker, scenario) for scenario in scenarios]
        for finished, future in enumerate(as_completed(futures), 1):
            future.result()  # Raise the first error without waiting for the other runs.
            if progress is not None:
                progress(finished)
        return [future.result() for future in futures]
