"""Trains the model in a process of its own, so that the network never waits for torch.

The node sends the requests of `messages.py`; `supervisor.py` keeps a process alive that answers
them. In our own process, `process.py` starts `learner.py`, which owns the model. The node's side
never imports torch, and importing the package loads nothing.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from p2pnode.errors import ConfigError

# Trainers that a node can start, by their names in the configuration: modules that answer the
# requests of `messages.py`.
PROGRAMS: Mapping[str, str] = {
    "torch": "p2pnode.training.process",
}


def is_trainer() -> bool:
    """Return True if a node started this process to train."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    return spec is not None and spec.name in PROGRAMS.values()


def find_program(name: str) -> str:
    """Return the module to run for a name in `PROGRAMS`. Raises ConfigError."""
    if name not in PROGRAMS:
        raise ConfigError(f"there is no trainer '{name}'; choose from {', '.join(PROGRAMS)}")
    return PROGRAMS[name]
