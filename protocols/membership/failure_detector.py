"""Failure detector: finds dead peers, and doesn't blame them for this node's own slowness.

A link that was silent for `ping_interval_s` is pinged. Any frame counts as a sign of life, not only
the pong. The timeout follows from the peer's earlier answers (`round_trips`). A peer that leaves
`ping_retries_max` pings unanswered is *suspected*: its place is open to others, if one is needed,
and a last ping asks it to refute. After `suspect_s` more without a frame it counts as dead.

All these times are stretched by this node's own health score. A late timer, or a probe that fails
while no other peer is heard either, suggests that *this node* is slow, as in heavy training. A
probe that succeeds, or a while without either, suggests that it isn't. Time in which this node
slept counts as no peer's silence. Silence alone triples the times at most: all peers may have died
together, and a node that is cut off loses little by dialing again. A node with a single peer learns
nothing about itself from that peer's silence.

Suspicion stays between the two nodes: no third node is asked to ping (SWIM's ping-req) or told of
it. At stake is one link, and a link that carries nothing is useless, however well others hear its
peer (`tests/protocols/membership/test_failure_detector.py` counts what it would save).

Source: SWIM (Das, Gupta, Motivala 2002) §4.2 suspicion; Lifeguard (Dadgar, Phillips, Currey 2018)
§IV.A "Local Health Aware Probe".

Round trips are measured for each peer and kept over its links, since a distant peer is still
distant after a reconnect. Each ping has a token of its own, and only a pong with a pending token is
measured, so no answer is taken for that of another ping (the purpose of Karn's algorithm). Source:
Jacobson, Karels 1988; RFC 6298 (α = 1/8, β = 1/4, K = 4, at least a second).
"""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.membership.round_trip import DEVIATIONS, RoundTrip
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.messages import Ping

DOUBT_MAX = 2  # highest health score that silence alone can cause


class FailureDetector:
    """Probes of the links in `active` (Membership's table, read only), and this node's own health
    score.
    """

    def __init__(
        self, limits: Limits, randomness: Randomness, active: Mapping[PeerId, Link]
    ) -> None:
        self._limits = limits
        self._randomness = randomness
        self._active = active
        # A full table drops the one unused for longest.
        self.round_trips: dict[PeerId, RoundTrip] = {}
        self.health = 0  # 0: well; health_score_max: this node is very slow
        self._since = 0.0  # when it last changed
        self._woke = float("-inf")  # when this node's timer was last late

    @property
    def stretch(self) -> float:
        """Return the present factor on all waiting times."""
        return 1.0 + self.health

    def suspected(self, link: Link) -> bool:
        """Return True if the peer has left so many probes unanswered that another may take its
        place.
        """
        return link.ping.lost >= self._limits.ping_retries_max and not self._has_refuted(link)

    @property
    def suspects(self) -> list[Link]:
        """Return the links of suspected peers."""
        return [link for link in self._active.values() if link.ping.lost and self.suspected(link)]

    def watch(self, link: Link) -> None:
        """Start from the round trip measured on an earlier link, if a new active peer has one."""
        known = self.round_trips.get(link.peer)
        if known is not None and link.round_trip_s is None:
            link.round_trip_s = known.smoothed_s

    @property
    def deadline(self) -> float:
        """Return when the first of the active links must be checked (seconds); infinite without
        any.
        """
        return min(map(self.next_check_at, self._active.values()), default=float("inf"))

    def next_check_at(self, link: Link) -> float:
        """Return when `link` must be checked next (seconds)."""
        if link.ping.sent_at is None:  # the usual case
            quiet = link.last_frame_at + self._limits.ping_interval_s * self.stretch
            return (
                quiet
                if link.round_trip_s is not None or link.ping.pending
                else min(quiet, link.since + self._limits.measure_s)
            )
        wait_s = self.timeout_s(link.peer)
        if link.ping.lost >= self._limits.ping_retries_max:
            wait_s = max(wait_s, self._limits.suspect_s)
        return link.ping.sent_at + wait_s * self.stretch + link.ping.slept_s

    def timeout_s(self, peer: PeerId) -> float:
        """Return how long to wait for an answer of `peer` while this node is healthy."""
        trip = self.round_trips.get(peer)
        if trip is None:
            return self._limits.ping_timeout_s
        wait_s = trip.smoothed_s + DEVIATIONS * trip.deviation_s
        return min(self._limits.ping_timeout_s_max, max(self._limits.ping_timeout_s_min, wait_s))

    def ping_if_due(self, link: Link, turn: Turn) -> bool:
        """Probe `link` if it is due. Return False when its peer counts as dead."""
        if self._has_refuted(link):
            link.ping.sent_at = None
            link.ping.lost = 0
        if turn.now < self.next_check_at(link):
            return True
        if link.ping.sent_at is not None:
            others = [other for other in self._active.values() if other is not link]
            if (
                others
                and not any(other.last_frame_at > link.ping.sent_at for other in others)
                and self.health < DOUBT_MAX
            ):
                self._doubt_ourselves(turn.now)
            link.ping.lost += 1
            if link.ping.lost > self._limits.ping_retries_max:
                return False
        token = self._randomness.getrandbits(32)
        link.ping.sent_at = turn.now
        link.ping.slept_s = 0.0
        remember(link.ping.pending, token, turn.now, self._limits.ping_retries_max + 1)
        turn.send(link.peer, Ping(token))
        return True

    def on_pong(self, link: Link, token: int, now: float) -> None:
        """Measure the round trip of a pong.

        A pong without a pending token is only a sign of life.
        """
        sent = link.ping.pending.pop(token, None)
        if sent is None:
            return
        if sent >= self._woke:
            known = self.round_trips.get(link.peer)
            seconds = now - sent
            trip = RoundTrip(seconds, seconds / 2) if known is None else known.after(seconds)
            remember(self.round_trips, link.peer, trip, self._limits.contacts_known_max)
            link.round_trip_s = trip.smoothed_s
        link.ping.sent_at = None
        link.ping.lost = 0
        self.health = max(0, self.health - 1)

    def on_late_tick(self, late_s: float, now: float) -> None:
        """Handle a timer that fired `late_s` seconds late: this node slept, so pending answers get
        that much more time.
        """
        if late_s > self._limits.late_tick_s:
            self._woke = now
            self._doubt_ourselves(now)
            for link in self._active.values():
                link.ping.slept_s += late_s

    def regain_health(self, now: float) -> None:
        """Improve the health score after a while without trouble, since busy links need no probes
        that could do it.

        The while is longer than a probe takes to fail. Else a node whose every probe fails would
        count as well between two.
        """
        if (
            now - self._since
            > self._limits.ping_interval_s + self._limits.ping_timeout_s * self.stretch
        ):
            self.health = max(0, self.health - 1)
            self._since = now

    def _has_refuted(self, link: Link) -> bool:
        return link.ping.sent_at is not None and link.last_frame_at > link.ping.sent_at

    def _doubt_ourselves(self, now: float) -> None:
        self.health = min(self._limits.health_score_max, self.health + 1)
        self._since = now
