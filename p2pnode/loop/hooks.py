"""What a callback for a training framework needs of a member, beyond the methods of `Swarm`."""

from collections.abc import Mapping, Sequence

from p2pnode.loop.link.planned import Comparison
from p2pnode.loop.member import Member
from p2pnode.loop.methods.lifecycle import Lifecycle
from p2pnode.loop.methods.stepping import Stepper
from p2pnode.loop.methods.swapping import WeightSwap


class CallbackHooks:
    """A framework owns the loop, so its callback can't use `with` blocks or `Swarm.epoch`."""

    def __init__(
        self, member: Member, swap: WeightSwap, stepper: Stepper, lifecycle: Lifecycle
    ) -> None:
        self._member = member
        self._swap = swap
        self._stepper = stepper
        self.plan = member.arguments.plan
        self.are_all_private = member.are_all_private
        self.log_metrics = member.log_metrics
        self.call_while_waiting = member.waiting.call_on_poll
        self.on_loader = member.on_loader
        self.attach = swap.leave_to_callback
        self.hold_shared = swap.hold
        self.release_shared = swap.release
        self.finish = lifecycle.finish

    @property
    def has_shared_weights(self) -> bool:
        """True between `hold_shared` and `release_shared`, and in a `Swarm.shared` block."""
        return self._swap.is_swapped

    def mean(self, metrics: Mapping[str, float], weight: float) -> Mapping[str, float]:
        """Like `Swarm.mean`, but it matches only the calls of other callbacks."""
        return self._stepper.mean(metrics, weight, caller="callback")

    def compare(self, topic: str, values: Sequence[float]) -> Comparison:
        """See `PlannedRun.compare`. An open-ended run compares nothing."""
        planned = self._member.planned
        if planned is None:
            return Comparison(is_unanimous=True, mean=tuple(values))
        return planned.compare(topic, values)
