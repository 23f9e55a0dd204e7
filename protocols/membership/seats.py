"""Share the roster's capacity down the invitation tree, and retire the identities that don't fit.

Each member is charged to one sponsor (`Ranking.parents`), which forms a tree. A *seat* is a row of
the roster. Nobody loses one until the roster is full. Then:

1. *Dormant* members yield first. They have neither joined nor checked in for `DORMANT_S`, and nor
   has anyone whom they sponsored. The current time is taken only from dates that their ancestors
   have signed, so no false date makes another branch dormant. They keep up to a quarter of the
   seats, so that a flood does not displace members that are merely offline.
2. A member's seats are divided among its branches by max-min fairness. A branch that needs less
   than an equal share gets all that it needs, however wide or deep the others are. If there are
   more branches than seats, the most recently active ones are seated.

A retired member returns by checking in. Like the ranking, seats depend only on the records.

Source: Bertsekas and Gallager 1992, *Data Networks*, §6.5.2 (max-min fairness).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from p2pnode.protocols.membership.ranking import Bans, Ranking
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.members import CheckIn

DORMANT_S = 30 * 86_400  # Several check-ins. 25 new identities a day fit in this time. Not tuned.
DORMANT_SHARE = 1 / 4  # Not tuned.

# A tree node: a member or, if the flag is True, the group that it admitted with others'
# invitations.
_Node = tuple[PeerId, bool]


class InvitationTree:
    """The ranked members, arranged by who is charged for whom.

    Attributes:
        needed: Members and banned members, and removed members that have sponsored any of them.
        dormant: The members that have shown no activity for `DORMANT_S`.
    """

    def __init__(self, ranking: Ranking, banned: Bans, check_ins: Mapping[PeerId, CheckIn]) -> None:
        self._ranking = ranking
        self._active_at = {peer: admission.at for peer, admission in ranking.admissions.items()}
        self.needed = ranking.admissions.keys() - ranking.removed.keys()
        for peer in self._active_at.keys() & check_ins.keys():
            self._active_at[peer] = max(self._active_at[peer], check_ins[peer].at)
        now = self._trusted_times(check_ins)

        # A ban must outlive the admission that it ends, and so must its signer.
        awake = set[PeerId]()
        for peer in self._active_at.keys() & banned.keys():
            self._active_at[peer] = max(self._active_at[peer], *(ban.at for ban in banned[peer]))
            awake.update(ban.by for ban in banned[peer] if ban.by in ranking)
        for peer, admission in reversed(ranking.admissions.items()):
            if peer not in self.needed:
                continue
            if self._active_at[peer] + DORMANT_S >= now[peer]:
                awake.add(peer)
            for sponsor in admission.sponsors:
                self.needed.add(sponsor)
                self._active_at[sponsor] = max(self._active_at[sponsor], self._active_at[peer])
                if peer in awake:
                    awake.add(sponsor)
        self.dormant = self.needed - awake

    def _trusted_times(self, check_ins: Mapping[PeerId, CheckIn]) -> dict[PeerId, int]:
        """Return, for each member, the latest date that it or one of its ancestors has signed."""
        signed = defaultdict(int, {peer: check_in.at for peer, check_in in check_ins.items()})
        for admission in self._ranking.admissions.values():
            signed[admission.by] = max(signed[admission.by], admission.at)
        times: dict[PeerId, int] = {}
        for peer in self._ranking.admissions:
            parent = self._ranking.parents.get(peer)
            times[peer] = max(signed[peer], 0 if parent is None else times[parent])
        return times

    def seat(self, capacity: int) -> set[PeerId]:
        """Return at most `capacity` of the needed members, including the sponsors of each."""
        if len(self.needed) <= capacity:
            return self.needed
        reserved = min(len(self.dormant), int(DORMANT_SHARE * capacity))
        awake = self.share(dict.fromkeys(self.needed - self.dormant, 1), capacity - reserved)
        dormant = self.share(dict.fromkeys(self.dormant, 1), capacity - len(awake))
        seated = set[PeerId]()
        for peer, admission in self._ranking.admissions.items():
            if (peer in awake or peer in dormant) and seated.issuperset(admission.sponsors):
                seated.add(peer)
        return seated

    def share(self, demands: Mapping[PeerId, int], total: int) -> dict[PeerId, int]:
        """Divide `total` fairly among branches. Return the members that get any, and how much."""
        children = self._children()
        subtotals: dict[_Node, int] = {}
        own = {(peer, False): demand for peer, demand in demands.items()}
        for node in reversed(children):
            subtotals[node] = own.get(node, 0) + sum(subtotals[child] for child in children[node])

        shares: dict[PeerId, int] = {}
        quotas = {next(iter(children)): total} if children else {}
        for node, below in children.items():
            claims = [own.get(node, 0), *(subtotals[child] for child in below)]
            mine, *theirs = _max_min_shares(claims, quotas[node])
            quotas.update(zip(below, theirs, strict=True))
            if mine:
                shares[node[0]] = mine
        return shares

    def _children(self) -> dict[_Node, list[_Node]]:
        """Return each node's children, the most recently active first. Parents come first."""
        children: dict[_Node, list[_Node]] = {}
        for peer, admission in self._ranking.admissions.items():
            if (parent := self._ranking.parents.get(peer)) is not None:
                group = parent, parent != admission.invite.by
                if group not in children:
                    children[parent, False].append(group)
                children.setdefault(group, []).append((peer, False))
            children[peer, False] = []
        for below in children.values():
            below.sort(key=lambda node: -self._active_at[node[0]])
        return children


def _max_min_shares(demands: Sequence[int], total: int) -> list[int]:
    """Divide `total` by max-min fairness. An indivisible remainder goes to the first claims."""
    level = 0
    left = total
    for served, demand in enumerate(sorted(demands)):
        level = min(demand, left // (len(demands) - served))
        if level < demand:
            break
        left -= demand
    shares = [min(demand, level) for demand in demands]
    unmet = [index for index, demand in enumerate(demands) if demand > level]
    for index in unmet[: total - sum(shares)]:
        shares[index] += 1
    return shares
