"""The records that a training loop shares with its session."""

from contextlib import suppress
from dataclasses import dataclass

from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.gradients import GradientCode
from p2pnode.learning.privacy.loop_budget import StepCounter
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.unshared import FrozenRecord
from p2pnode.loop.host.validation import Evaluate
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import check_streamed
from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.storage.gradient_terms import GradientTerms


@dataclass(frozen=True, slots=True, kw_only=True)
class StartingPoint:
    """The state from which the loop continues.

    Attributes:
        weights: The weights to load. They are valid only until the node's next request.
        unshared: The other tensors to load: buffers, local layers and target networks.
        notices: What the user must know about `unshared`.
    """

    weights: Model
    unshared: State
    notices: tuple[str, ...] = ()


class LatestCopy:
    """What a checkpoint needs from the loop, besides the shared model.

    Attributes:
        unshared: The tensors that peers never receive, once there is a `final`.
        steps: The loop's step count when the copy was made.
        final: The loop's final weights, once it has ended. They need not be a copy.
        shared_digest: Their digest, if they are the shared weights.
        reason: Which weights they are.
    """

    def __init__(self, loop: LoopModel) -> None:
        self.unshared: State = {}
        self.steps = loop.steps
        self.final: Model | None = None
        self.shared_digest = ""
        self.reason = OutcomeReason.INTERRUPTED
        self._loop = loop

    def follow_steps(self) -> None:
        """Take the loop's current step count."""
        self.steps = self._loop.steps

    def finalize(self, schema: Schema, weights: Model, outcome: Outcome) -> None:
        """Store the loop's final model. If it is invalid, keep the last valid copy."""
        self.shared_digest = outcome.digest if outcome.is_shared else ""
        self.reason = outcome.reason
        with suppress(tensors.ModelError):
            check_streamed(schema, weights)
            self.unshared = self._loop.unshared.copy()
            self.follow_steps()
            self.final = weights


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopContext:
    """Everything about a training loop that is known before its node sends `Start`.

    Attributes:
        schema: The tensors that are shared with peers.
        buffers: The buffers that travel with the initial weights.
        frozen: Summaries of the frozen parameters at the first start. They keep `schema` the same
            if the script modifies those parameters, for example in an EMA teacher.
        samples: Number of local training samples, or 0 if it is unknown.
        evaluate: The user's function, if it may be called during training.
        counter: Counts DP-SGD steps, if the loop trains with differential privacy.
        plan: See `Arguments`, also for `gradient_terms`.
        gradient_code: None unless the member shares gradients.
    """

    loop: LoopModel
    schema: Schema
    buffers: InitialBuffers
    frozen: FrozenRecord
    samples: int
    evaluate: Evaluate | None
    counter: StepCounter | None
    plan: int = 0
    gradient_terms: GradientTerms | None = None
    gradient_code: GradientCode | None = None
