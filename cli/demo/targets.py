"""The target that ends a demo, the progress toward it, and the final verdict.

A value that a node hasn't reported yet counts as missing. It is never guessed.
"""

import asyncio
import contextlib
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from p2pnode.cli.demo.nodes import STATUS_S_MAX, DemoNode, Team
from p2pnode.cli.render import Document, percent
from p2pnode.errors import ControlError, NotRunning
from p2pnode.monitoring.client import ask_async
from p2pnode.protocols.rounds.status import LedgerStatus

TASK = "digits"
TARGET_ACCURACY = 0.93  # Every node reaches this with its peers, and none alone.
# Nodes stop learning this far above the target, so that the last updates can't undo it.
ACCURACY_MARGIN = 0.005

# From the last gradient until all nodes have it: a few exchanges between processes, on a loaded
# machine.
SETTLE_S_MAX = 20.0

NODE_KEYS = (
    "pid",
    "peer_id",
    "peers",
    "age",
    "steps",
    "merges",
    "bytes_sent",
    "bytes_received",
    "test_loss",
    "test_accuracy",
    "alone_accuracy",
    "ledger_entries",
    "bytes_per_gradient",
    "state_digest",
)


@dataclass(frozen=True, slots=True)
class TargetProgress:
    """What the nodes are doing, and which fraction of the target they have reached, if known."""

    description: str
    fraction: float | None


@dataclass(frozen=True, slots=True)
class DemoTarget:
    """All nodes end with identical weights, whose test accuracy is at least `accuracy`."""

    accuracy: float

    def progress(self, team: Team) -> TargetProgress:
        if all(node.figure("paused") for node in team):
            return TargetProgress("exchanging the last updates", fraction=None)
        lowest = min(map(_accuracy, team))
        fraction = lowest / self.accuracy if lowest < self.accuracy else 1.0
        return TargetProgress(f"training: lowest accuracy {percent(lowest)}", fraction=fraction)

    async def steer(self, team: Team, seconds: float, seconds_max: float) -> None:
        """Pause near the end, so that the last updates arrive. Resume if they undo the target."""
        if self._learned(team, with_margin=True) or _is_late(seconds, seconds_max):
            running = [node for node in team if not node.figure("paused")]
            await asyncio.gather(*(_order(node, "pause") for node in running))
        elif self.finished(team):
            await asyncio.gather(*(_order(node, "resume") for node in team))

    def is_over(self, team: Team, seconds: float, seconds_max: float) -> bool:
        """Return True if the nodes have reached the target, or have no time to resume."""
        return self.finished(team) if _is_late(seconds, seconds_max) else self.reached(team)

    def finished(self, team: Team) -> bool:
        """Return True if all nodes have paused, and have evaluated the same shared model."""
        quiet = all(
            node.figure("paused") and node.figure("evaluated") and _ledger(node).settled
            for node in team
        )
        return quiet and _digests_equal(team)

    def reached(self, team: Team) -> bool:
        return self.finished(team) and self._learned(team)

    def _learned(self, team: Team, *, with_margin: bool = False) -> bool:
        """Return True if the model meets the target, or with `with_margin` a stricter target."""
        goal = min(1.0, self.accuracy + ACCURACY_MARGIN) if with_margin else self.accuracy
        known = not with_margin or None not in _values(team, "alone_accuracy")
        return known and all(_accuracy(node) >= goal for node in team)

    def figures(self, team: Team) -> Document:
        before, after = _losses(team)
        return {
            "start_loss": before,
            "end_loss": after,
            "target_accuracy": self.accuracy,
            "digests_equal": _digests_equal(team),
        }

    def verdict(self, team: Team, seconds: float, seconds_max: float) -> str:
        if not self._learned(team):
            missed = [node.config.name for node in team if _accuracy(node) < self.accuracy]
            return (
                f"{', '.join(missed)} did not reach {percent(self.accuracy)} together within "
                f"{seconds_max:.0f} s"
            )
        if not self.finished(team):
            return f"the {len(team)} nodes did not converge within {seconds_max:.0f} s"
        agreed = f"all {len(team)} nodes hold identical weights after {seconds:.0f} s"
        return f"{agreed}, and reached the target"


def _values(team: Team, key: str) -> list[Any]:
    """Return a figure of each node; None where the node hasn't reported it."""
    return [node.figure(key) for node in team]


def _digests_equal(team: Team) -> bool:
    return all(len(set(_values(team, key))) == 1 for key in ("state_digest", "ledger_digest"))


def _losses(team: Team) -> list[float | None]:
    """Return the mean test loss over the nodes, at the start and now."""
    return [
        None if None in losses else fmean(losses)
        for losses in (_values(team, "start_loss"), _values(team, "test_loss"))
    ]


def _accuracy(node: DemoNode) -> float:
    return node.figure("test_accuracy") or 0.0


def _ledger(node: DemoNode) -> LedgerStatus:
    return (node.status and node.status.ledger) or LedgerStatus()


def _is_late(seconds: float, seconds_max: float) -> bool:
    return seconds_max - seconds <= min(SETTLE_S_MAX, seconds_max / 2)


async def _order(node: DemoNode, action: str) -> None:
    """Pause or resume a node. One that misses a pause is asked again at the next poll."""
    with contextlib.suppress(NotRunning, ControlError, TimeoutError):
        await ask_async(node.config.data_dir, {"do": action}, STATUS_S_MAX)
