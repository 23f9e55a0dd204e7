"""Divide the nodes of one simulation among several processes."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

from p2pnode.simulations.scenarios.scenario import Scenario

PendingResult = Callable[[], Any]  # Waits for the result of a remote call.


class ShardProcess(Protocol):
    """A process that hosts a *shard*: an object that holds some of the nodes."""

    def start(self, method: str, *arguments: Any) -> PendingResult:
        """Start a call of the shard's method. Calls run in order."""


# Returns at most a given number of processes, each with a new instance of a class of shards.
ProcessPool = Callable[[type, int], Sequence[ShardProcess]]


class LocalProcess:
    """A `ShardProcess` whose calls run at once, in this process."""

    def __init__(self, shard: object) -> None:
        self._shard = shard

    def start(self, method: str, *arguments: Any) -> PendingResult:
        result = getattr(self._shard, method)(*arguments)
        return lambda: result


def node_ranges(
    count: int, processes: Sequence[ShardProcess]
) -> Iterator[tuple[ShardProcess, range]]:
    """Yield each process with an equal part of `count` nodes."""
    parts = len(processes)
    for number, process in enumerate(processes):
        yield process, range(count * number // parts, count * (number + 1) // parts)


def can_distribute(scenario: Scenario) -> bool:
    """Return True if the nodes of a run can be divided among processes."""
    return not (scenario.with_ledger or scenario.attack or scenario.baseline)
