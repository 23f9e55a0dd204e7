"""Training nodes in several processes gives the same simulation."""

from dataclasses import replace
from typing import Any

import pytest

from p2pnode.simulations.scenarios.loading import build
from p2pnode.simulations.simulation import run
from p2pnode.simulations.training.distributed import PendingResult, ProcessPool, can_distribute

SWARM = build(
    {
        "mode": "models",
        "same_init": False,
        "nodes": 7,
        "seconds": 4.0,
        "alpha": 0.5,
        "evaluate_s": 2.0,
        "cycle_s": 1.0,
        "local_steps": 5,
        "step_s": 0.1,
    }
)


class Here:
    """An in-process worker that runs requests in order, but only when a result is awaited."""

    def __init__(self, shard_class: type) -> None:
        self._part = shard_class()
        self._asked = list[tuple[str, tuple[Any, ...], list[Any]]]()

    def start(self, method: str, *arguments: Any) -> PendingResult:
        found = list[Any]()
        self._asked.append((method, arguments, found))

        def wait() -> Any:
            while not found:
                name, those, into = self._asked.pop(0)
                into.append(getattr(self._part, name)(*those))
            return found[0]

        return wait


def in_shards(count: int) -> ProcessPool:
    return lambda shard_class, count_max: [Here(shard_class) for _ in range(min(count, count_max))]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"merge": "Mean", "merge_tolerance": 0.0, "hidden": (9,), "lr": 0.05, "momentum": 0.9},
        pytest.param(
            {
                "crash_share": 0.5,
                "leave_per_minute": 60.0,
                "join_per_minute": 60.0,
                "checkpoint_every_s": 1.0,
                "seconds": 6.0,
            },
            marks=pytest.mark.quality,
        ),
    ],
)
def test_distributed_run_equals_local_run(changes: dict[str, Any]) -> None:
    scenario = replace(SWARM, **changes)
    whole = run(scenario)
    divided = run(scenario, pool=in_shards(3))
    assert whole.trace_hash == divided.trace_hash
    assert whole.series == divided.series
    assert whole.merges > 0
    assert whole.events > 100


@pytest.mark.parametrize(
    "changes",
    [
        {"attack": "flip"},
        {"baseline": "fedavg"},
        {"mode": "sparse", "same_init": True},
    ],
)
def test_some_keys_need_one_process(changes: dict[str, Any]) -> None:
    assert can_distribute(SWARM)
    assert not can_distribute(replace(SWARM, **changes))
