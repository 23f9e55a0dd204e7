"""Describe and log the use of a node's privacy budget."""

from __future__ import annotations

import logging
import math

from p2pnode.config.privacy import EPSILON_MAX
from p2pnode.protocols.api.events import PrivacySpent

log = logging.getLogger(__name__)

BUDGET_SPENT_NOTICE = (
    "the privacy budget is spent, so this node sends no more updates and still receives those of "
    "others"
)
BUDGET_PENDING_NOTICE = "this node sends no update until a peer has told it what it spent before"


def describe_privacy_spent(spent: PrivacySpent) -> str:
    """Return a text like "epsilon 3.1 of 8 for each sample, delta 0.00001".

    Epsilon is rounded up, but not past a limit that it hasn't exceeded.
    """
    scale = 10 if spent.epsilon >= 1 else 100
    epsilon = math.ceil(spent.epsilon * scale) / scale
    if spent.epsilon <= spent.epsilon_max:
        epsilon = min(epsilon, spent.epsilon_max)
    limit = f" of {spent.epsilon_max:g}" if spent.epsilon_max < EPSILON_MAX else ""
    delta = f"{spent.delta:.14f}".rstrip("0")
    return f"epsilon {epsilon:g}{limit} for each sample, delta {delta}"


class PrivacyLog:
    """Logs the privacy budget at startup, and once more when it runs out.

    Args:
        initial: The budget at startup, or None if the node has none.
    """

    def __init__(self, initial: PrivacySpent | None) -> None:
        self._logged_exhaustion = False
        if initial is not None:
            notice = BUDGET_SPENT_NOTICE if initial.is_over else BUDGET_PENDING_NOTICE
            log.info("private: %s; %s", describe_privacy_spent(initial), notice)

    def update(self, spent: PrivacySpent | None) -> None:
        if spent is not None and spent.is_over and not self._logged_exhaustion:
            self._logged_exhaustion = True
            log.warning("%s; %s", describe_privacy_spent(spent), BUDGET_SPENT_NOTICE)
