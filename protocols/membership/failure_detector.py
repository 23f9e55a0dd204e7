"""Detect dead peers, without blaming them for this node's own slowness.

A link that has been silent for `ping_interval_s` is pinged, and any frame counts as an answer. The
timeout follows from the peer's earlier round trips. After `PING_RETRIES_MAX` unanswered pings, the
peer is *suspected*: its slot may go to another peer, and it receives a final ping. After another
`SUSPECT_S` of silence, it is considered dead.

All of these times are stretched by this node's *health score*. The score rises when a timer fires
late, or when a ping fails while all other peers are silent too; both suggest that this node is the
slow one, for example during heavy training. It falls with each pong, and with time. Silence alone
at most triples the timeouts, because all peers may really have died, and redialing costs little. A
node with a single peer learns nothing about itself from that peer's silence. Time for which this
node was suspended does not count as silence.

Unlike in SWIM, no third node is asked to ping. Only one link is at stake, and a link that carries
nothing is useless even if others can reach its peer (measured in test_failure_detector.py).

Round trips are kept across reconnects. Each ping has its own token, so a pong is never matched
with the wrong ping, which is the purpose of Karn's algorithm.

Sources: SWIM (Das, Gupta and Motivala 2002), §4.2; Lifeguard (Dadgar, Phillips and Currey 2018),
§IV.A.
"""

import math
from collections.abc import Mapping

from p2pnode.protocols.api.links import Link
from p2pnode.protocols.api.turn import Randomness, Turn
from p2pnode.protocols.membership.round_trip import DEVIATIONS, RoundTrip
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.limits import Limits, remember
from p2pnode.protocols.wire.messages import Ping

SILENCE_HEALTH_MAX = 2  # The highest health score that silence alone can cause.
# The ping timeout is derived from the peer's round-trip times, and multiplied by our health
# score. It is 5 s before the first measurement (memberlist uses 3 s on a WAN), at least 1 s
# (RFC 6298 §2.4), and at most as long as a training machine may stall.
PING_TIMEOUT_S = 5.0
PING_TIMEOUT_S_MIN = 1.0
PING_TIMEOUT_S_MAX = 20.0
PING_RETRIES_MAX = 2  # Unanswered pings before a peer is suspected.
# A suspected peer is declared dead after this much further silence, times our health score.
SUSPECT_S = 10.0
# A new link is pinged after this long, to measure its round trip.
MEASURE_S = 1.0
HEALTH_SCORE_MAX = 8  # The upper bound S of the awareness multiplier (Lifeguard §IV).
# A timer this late means that this node is slow, not its peers.
LATE_TICK_S = 1.0


