"""Show a simulation on the dashboard, which lets the user move through all of its frames."""

from collections.abc import Sequence
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.monitoring.dashboard.buffer import JsonObject, StreamBuffer
from p2pnode.status.alerts import Severity

MAX_FRAMES = 256  # A simulation produces 200.


class SimulationReplay:
    """A `FrameSource` for a simulation, which adds frames to `buffer` while it runs.

    Args:
        about: The run's name, its length in virtual seconds, and its faults.
    """

    def __init__(self, about: JsonObject) -> None:
        self.buffer = StreamBuffer(about, max_frames=MAX_FRAMES)

    def finish(self, *, failures: Sequence[str], warnings: Sequence[str]) -> None:
        """Show the verdict that the command prints."""
        alerts = [{"severity": Severity.ERROR, "message": message} for message in failures]
        alerts += [{"severity": Severity.WARNING, "message": message} for message in warnings]
        summary = {"severity": "ok", "message": "The simulation is finished"}
        self.buffer.add_events([{"event": "verdict", "alerts": alerts, "summary": summary}])

    async def refresh(self) -> None:
        """Do nothing: the simulation adds its own frames."""

    async def handle_action(self, request: JsonObject) -> dict[str, Any]:
        raise ConfigError("simulated nodes can't be controlled", code=ErrorCode.INVALID_REQUEST)
