"""Run simulations on a Ray cluster (Moritz et al. 2018, arXiv 1712.05889).

There are two ways to use a cluster. `RayWorker` runs whole simulations, one per core, and Ray
repeats a run whose machine is lost. `ray_pool` distributes the models of a single simulation;
that run ends if a process is lost, because its optimizer state and sample order are gone. Nothing
is left running on the cluster, even after an interrupt.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, P2PNodeError, first_line
from p2pnode.packages import check_packages
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.training.distributed import ProcessPool
from p2pnode.simulations.worker import RunOutcome, try_run

LOCAL = "local"  # As an address: start a temporary cluster on this machine.


@contextmanager
def ray_connection(address: str) -> Iterator[int]:
    """Connect to Ray, and yield the cluster's number of cores.

    Raises:
        ConfigError: Ray is not installed, or the cluster can't be reached.
    """
    check_packages("ray", extra="ray")
    # By default, Ray sends usage statistics to its developers.
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    if address == LOCAL:
        # Despite its name, this also keeps a cluster on Linux on the loopback interface.
        os.environ.setdefault("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    import ray

    python_path = os.pathsep.join(
        [str(Path(__file__).resolve().parent.parent), os.environ.get("PYTHONPATH", "")]
    )
    options = {"include_dashboard": False} if address == LOCAL else {}
    try:
        ray.init(
            address=address,  # Without it, Ray would join any cluster that is already running.
            log_to_driver=False,
            logging_level="ERROR",
            runtime_env={"env_vars": {"PYTHONPATH": python_path}},
            **options,
        )
    except (ConnectionError, ValueError, RuntimeError) as error:
        text = first_line(error)
        raise ConfigError(
            f"cannot connect to a Ray cluster at {address} ({text})",
            "start one with: ray start --head",
            code=ErrorCode.CLUSTER_FAILED,
            subject="--ray",
        ) from None
    try:
        yield max(1, int(ray.cluster_resources().get("CPU", 1)))
    finally:
        ray.shutdown()


@contextmanager
def ray_pool(address: str) -> Iterator[ProcessPool]:
    """Yield a pool with one process for each core of a cluster, for one run at a time."""
    with ray_connection(address) as cores:
        processes: list[RayProcess] = []

        def pool(shard_class: type, count_max: int) -> list[RayProcess]:
            for process in processes:
                process.stop()
            processes[:] = [RayProcess(shard_class) for _ in range(min(count_max, cores))]
            return processes

        yield pool  # Ray stops the processes when we disconnect.


class RayWorker:
    """Runs scenarios on one core of a cluster. Ray repeats a run whose machine is lost."""

    def __init__(self) -> None:
        self._task: Any = None

    def run(self, scenario: Scenario) -> RunOutcome | None:
        """Run a scenario. Return None if the run died."""
        import ray

        self._task = ray.remote(try_run).remote(scenario)
        try:
            outcome: RunOutcome = ray.get(self._task)
            return outcome
        except ray.exceptions.RayTaskError as error:
            return _unwrap(error)
        except ray.exceptions.RayError:
            self.stop()
            return None
        finally:
            # Canceling a task whose result has just arrived can abort this process (Ray 2.61).
            self._task = None

    def stop(self) -> None:
        """Cancel the current run."""
        import ray

        if (task := self._task) is not None:
            with suppress(Exception):  # The cluster may have stopped.
                ray.cancel(task, force=True)


class RayProcess:
    """A `ShardProcess` on the cluster."""

    def __init__(self, shard_class: type) -> None:
        import ray

        self._actor: Any = ray.remote(shard_class).options(num_cpus=1).remote()

    def stop(self) -> None:
        """End the process, and free its core."""
        import ray

        ray.kill(self._actor)

    def start(self, method: str, *arguments: Any) -> Callable[[], Any]:
        """Start a call. The returned function raises `P2PNodeError` if the process is gone."""
        return partial(self._wait, getattr(self._actor, method).remote(*arguments))

    def _wait(self, reference: Any) -> Any:
        import ray

        try:
            return ray.get(reference)
        except ray.exceptions.RayTaskError as error:
            raise _unwrap(error) from None
        except ray.exceptions.RayError as error:
            raise P2PNodeError(
                f"a Ray worker died, and its nodes' models are lost ({type(error).__name__})",
                "run the simulation again, with more memory or machines",
                code=ErrorCode.CLUSTER_FAILED,
            ) from None


def _unwrap(error: Any) -> P2PNodeError:
    """Convert a `RayTaskError` into an error for the user."""
    if isinstance(error.cause, ConfigError):
        return error.cause
    # The traceback of a `P2PNodeError` ends with a link instead of the message.
    reason = error.cause if isinstance(error.cause, P2PNodeError) else error
    last = (str(reason).strip().splitlines() or [""])[-1]
    return P2PNodeError(
        f"a run failed on the cluster: {last}",
        "install this version of p2pnode on its machines",
        code=ErrorCode.CLUSTER_FAILED,
    )
