"""Simulations whose failure must not become a figure."""

from typing import Any

import p2pnode
from p2pnode.simulations.result import Result


def simulate(*task: Any, **keys: Any) -> dict[str, Result]:
    """Call `p2pnode.simulate` for one seed, and return each arm's run. Raises `RuntimeError`."""
    result = p2pnode.simulate(*task, progress=False, **keys)
    if not result.ok:
        raise RuntimeError(result.failures[0])
    return {arm: run for arm, [run] in result.runs.items()}
