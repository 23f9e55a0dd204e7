"""Explains the probe of a peer in sentences.

Owns the words for each way a probe can end (`p2pnode.network.dial_trace`), and the advice. Must
tell a port that refuses from a port that doesn't answer.
"""

from __future__ import annotations

from collections.abc import Iterator

from p2pnode.monitoring.doctor.finding import Finding, fail, ok, warn
from p2pnode.monitoring.doctor.machine import is_own_network_address
from p2pnode.network.dial_trace import DialFault, DialStep, DialTrace, parse_dial_target
from p2pnode.protocols.wire.members import SKEW_S_MAX

HOP = "/libp2p/circuit/relay/0.2.0/hop"  # circuit relay v2: every relay lists this protocol
SHORT = 8  # last characters of a peer id, which `p2pnode status` shows as a name


def of_peer(trace: DialTrace, swarm: str) -> Finding:
    """Return the finding about a member's address."""
    packets = "; full-sized packets come back" if DialStep.ECHO in trace.passed else ""
    # It may have dialed us, from behind a router.
    if trace.connected and trace.fault != DialFault.LARGE_PACKETS:
        return ok(
            "peer",
            f"our daemon is connected to {_short(trace)} ({trace.address}){packets}",
            about=trace.address,
        )
    if trace.ok:
        schema = (
            "same schema"
            if trace.schema_compared
            else "schema not compared: this node has no saved model yet"
        )
        ping = "" if trace.ping_ms is None else f", {trace.ping_ms:.0f} ms away"
        text = (
            f"{_short(trace)} answers at {_at(trace)}{ping}: same swarm, same protocol, "
            f"{schema}{packets}"
        )
        return ok("peer", text, about=trace.address)
    return _of_failure("peer", trace, swarm)


def of_clocks(trace: DialTrace, now: float) -> Iterator[Finding]:
    """Compare the peer's clock with ours, `now` (Unix seconds), if its record tells its time.

    The peer signed its record some time ago. A time ahead of ours proves that the clocks differ; a
    time just behind ours proves that they agree.
    """
    if trace.record_at is None:
        return
    ahead = trace.record_at - now
    if ahead > SKEW_S_MAX:
        text = (
            f"the clock of {_short(trace)} is at least {ahead / 60:.0f} minutes ahead of the one "
            "here"
        )
        yield warn(
            "clock",
            text,
            "set the one that is wrong: invitations expire by the clock (`timedatectl`)",
            trace.address,
        )
    elif ahead > -SKEW_S_MAX:
        yield ok(
            "clock", f"the clock of {_short(trace)} agrees with the one here", about=trace.address
        )


def of_relay(trace: DialTrace) -> Finding:
    """Return the finding about a relay that `via` names: it needn't belong to our swarm, but
    it must serve.
    """
    if DialStep.HANDSHAKE not in trace.passed:
        return _of_failure("relay", trace, "")
    if HOP in trace.protocols:
        return ok(
            "relay",
            f"the relay at {_at(trace)} answers and serves as a relay",
            about=trace.address,
        )
    if not trace.protocols:
        return warn(
            "relay",
            f"the relay at {_at(trace)} doesn't say what it serves",
            "look at its log",
            trace.address,
        )
    text = f"the node at {_at(trace)} answers, but doesn't serve as a relay"
    return fail(
        "relay",
        text,
        "start it with `p2pnode run --relay`, or name another with --via",
        trace.address,
    )


