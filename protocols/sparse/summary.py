"""All that a member's round depends on of the other members.

A `SwarmView` has one of two sources: the headers of the members' updates (`from_headers`), or the
totals of in-network aggregation (`from_totals`). The outer step, the vote and the drift correction
don't know which.

A member's *averaging weight*, or *weight*, is its fraction of the swarm's samples. While the swarm
corrects drift, weights are multiplied by the members' *gradient scales*. Adam divides each member's
gradients by their own size, and would otherwise mute the member that the model serves worst.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

from p2pnode.protocols.api.jobs import Terms
from p2pnode.protocols.sparse.code import UpdateHeader
from p2pnode.protocols.wire.identity import LogId, PeerId

SHARE_MIN = 2.0**-10  # Smaller updates would be lost in the rounding of entries.
SCALE_RATIO_MAX = 4.0  # A gradient scale counts as at most this far from the members' usual one.
SPEED_DECAY = 0.9  # Per round.
SPEED_RATIO_MAX = 16.0  # Bounds the effect of a backlog, a pause or a false claim.


@dataclass(frozen=True, slots=True, kw_only=True)
class Share:
    """How much a member's update counts.

    Attributes:
        fraction: The shared model moves by this multiple of the member's progress.
        swarm_steps: The steps behind all updates since the member's last, each times its fraction.
    """

    fraction: float
    swarm_steps: float


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmSummary:
    """The swarm as one member sees it at the end of a round.

    Attributes:
        members: Those that contribute, including this one.
        weight: This member's averaging weight.
        effective_members: The number of equal members whose mean would be as noisy.
        usual_steps: The steps behind a round of the swarm.
        by_weight: This member's share if each update counts by its author's weight.
        by_speed: Its share if each member counts by its weight, however many steps it takes.
    """

    members: int
    weight: float
    effective_members: float
    usual_steps: float
    by_weight: Share
    by_speed: Share


class VariateHolders(ABC):
    """The members that hold a control variate, during one correction; see `drift`.

    Attributes:
        has_returning_updates: True if this member's updates arrive as a part of the others'.
    """

    has_returning_updates: bool

    @property
    @abstractmethod
    def weight(self) -> float:
        """This member's averaging weight, as of its last update."""

    @property
    @abstractmethod
    def usual_steps(self) -> float:
        """The steps of a round, by which all members scale an update alike. 0 if it is unknown."""

    @abstractmethod
    def begin_update(self, own: UpdateHeader) -> float:
        """Return the weight of the variates that were lost since this member's last update."""

    @abstractmethod
    def record_update(self, log: LogId, header: UpdateHeader) -> float:
        """Record an update of any member, and return the weight of those that have made it."""


class SwarmView(ABC):
    """What one member knows of the others. `own` is always the header of its next update."""

    @abstractmethod
    def begin_round(self, terms: Terms, steps: int) -> None:
        """Take the node's terms, after `steps` steps of this member."""

    @abstractmethod
    def record_updates(
        self, author: PeerId, header: UpdateHeader, updates: float, *, steps: int
    ) -> None:
        """Record that a number of a peer's updates have arrived, the last with this header."""

    @property
    @abstractmethod
    def peers(self) -> int:
        """The number of other members that are known to contribute."""

    @property
    @abstractmethod
    def votes(self) -> int:
        """How many of those vote to correct drift."""

    @property
    @abstractmethod
    def usual_samples(self) -> int:
        """What a member states if it does not know its number of samples. That may be 0."""

    @abstractmethod
    def summarize(self, own: UpdateHeader) -> SwarmSummary:
        """Return the summary for an update. Call this once for each, because it ends a round."""

    @abstractmethod
    def follow_variates(self, own: UpdateHeader) -> VariateHolders:
        """Return the state of a correction that begins now."""

    @abstractmethod
    def count_members(self, terms: Terms) -> int:
        """Return the number of members that train, even if they drop their rounds."""

    @abstractmethod
    def count_recent(self, samples: int, steps: int) -> tuple[int, int]:
        """Return the number of members that have trained lately, and their known samples."""

    @abstractmethod
    def strides(self, terms: Terms) -> list[float]:
        """Return the strides that the others state; see `stride`."""

    @abstractmethod
    def age(self, steps: int, authors: int) -> int:
        """Return the position in the learning-rate schedule, after `steps` steps of this member."""


@dataclass(slots=True)
class Speed:
    """Another member's steps and this member's, as moving sums over the same rounds.

    Attributes:
        new_steps: The steps behind the other's updates since this member's last.
    """

    new_steps: float = 0.0
    steps: float = 0.0
    own_steps: float = 0.0

    @property
    def ratio(self) -> float:
        """How many times as fast the other member is."""
        if not self.steps or not self.own_steps:
            return 1.0
        return min(SPEED_RATIO_MAX, max(1 / SPEED_RATIO_MAX, self.steps / self.own_steps))

    def add_updates(self, steps: int, updates: float) -> None:
        """Count the other member's updates, which have `steps` steps each."""
        self.new_steps += steps * updates
        self.steps += steps * min(updates, SPEED_RATIO_MAX)

    def add_own_update(self, steps: int) -> None:
        """Count an update of this member."""
        self.steps *= SPEED_DECAY
        self.own_steps = SPEED_DECAY * (self.own_steps + steps)


def bounded_scale(scale: float, usual: float) -> float:
    """Return the factor on the weight of a member with this gradient scale."""
    return min(SCALE_RATIO_MAX, max(1 / SCALE_RATIO_MAX, scale / usual))
