"""The phases that a member goes through in a run, and the only transitions between them.

`rounds.planned.mode` decides which conditions hold. Every start begins in `TRAINING` again.
"""

from collections.abc import Callable
from enum import Enum, IntEnum, auto
from typing import NamedTuple


class Phase(Enum):
    """Where a member stands in its run."""

    TRAINING = auto()  # It takes steps.
    OVERRUN = auto()  # Its further steps don't count, but its script has yet to notice that.
    WAITING = auto()  # It publishes its last updates, and waits for the others' steps.
    AGREEING = auto()  # It has stated its ledger, and waits for the others to state the same.
    DESERTED = auto()  # It only evaluates, and all who train have gone without finishing.
    FROZEN = auto()  # Its ledger no longer changes.
    OVER = auto()  # It also knows who has ended with that ledger.


class EndReason(IntEnum):
    """Why a member has stopped training."""

    NONE = 0  # It has not, or it never trains.
    DONE = 1  # Its script has ended its loop, or its task has completed its plan.
    BUDGET_SPENT = 2
    CREATOR = 3  # The swarm's creator has ended an open-ended run.
    MISSED = 4  # The run has ended before this start, or while the member was away or catching up.


class Condition(Enum):
    """What causes a transition. The design page shows these texts."""

    NO_STEPS_LEFT = "it has a reason to end, or only evaluates"
    PAST_THE_END = "it is beyond its plan, and beyond a member that has finished"
    ALL_HAVE_STOPPED = "its last update is published, and no awaited member has steps left"
    REOPENED = "a member with steps left has returned, or its ledger is replaced or restored"
    AGREED = "a quorum and all awaited members state its ledger, and somebody has finished"
    NOBODY_LEFT = "it waits for nobody, but nobody has finished"
    SOMEBODY_BACK = "a member has returned"
    RESTORED = "it has loaded the ledger that it froze before this start"
    CONFIRMED = "its peers know that, and all have frozen that ledger too, or have given it up"


class Transition(NamedTuple):
    """One row of `TRANSITIONS`."""

    source: Phase
    condition: Condition
    target: Phase


# Of the rows of one phase, the first whose condition holds applies.
TRANSITIONS = (
    Transition(Phase.TRAINING, Condition.NO_STEPS_LEFT, Phase.WAITING),
    Transition(Phase.TRAINING, Condition.PAST_THE_END, Phase.OVERRUN),
    Transition(Phase.OVERRUN, Condition.NO_STEPS_LEFT, Phase.WAITING),
    Transition(Phase.WAITING, Condition.RESTORED, Phase.FROZEN),
    Transition(Phase.WAITING, Condition.ALL_HAVE_STOPPED, Phase.AGREEING),
    Transition(Phase.AGREEING, Condition.REOPENED, Phase.WAITING),
    Transition(Phase.AGREEING, Condition.AGREED, Phase.FROZEN),
    Transition(Phase.AGREEING, Condition.NOBODY_LEFT, Phase.DESERTED),
    Transition(Phase.DESERTED, Condition.SOMEBODY_BACK, Phase.AGREEING),
    Transition(Phase.FROZEN, Condition.CONFIRMED, Phase.OVER),
)


def find_transition(phase: Phase, holds: Callable[[Condition], bool]) -> Transition | None:
    """Return the transition that is due in a phase, if any."""
    return next((row for row in TRANSITIONS if row.source is phase and holds(row.condition)), None)