_PORT = "check the port; the other node's `p2pnode status` prints its address"
_LOG = "try again; then look at the other node's log"
# Meaning of each fault, and what to do about it. In braces: facts of the trace, see `_of_failure`
WORDS: dict[str, tuple[str, str]] = {
    # no connection
    DialFault.OURSELVES: (
        "{address} is this node itself, or a copy of its data directory",
        "give another member's address; start a copy with a new --data-dir",
    ),
    DialFault.NO_NAME: (
        "the name {host} can't be resolved ({detail})",
        "check its spelling and this machine's DNS (`getent hosts {host}`), or use an IP address",
    ),
    DialFault.REFUSED: (
        "{host} answers, but nothing listens on its port {port} (connection refused)",
        "is the other daemon running? Its `p2pnode status` prints the address that is right now",
    ),
    DialFault.SILENT: (
        "nothing comes back from {host} port {port}: it is off, or a firewall on the way drops "
        "what we send",
        "on that machine, allow TCP port {port} in the firewall and forward it on the router; or "
        "name a relay with --via",
    ),
    DialFault.NO_ROUTE: (
        "this machine has no way to {host} ({detail})",
        "connect to a network; an /ip6 address needs IPv6 here, a private one the same network",
    ),
    DialFault.FORBIDDEN: (
        "this machine's own rules forbid connecting to {host} port {port} ({detail})",
        "allow outgoing TCP to port {port} in its firewall",
    ),
    DialFault.NO_SOCKET: (
        "connecting to {host} port {port} fails ({detail})",
        "look at this machine's network",
    ),
    DialFault.NO_ADDRESS: (
        "{address} is no address that can be dialed ({detail})",
        "paste the whole line that the other node's `p2pnode run` printed",
    ),
    # a connection, but no proof that it is the peer
    DialFault.NO_REPLY: (
        "{at} accepts the connection and then sends nothing",
        "the program there hangs, or isn't p2pnode: restart it, and check the port",
    ),
    DialFault.CLOSED: (
        "{at} accepts the connection and closes it at once",
        "read its log (PEER_FAULT: too many connections, or banned); without such a line it isn't "
        "p2pnode",
    ),
    DialFault.NO_LIBP2P: ("{at} is {detail}, not a p2pnode daemon", _PORT),
    DialFault.NO_NOISE: (
        "{at} is a libp2p node that offers no Noise, and p2pnode speaks nothing less",
        f"turn Noise on at that node; {_PORT}",
    ),
    DialFault.OTHER_PEER: (
        "another peer answers at {at}: {detail} instead of {peer}",
        "the address is old or the key was replaced: paste the line that the other node prints now",
    ),
    DialFault.OWN_ADDRESS: (
        "{at} is this machine's own address, and {peer} doesn't answer here",
        "if that node runs on another machine with the same address, as containers do, set "
        "`announce` there to an address that this machine reaches, and ask for a new invitation; "
        "else start it",
    ),
    DialFault.LARGE_PACKETS: (
        "small packets reach {who}, but large packets vanish on the way, so no model crosses",
        "a tunnel or router on the way has a small MTU: lower this machine's (`ip link set dev "
        "DEVICE mtu 576`), or run `sysctl net.ipv4.tcp_mtu_probing=1` on both machines",
    ),
    DialFault.NO_YAMUX: (
        "{at} is a libp2p node that offers no Yamux",
        f"turn Yamux on at that node; {_PORT}",
    ),
    DialFault.NO_RELAY: (
        "the relay at {at} answers, but opens no circuit ({detail})",
        "is the peer behind it running?",
    ),
    # the right peer, but we don't fit together
    DialFault.OTHER_SWARM: (
        "{who} belongs to another swarm than '{swarm}'",
        "run both with the same --swarm; `p2pnode status` shows its name",
    ),
    DialFault.OPEN_SWARM: (
        "{who} belongs to an open swarm, and ours is invited",
        "run both with --open, or both with an invitation",
    ),
    DialFault.NOT_LET_IN: (
        "{who} belongs to our swarm, but refuses this node: its invitation has expired or was "
        "revoked, or it is banned",
        "ask a member to run `p2pnode invite`, or `p2pnode peers allow` with this node's id",
    ),
    DialFault.UNTRUSTED: (
        "{who} admits this node, but can't prove that it belongs to our swarm ({detail})",
        "ask a member for a new invitation; until then don't trust that node",
    ),
    DialFault.LINK_REFUSED: (
        "{who} refuses a link now: it is stopping, or it is dialing this node",
        "try again in a few seconds",
    ),
    DialFault.OTHER_SCHEMA: (
        "{who} has a model with another schema: {detail}",
        "run the same task, with the same layers and sizes, on both sides",
    ),
    DialFault.OTHER_ENCODING: (
        "{who} encodes models in another way: {detail}",
        "set the same `encoding` in config.toml on both sides",
    ),
    DialFault.OTHER_VERSION: (
        "{who} speaks another version of the protocol: {detail}",
        "install the same version of p2pnode on both sides",
    ),
    DialFault.DISMISSED: (
        "{who} answers, but says goodbye: {detail!r}",
        "it may have room later; try others too",
    ),
    DialFault.NO_HELLO: (
        "{who} opens our protocol and then doesn't say hello ({detail})",
        "the daemon there hangs or is overloaded: look at its log",
    ),
}
# steps that break for another reason, or for one that only a newer daemon knows
BROKEN: dict[str, tuple[str, str]] = {
    **dict.fromkeys(
        (DialStep.ADDRESS, DialStep.NAME, DialStep.CONNECT), WORDS[DialFault.NO_SOCKET]
    ),
    **dict.fromkeys(
        (DialStep.HANDSHAKE, DialStep.RELAY), ("the handshake with {at} fails ({detail})", _LOG)
    ),
}
NO_MEMBER = (  # it speaks libp2p, and none of our swarm's protocols
    "{who} is a libp2p node{agent}, but doesn't speak our swarm '{swarm}': it belongs to another "
    "or to none",
    "compare `p2pnode status` on both sides; to join its swarm, ask for an invitation",
)
# The way to the peer works.
PASSING = (DialFault.OURSELVES, DialFault.LINK_REFUSED, DialFault.DISMISSED)


def _of_failure(id: str, trace: DialTrace, swarm: str) -> Finding:
    """Return the meaning of a failed probe, and what to do."""
    fault = trace.fault
    if fault == DialFault.REFUSED and is_own_network_address(trace.address):
        fault = DialFault.OWN_ADDRESS
    text, advice = WORDS.get(fault) or BROKEN.get(
        trace.failed, ("the connection to {who} fails ({detail})", _LOG)
    )
    if fault == DialFault.OTHER_SWARM and trace.failed == DialStep.PROTOCOL:
        text, advice = NO_MEMBER
    place = parse_dial_target(trace.address)
    at = _at(trace)
    facts = {
        "address": trace.address,
        "host": place.host if place else "",
        "port": place.port if place else 0,
        "peer": trace.peer,
        "at": at,
        "who": f"{_short(trace)} at {at}",
        "agent": f" ({trace.agent})" if trace.agent else "",
        "swarm": swarm,
        "detail": trace.detail or "no answer in time",
    }
    return (warn if fault in PASSING else fail)(
        id, text.format(**facts), advice.format(**facts), trace.address
    )


def _short(trace: DialTrace) -> str:
    return f"peer …{trace.peer[-SHORT:]}"


def _at(trace: DialTrace) -> str:
    place = parse_dial_target(trace.address)
    if place is None:
        return trace.address
    behind = "the far end of the relay at " if DialStep.RELAY in trace.passed else ""
    return f"{behind}{place.host} port {place.port}"
