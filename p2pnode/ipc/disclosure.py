"""What a private member may disclose of the values that depend on its data.

A member is private if it has a privacy budget. That one fact, `is_private`, turns off everything
that is derived from local data, except for the noisy gradients. A trainer still reports exact
losses and counts, because the node shows them to its owner. Nothing that peers can notice may use
them: messages, but also the pace and length of rounds, and refused merges.
"""

import math
from dataclasses import replace

from p2pnode.config.privacy import coarse
from p2pnode.protocols.api.jobs import ModelTrained, StepsTaken


def disclosed_samples(count: int, *, is_private: bool) -> int:
    """Return the number of samples that peers may know. 0 means unknown and stays 0."""
    return coarse(count) if is_private and count else count


def disclosed_round[Round: (ModelTrained, StepsTaken)](result: Round, *, is_private: bool) -> Round:
    """Return the result of a round as the protocols may see it."""
    if not is_private:
        return result
    # NaN means that there is no update, which peers notice anyway.
    loss = 0.0 if math.isfinite(result.loss) else math.nan
    if isinstance(result, StepsTaken):
        # Verdicts and statistics rest on local data. Strides follow from the noisy steps alone.
        result = replace(
            result,
            verdict=None,
            statistics=b"",
            class_means=None,
            refit_obstacle=None,
            has_averages=False,
        )
    samples = disclosed_samples(result.samples, is_private=True)
    return replace(result, loss=loss, samples=samples, trouble="")
