"""Describe the use of a node's privacy budget."""

import math

from p2pnode.config.privacy import EPSILON_MAX
from p2pnode.protocols.api.jobs import PrivacySpent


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
