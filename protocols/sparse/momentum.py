"""Let a swarm move faster than the mean of its members' steps, as far as that is safe.

The mean of N members is less noisy than one member, so it tolerates larger steps. After each
update, a member therefore moves its local model ahead, by a fraction of what the swarm has lately
moved in as many steps. That *outer momentum* is published with its next progress. Along a steady
direction, a momentum m multiplies the learning rate by the *gain*, 1 / (1 - m). The gain is at most
the effective number of members, so the swarm is never noisier than one machine.

Every time here counts optimizer steps, and none counts rounds. A round may have one step, while the
optimizer's own momentum spans ten, and an outer loop that is faster than that oscillates.

* The swarm's velocity is a mean over `MEMORY_STEPS`, so quick changes are not amplified.
* The momentum rises for `WARMUP_STEPS`. The first moves of a run are the largest, and soon end.
* It falls without *agreement*: while this member's steps undo its peers' past updates, as they do
  once the loss has stopped falling. A gain would then amplify only noise.
* It only multiplies what this member's own steps do. So it ends with the learning rate, and a
  sudden large update, as after a partition, is not repeated.

The constants were chosen in docs/design/learning.md.

Sources: Hsu et al. 2019 (FedAvgM), arXiv 1909.06335; Kim et al. 2024 (FedACG), arXiv 2201.03172;
Douillard et al. 2023 (DiLoCo), arXiv 2311.08105.
"""

import math

from p2pnode.protocols.sparse.model import Lead

GAIN_MAX = 4.0
MEMORY_STEPS = 10
WARMUP_STEPS = 120
# The gain falls while the agreement is below this cosine, at most to 1 in `FADE_STEPS`. It returns
# as fast. A model that still improves is often just below 0.
AGREEMENT_MIN = -0.03
FADE_STEPS = 500
EVIDENCE_STEPS_MAX = 30  # A longer round is still one measurement.


class OuterMomentum:
    """Applies the rules in the module docstring for one start of one member.

    Attributes:
        gain: That of the latest update.
    """

    def __init__(self) -> None:
        self.gain = 1.0
        self._exponent = 1.0  # The gain is its limit to this power.
        self._all_steps = 0.0  # Of the swarm.
        self._remembered_steps = 0.0  # Those behind the model's sum of recent moves.

    def record_agreement(self, cosine: float, steps: int) -> None:
        """Record the cosine between a round of `steps` steps and the peers' past updates."""
        direction = min(1.0, max(-1.0, 1 - cosine / AGREEMENT_MIN))
        change = direction * min(steps, EVIDENCE_STEPS_MAX) / FADE_STEPS
        self._exponent = min(1.0, max(0.0, self._exponent + change))

    def lead(
        self,
        *,
        steps: int,
        swarm_steps: float,
        effective_members: float,
        distance: float,
        moves_norm: float,
    ) -> Lead:
        """Return how far to move ahead after an update.

        Args:
            steps: This member's steps in that update. Its next round is expected to be as long.
            swarm_steps: Those behind all updates since its last, each times its author's share.
            effective_members: See `SwarmSummary`.
            distance: How far those steps of this member have moved its model.
            moves_norm: The length of the shared model's recent moves, at the same parameters.
        """
        self._all_steps += swarm_steps
        self._remembered_steps += swarm_steps
        full_gain = min(GAIN_MAX, effective_members) ** self._exponent
        momentum = (1 - 1 / full_gain) * min(1.0, self._all_steps / WARMUP_STEPS)
        self.gain = 1 / (1 - momentum)
        factor = momentum * steps / self._remembered_steps
        factor = min(factor, (self.gain - 1) * distance / moves_norm) if moves_norm else 0.0
        decay = math.exp(-swarm_steps / MEMORY_STEPS)
        self._remembered_steps *= decay
        return Lead(factor=factor, decay=decay)