class FailureDetector:
    """Pings the links in `active`, a live table that this class only reads.

    Attributes:
        health: 0 if this node is healthy, up to `HEALTH_SCORE_MAX` if it is very slow.
        round_trips: Estimates by peer. The least recently updated one is evicted first.
    """

    def __init__(
        self, limits: Limits, randomness: Randomness, active: Mapping[PeerId, Link]
    ) -> None:
        self._limits = limits
        self._randomness = randomness
        self._active = active
        self.round_trips: dict[PeerId, RoundTrip] = {}
        self.health = 0
        self._health_changed_at = 0.0
        self._woke_at = -math.inf  # When a timer last fired late.

    @property
    def stretch(self) -> float:
        """The factor by which all timeouts are currently extended."""
        return 1.0 + self.health

    @property
    def suspects(self) -> list[Link]:
        return [link for link in self._active.values() if link.ping.lost and self.suspected(link)]

    @property
    def deadline(self) -> float:
        """When the first active link must be checked."""
        return min(map(self.next_check_at, self._active.values()), default=math.inf)

    @classmethod
    def suspected(cls, link: Link) -> bool:
        """Return True if the peer has missed so many pings that another may take its slot."""
        return link.ping.lost >= PING_RETRIES_MAX and not cls._has_answered(link)

    def watch(self, link: Link) -> None:
        """Give a new active link the round trip that was measured on an earlier one."""
        known = self.round_trips.get(link.peer)
        if known is not None and link.round_trip_s is None:
            link.round_trip_s = known.smoothed_s

    def next_check_at(self, link: Link) -> float:
        """Return when `ping_if_due` next has work to do for `link`."""
        ping = link.ping
        if ping.sent_at is None:
            idle_at = link.last_frame_at + self._limits.ping_interval_s * self.stretch
            if link.round_trip_s is None and not ping.pending:
                return min(idle_at, link.since + MEASURE_S)
            return idle_at
        wait_s = self.timeout_s(link.peer)
        if ping.lost >= PING_RETRIES_MAX:
            wait_s = max(wait_s, SUSPECT_S)
        return ping.sent_at + wait_s * self.stretch + ping.slept_s

    def timeout_s(self, peer: PeerId) -> float:
        """Return how long a healthy node waits for this peer's pong."""
        round_trip = self.round_trips.get(peer)
        if round_trip is None:
            return PING_TIMEOUT_S
        wait_s = round_trip.smoothed_s + DEVIATIONS * round_trip.deviation_s
        return min(PING_TIMEOUT_S_MAX, max(PING_TIMEOUT_S_MIN, wait_s))

    def ping_if_due(self, link: Link, turn: Turn) -> bool:
        """Ping the peer if it is time to. Return False if the peer is considered dead."""
        if self._has_answered(link):
            link.ping.sent_at = None
            link.ping.lost = 0
        if turn.now < self.next_check_at(link):
            return True
        if link.ping.sent_at is not None:
            if self.health < SILENCE_HEALTH_MAX and self._others_silent(link, link.ping.sent_at):
                self._worsen_health(turn.now)
            link.ping.lost += 1
            if link.ping.lost > PING_RETRIES_MAX:
                return False
        token = self._randomness.getrandbits(32)
        link.ping.sent_at = turn.now
        link.ping.slept_s = 0.0
        remember(link.ping.pending, token, turn.now, PING_RETRIES_MAX + 1)
        turn.send(link.peer, Ping(token))
        return True

    def on_pong(self, link: Link, token: int, now: float) -> None:
        """Measure the round trip. A pong with an unknown token is just another frame."""
        sent_at = link.ping.pending.pop(token, None)
        if sent_at is None:
            return
        if sent_at >= self._woke_at:
            self._record_round_trip(link, now - sent_at)
        link.ping.sent_at = None
        link.ping.lost = 0
        self.health = max(0, self.health - 1)

    def on_late_tick(self, late_s: float, now: float) -> None:
        """Extend pending timeouts after a timer fired `late_s` seconds late."""
        if late_s > LATE_TICK_S:
            self._woke_at = now
            self._worsen_health(now)
            for link in self._active.values():
                link.ping.slept_s += late_s

    def regain_health(self, now: float) -> None:
        """Lower the health score after a quiet period, since busy links produce no pongs.

        The period is longer than a ping takes to fail. Otherwise a node whose pings all fail would
        count as healthy between two of them.
        """
        period_s = self._limits.ping_interval_s + PING_TIMEOUT_S * self.stretch
        if now - self._health_changed_at > period_s:
            self.health = max(0, self.health - 1)
            self._health_changed_at = now

    def _record_round_trip(self, link: Link, seconds: float) -> None:
        known = self.round_trips.get(link.peer)
        estimate = RoundTrip(seconds, seconds / 2) if known is None else known.after(seconds)
        remember(self.round_trips, link.peer, estimate, self._limits.contacts_known_max)
        link.round_trip_s = estimate.smoothed_s

    @staticmethod
    def _has_answered(link: Link) -> bool:
        return link.ping.sent_at is not None and link.last_frame_at > link.ping.sent_at

    def _others_silent(self, link: Link, since: float) -> bool:
        others = [other for other in self._active.values() if other is not link]
        return bool(others) and all(other.last_frame_at <= since for other in others)

    def _worsen_health(self, now: float) -> None:
        self.health = min(HEALTH_SCORE_MAX, self.health + 1)
        self._health_changed_at = now
