"""Lets the processes of a run start together, and hands their results to the parent.

They communicate through files in a directory that the parent has created.
"""

from __future__ import annotations

import json
import math
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file
from torch import nn

from p2pnode import Swarm, join
from p2pnode.errors import ControlError, NotRunning
from p2pnode.protocols.encoding.tensors import State

# The only settings that differ from the defaults. They keep the swarm on this machine.
LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
WAIT_S_MAX = 600.0  # For all members to start, on a busy machine.
POLL_S = 0.05
TRAFFIC_POLL_S = 0.2


class Meeting:
    """One member's access to the directory. Member 0 creates the swarm.

    Args:
        directory: The same for all members.
        index: This member's number.
        members: Number of members.
    """

    def __init__(self, directory: Path, index: int, members: int) -> None:
        self.index = index
        self.own_directory = directory / str(index)
        self._directory = directory
        self._members = members
        self._received_bytes = 0
        self._has_left = threading.Event()

    def join_arguments(self) -> dict[str, Any]:
        """Return the keyword arguments for `p2pnode.join`, as soon as there is an invitation."""
        arguments = {"data_dir": self.own_directory / "node", "config": LOOPBACK}
        if self.index == 0:
            return arguments
        path = self._directory / "invitation"
        wait_for(path.exists, "the invitation")
        return arguments | {"invitation": path.read_text("utf-8")}

    def wait_for_all(self, swarm: Swarm) -> None:
        """Return once every member is connected to the swarm."""
        if self.index == 0:
            partial_file = self.own_directory / "invitation"
            partial_file.write_text(swarm.invite(), "utf-8")
            partial_file.rename(self._directory / "invitation")
        wait_for(lambda: swarm.status().peers > 0, "a peer")
        (self.own_directory / "ready").touch()
        wait_for(lambda: len([*self._directory.glob("*/ready")]) == self._members, "all members")
        self._watcher = threading.Thread(target=self._watch_traffic, args=(swarm,), daemon=True)
        self._watcher.start()

    def save_outcome(self, model: nn.Module) -> None:
        """Save the model that the script holds after leaving, and the bytes that it received."""
        self._has_left.set()
        self._watcher.join()  # If it freed the swarm's tensors during the exit, torch would abort.
        state = {name: value.contiguous().clone() for name, value in model.state_dict().items()}
        save_file(state, self.own_directory / "model.safetensors")
        (self.own_directory / "received.json").write_text(json.dumps(self._received_bytes), "utf-8")

    def load_outcome(self) -> tuple[State, int]:
        """Return what `save_outcome` has saved."""
        received_bytes = json.loads((self.own_directory / "received.json").read_text("utf-8"))
        return load_file(self.own_directory / "model.safetensors"), received_bytes

    def _watch_traffic(self, swarm: Swarm) -> None:
        """Poll the status, since updates still arrive while leaving, and then there is no node."""
        while not self._has_left.wait(TRAFFIC_POLL_S):
            with suppress(ControlError, NotRunning, OSError):
                self._received_bytes = max(self._received_bytes, swarm.status().bytes_received)


def create_swarm(data_dir: Path, config: Mapping[str, object] | None = None) -> str:
    """Return an invitation from the member in `data_dir`, so that all scripts can start at once."""
    model = nn.Linear(1, 1)
    with join(model, steps=math.inf, data_dir=data_dir, config=config, quiet=True) as swarm:
        return swarm.invite()


def wait_for(condition: Callable[[], object], what: str) -> None:
    """Poll until `condition` holds. Raises `TimeoutError` after `WAIT_S_MAX`."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {WAIT_S_MAX:.0f} s for {what}")
        time.sleep(POLL_S)
