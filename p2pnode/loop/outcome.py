"""Which model a training loop leaves the swarm with, and who has trained it."""

from dataclasses import dataclass, field
from enum import Enum, auto

from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.status.progress import describe_run


class OutcomeReason(Enum):
    """Which weights the model holds after `Swarm.close`."""

    SHARED = auto()  # The shared weights.
    ALONE = auto()  # The local weights: no other member has taken part.
    NOT_FINITE = auto()  # The local weights: the shared weights contain NaN or infinity.
    LAYERS_CHANGED = auto()  # The local weights: the model's layers changed after `join`.
    INTERRUPTED = auto()  # The local weights: the script or its node stopped before the end.
    LOADED = auto()  # The weights that the script has loaded or changed after its last step.


_EXPLANATIONS = {
    OutcomeReason.ALONE: "no other member has taken part",
    OutcomeReason.NOT_FINITE: "the shared weights are not finite",
    OutcomeReason.LAYERS_CHANGED: "its layers have changed since join()",
    OutcomeReason.INTERRUPTED: "the run was interrupted, and can be resumed",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of `Swarm.close`. As a string, it is the loop's last line on stderr.

    Attributes:
        reason: Which weights the model holds.
        run_id: Identifies the run among the members, in hex.
        run_name: The name that the user gave the run, if any.
        digest: Of the shared parameters that the model holds. Empty after an interruption.
        members: Who has trained in a planned run, and for how many steps.
        is_final: True if this member has seen the run end for all. Other members' updates can
            then no longer change the shared model.
        epsilon: The privacy loss of all of this member's steps, over all its runs. None if it is
            not private, and on every rank but 0.
    """

    reason: OutcomeReason
    run_id: str = ""
    run_name: str = ""
    digest: str = ""
    members: tuple[Contribution, ...] = ()
    is_final: bool = False
    epsilon: float | None = field(default=None, compare=False)

    @property
    def is_shared(self) -> bool:
        """True if the model holds the shared weights."""
        return self.reason is OutcomeReason.SHARED

    def __str__(self) -> str:
        if self.reason in _EXPLANATIONS:
            return f"the model holds the local weights: {_EXPLANATIONS[self.reason]}"
        if self.is_final:
            line = describe_run(self.run_id, self.run_name, self.digest, self.members)
        else:
            line = (
                f"left the run with model {self.digest}; members that train on will end with "
                "another model, which may forget your data"
            )
        if self.reason is OutcomeReason.LOADED:
            line += "; these are the weights that the script has loaded, not the last shared ones"
        return line
