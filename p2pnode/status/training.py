"""What a node is doing: the only source of the states that `status` and the dashboard show."""

from dataclasses import dataclass
from enum import StrEnum, auto

from p2pnode.config.units import format_duration
from p2pnode.protocols.api.events import Activity
from p2pnode.status.node import MemberStatus, NodeState, NodeStatus, PrivacyState, TrainerState

STALLED_S = 60.0  # Training that completes no round for this long is not called running.


class TrainingState(StrEnum):
    """Whether a node trains, in one word."""

    STARTING = auto()
    RUNNING = auto()
    WAITING = auto()  # It needs members, samples or its first step.
    STALLED = auto()
    IDLE = auto()  # It has nothing to learn, or is outside its active hours.
    PAUSED = auto()
    EVALUATING = auto()
    FAILING = auto()
    FINISHED = auto()
    STOPPING = auto()
    STOPPED = auto()
    UNRESPONSIVE = auto()  # Its control socket gives no status.
    ONLINE = auto()  # A remote member that may be training. Members don't report a pause.
    ABSENT = auto()  # A remote member that has left, or can't be reached.


@dataclass(frozen=True, slots=True)
class Training:
    """A state, and the longer phrase for it if there is one."""

    state: TrainingState
    phrase: str = ""

    def __str__(self) -> str:
        return self.phrase or self.state


_TRAINER_STATES = {
    TrainerState.FAILING: Training(TrainingState.FAILING),
    TrainerState.IDLE: Training(TrainingState.IDLE, "idle, because the loss has stopped falling"),
    TrainerState.FINISHED: Training(TrainingState.FINISHED),
    TrainerState.EVALUATING: Training(TrainingState.EVALUATING, "only evaluating"),
    TrainerState.NO_SAMPLES: Training(TrainingState.WAITING, "waiting for samples"),
}
_REPORTED_STATES: dict[Activity | None, TrainingState] = {
    Activity.SATISFIED: TrainingState.IDLE,
    Activity.FINISHED: TrainingState.FINISHED,
    Activity.EVALUATING: TrainingState.EVALUATING,
}


def derive_training(status: NodeStatus) -> Training:
    """Return what a node is doing, given its own status."""
    is_loop = status.is_custom_loop
    if status.state is NodeState.NEW:
        return Training(TrainingState.STARTING, status.state)
    if status.state is not NodeState.RUNNING:
        return Training(TrainingState(status.state))
    if status.paused:
        return Training(TrainingState.PAUSED, "not publishing" if is_loop else "")
    if status.active and status.active.idle:
        phrase = f"{'offline' if is_loop else 'idle'} until {status.active.until}"
        return Training(TrainingState.IDLE, phrase)
    if status.trainer.state in _TRAINER_STATES:
        return _TRAINER_STATES[status.trainer.state]
    if status.privacy and status.privacy.state is PrivacyState.SPENT:
        return Training(TrainingState.FINISHED, "finished, because the privacy budget is spent")
    if status.holdup:
        return Training(TrainingState.WAITING, status.holdup.message)
    activity = status.members[0].activity if status.members else None
    if activity is Activity.EVALUATING:
        return _TRAINER_STATES[TrainerState.EVALUATING]
    if is_loop and activity is Activity.FINISHED:
        return Training(TrainingState.FINISHED)
    if part := status.participation:
        return Training(TrainingState.RUNNING, f"{part.activity} in round {part.round:,}")
    if not status.steps:
        phrase = f"waiting for {'other members, or ' if is_loop else ''}the first step"
        return Training(TrainingState.WAITING, phrase)
    if status.stepped_s is not None and status.stepped_s > STALLED_S:
        phrase = f"no round completed for {format_duration(status.stepped_s)}"
        return Training(TrainingState.STALLED, phrase)
    return Training(TrainingState.RUNNING)


def derive_member_state(member: MemberStatus) -> TrainingState:
    """Return what a remote member is doing, as far as its last report shows."""
    if member.is_absent:
        return TrainingState.ABSENT
    return _REPORTED_STATES.get(member.activity, TrainingState.ONLINE)
