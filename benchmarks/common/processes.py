"""What benchmarks with real processes have in common."""

import math
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil
from torch import nn

from p2pnode import join

# The only settings that differ from the defaults. They keep the swarm on this machine.
LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}


def create_swarm(data_dir: Path, config: Mapping[str, object] | None = None) -> str:
    """Return an invitation from the member in `data_dir`, so that all scripts can start at once."""
    model = nn.Linear(1, 1)
    with join(model, steps=math.inf, data_dir=data_dir, config=config, quiet=True) as swarm:
        return swarm.invite()


def redirect_output(path: Path) -> None:
    """Append all further output of this process and of its children to a file."""
    output = path.open("a", buffering=1, encoding="utf-8")
    for descriptor in (1, 2):
        os.dup2(output.fileno(), descriptor)
    sys.stdout = output
    sys.stderr = output


def process_tree(pid: int) -> list[psutil.Process]:
    """Return a process and its descendants, or nothing if it has ended."""
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(pid)
        return [parent, *parent.children(recursive=True)]
    return []


def signal_tree(pid: int, number: int) -> None:
    """Send a signal to a process and its descendants."""
    for process in process_tree(pid):
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)
