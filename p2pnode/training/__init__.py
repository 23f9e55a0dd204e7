"""Train the model in a separate process, so that the network never waits for torch.

The node sends the requests in `messages.py`, and `supervisor.py` keeps a process alive that answers
them. In that process, `session.py` routes each request to the learner of the mode (`learners/`).
The node's side never imports torch, and neither does importing this package.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping

from p2pnode.errors import ConfigError, ErrorCode

# The modules that answer the requests in `messages.py`, keyed by the `trainer` setting.
PROGRAMS: Mapping[str, str] = {
    "torch": "p2pnode.training.process",
}


def is_trainer() -> bool:
    """Return True if a node started this process to train."""
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    return spec is not None and spec.name in PROGRAMS.values()


def find_program(name: str) -> str:
    """Return the module to run for a name in `PROGRAMS`, or raise ConfigError."""
    if name not in PROGRAMS:
        raise ConfigError(
            f"unknown trainer '{name}'; choose from {', '.join(PROGRAMS)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="trainer",
        )
    return PROGRAMS[name]
