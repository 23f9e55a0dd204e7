"""Turn the trace of a diagnostic dial into findings about a peer or a relay."""

from __future__ import annotations

from collections.abc import Iterator

from p2pnode.config.public_network import BLOCKED_REMEDY, HOLE_PUNCH_REMEDY, OPT_IN_REMEDY
from p2pnode.monitoring.doctor.finding import Code, Finding, FindingCode, fail, ok, warn
from p2pnode.monitoring.doctor.listening import is_own_network_address
from p2pnode.monitoring.status import SHORT_ID_LENGTH
from p2pnode.network.dial_trace import DialFault, DialStep, DialTrace, parse_dial_target
from p2pnode.protocols.wire.members import SKEW_S_MAX
from p2pnode.storage.directory import SAME_RUN_HINT

RELAY_PROTOCOL = "/libp2p/circuit/relay/0.2.0/hop"  # Every relay lists it (circuit relay v2).

_PORT = "compare the port with the other node's `p2pnode status`"
_LOG = "try again, then look at the other node's log"
# A description and a remedy for each fault. `_explain_failure` fills in the placeholders.
_EXPLANATIONS: dict[str, tuple[str, str]] = {
    # No connection
    DialFault.OURSELVES: (
        "{address} is this node itself, or a copy of its data directory",
        "give another member's address, or start the copy with a new data directory",
    ),
    DialFault.NO_NAME: (
        "the name {host} can't be resolved ({detail})",
        "check its spelling and this machine's DNS (`getent hosts {host}`), or use an IP address",
    ),
    DialFault.REFUSED: (
        "{host} answers, but nothing listens on its port {port} (connection refused)",
        "check that the other node is running, and compare the address in its `p2pnode status`",
    ),
    DialFault.SILENT: (
        "no response from {host} port {port}: the machine is off, or a firewall drops the packets",
        "on that machine, allow TCP port {port} in the firewall and forward it on the router",
    ),
    DialFault.NO_ROUTE: (
        "this machine has no route to {host} ({detail})",
        "connect to that network, with IPv6 for an /ip6 address",
    ),
    DialFault.FORBIDDEN: (
        "this machine's firewall blocks connections to {host} port {port} ({detail})",
        "allow outgoing TCP to port {port} in its firewall",
    ),
    DialFault.NO_SOCKET: (
        "connecting to {host} port {port} fails ({detail})",
        "check this machine's network configuration",
    ),
    DialFault.NO_ADDRESS: (
        "{address} is not an address that can be dialed ({detail})",
        "paste the whole line that the other node's `p2pnode run` printed",
    ),
    # The proxy opens no tunnel, and there is no direct route
    DialFault.PROXY_UNREACHABLE: (
        "the proxy {proxy} can't be reached, so neither can {host} port {port} ({detail})",
        "check the proxy's host and port in that variable",
    ),
    DialFault.PROXY_LOGIN: (
        "the proxy {proxy} needs a valid user name and password ({detail})",
        "put USER:PASSWORD@ before the proxy's host in that variable",
    ),
    DialFault.PROXY_FORBIDS: (
        "the proxy {proxy} forbids connections to {host} port {port} ({detail})",
        "use a relay on port 443 (`p2pnode relay --port 443`), which most proxies allow",
    ),
    DialFault.PROXY_NO_TUNNEL: (
        "the proxy {proxy} opens no tunnel to {host} port {port} ({detail})",
        "check that the other side is running and reachable from the Internet, and that the "
        "proxy's address and scheme (http or socks5) are right",
    ),
    DialFault.TUNNEL_BROKEN: (
        "the proxy {proxy} opens a tunnel to {at}, but the handshake fails in it ({detail})",
        "if the proxy inspects TLS, ask its administrator to exempt this destination",
    ),
    # Connected, but the peer is not authenticated
    DialFault.NO_REPLY: (
        "{at} accepts the connection and then sends nothing",
        "check the port, and restart the other node",
    ),
    DialFault.CLOSED: (
        "{at} accepts the connection and closes it at once",
        "check the port, and look for PEER_FAULT in the other node's log",
    ),
    DialFault.NO_LIBP2P: ("{at} is {detail}, not a p2pnode daemon", _PORT),
    DialFault.NO_NOISE: (
        "{at} is a libp2p node that offers no Noise, which p2pnode requires",
        f"turn Noise on at that node, or {_PORT}",
    ),
    DialFault.OTHER_PEER: (
        "another peer answers at {at}: {detail} instead of {peer}",
        "get its current address, or send it a new invitation (`p2pnode invite`) if it has lost "
        "its data directory",
    ),
    DialFault.OWN_ADDRESS: (
        "{at} is this machine's own address, and {peer} doesn't answer here",
        "start that node, or set `announce` there if it runs on another machine with the same "
        "address, as containers do",
    ),
    DialFault.LARGE_PACKETS: (
        "small packets reach {who}, but large packets are dropped, so transfers fail",
        "lower this machine's MTU (`ip link set dev DEVICE mtu 576`), or run `sysctl "
        "net.ipv4.tcp_mtu_probing=1` on both machines",
    ),
    DialFault.NO_YAMUX: (
        "{at} is a libp2p node that offers no Yamux",
        f"turn Yamux on at that node, or {_PORT}",
    ),
    DialFault.NO_RELAY: (
        "the relay at {at} answers, but opens no circuit ({detail})",
        "is the peer behind it running?",
    ),
    DialFault.NEEDS_PUBLIC_NETWORK: (
        "the peer is reachable through the public libp2p network, which this node doesn't use",
        OPT_IN_REMEDY,
    ),
    DialFault.NO_PUBLIC_NETWORK: ("{detail}", BLOCKED_REMEDY),
    DialFault.NOT_ANNOUNCED: (
        "no public relay leads to the peer ({detail})",
        "check that it is running, and that its `p2pnode status` shows it in the public network",
    ),
    DialFault.HOLE_PUNCH_FAILED: (
        "the peer answers through a public relay, but hole punching fails, as behind symmetric NAT",
        HOLE_PUNCH_REMEDY,
    ),
    # The right peer, but the two nodes are incompatible
    DialFault.OTHER_SWARM: (
        "{who} does not belong to swarm '{swarm}'",
        "give both the same swarm name, which `p2pnode status` shows",
    ),
    DialFault.OPEN_SWARM: (
        "{who} belongs to an open swarm, but this node's swarm requires invitations",
        "set `open` on both nodes or on neither",
    ),
    DialFault.NOT_LET_IN: (
        "{who} belongs to this swarm, but refuses this node: its invitation has expired, is used "
        "up or was revoked, or it is banned",
        "ask a member to run `p2pnode invite`, or `p2pnode peers allow` with this node's id",
    ),
    DialFault.UNTRUSTED: (
        "{who} admits this node, but can't prove that it belongs to this swarm ({detail})",
        "don't trust that node, and ask a member for a new invitation",
    ),
    DialFault.LINK_REFUSED: (
        "{who} refuses a link now: it is stopping, or it is dialing this node",
        "try again in a few seconds",
    ),
    DialFault.OTHER_RUN: ("{who} is a member, but not in this node's run: {detail}", SAME_RUN_HINT),
    DialFault.OTHER_SCHEMA: (
        "{who} has a model with another schema: {detail}",
        "run the same task, with the same layers and sizes, on both sides",
    ),
    DialFault.OTHER_ENCODING: (
        "{who} uses a different model encoding: {detail}",
        "set the same `encoding` in config.toml on both sides",
    ),
    DialFault.OTHER_VERSION: (
        "{who} uses a different protocol version: {detail}",
        "install the same version of p2pnode on both sides",
    ),
    DialFault.DISMISSED: (
        "{who} answers, but closes the link: {detail!r}",
        "try again later, or try another member",
    ),
    DialFault.NO_HELLO: (
        "{who} opens a p2pnode stream but sends no hello ({detail})",
        "the daemon there hangs or is overloaded: look at its log",
    ),
}
# Fallbacks for a failure without a fault, or with one that only a newer daemon knows.
_STEP_EXPLANATIONS: dict[str, tuple[str, str]] = {
    **dict.fromkeys(
        (DialStep.ADDRESS, DialStep.NAME, DialStep.CONNECT), _EXPLANATIONS[DialFault.NO_SOCKET]
    ),
    **dict.fromkeys(
        (DialStep.HANDSHAKE, DialStep.RELAY), ("the handshake with {at} fails ({detail})", _LOG)
    ),
}
_NOT_A_MEMBER = (  # The peer speaks libp2p, but none of this swarm's protocols.
    "{who} is a libp2p node{agent}, but is not in swarm '{swarm}': it belongs to another swarm "
    "or to none",
    "compare `p2pnode status` on both sides, or ask for an invitation to its swarm",
)
# With these faults, the path to the peer works.
_HARMLESS_FAULTS = (
    DialFault.OURSELVES,
    DialFault.LINK_REFUSED,
    DialFault.DISMISSED,
    DialFault.OTHER_RUN,
)


def check_peer(trace: DialTrace, swarm: str) -> Finding:
    """Report whether this node can link with the dialed member of `swarm`."""
    packets = "; full-sized packets get through" if DialStep.ECHO in trace.passed else ""
    # A peer behind NAT can't be dialed, but it may have dialed this node.
    if trace.connected and trace.fault != DialFault.LARGE_PACKETS:
        text = f"the daemon is connected to {_peer_name(trace)} ({trace.address}){packets}"
        return ok("peer", text, about=trace.address)
    if not trace.ok:
        return _explain_failure("peer", trace, swarm)
    schema = "same schema"
    if not trace.schema_compared:
        schema = "schema not compared: this node has no run to resume"
    ping = "" if trace.ping_ms is None else f", {trace.ping_ms:.0f} ms away"
    text = f"{_peer_name(trace)} answers at {_location(trace)}{ping}"
    return ok("peer", f"{text}: same swarm, same protocol, {schema}{packets}", about=trace.address)


def check_peer_clock(trace: DialTrace, now: float) -> Iterator[Finding]:
    """Compare the timestamp of the peer's signed record with the Unix time `now`.

    The record may be old. A timestamp ahead of `now` proves that the clocks differ, one just
    behind it shows that they agree, and an older one proves nothing.
    """
    if trace.record_at is None:
        return
    ahead_s = trace.record_at - now
    clock = f"the clock of {_peer_name(trace)}"
    if ahead_s > SKEW_S_MAX:
        text = f"{clock} is at least {ahead_s / 60:.0f} minutes ahead of this machine's"
        remedy = "correct the wrong clock (`timedatectl`)"
        yield warn("clock", FindingCode.CLOCK_SKEW, text, remedy, about=trace.address)
    elif ahead_s > -SKEW_S_MAX:
        yield ok("clock", f"{clock} agrees with this machine's", about=trace.address)


def check_relay(trace: DialTrace) -> Finding:
    """Report whether a node in the `via` setting relays. It need not belong to the swarm."""
    if DialStep.HANDSHAKE not in trace.passed:
        return _explain_failure("relay", trace, swarm="")
    node = f"the node at {_location(trace)}"
    if RELAY_PROTOCOL in trace.protocols:
        return ok("relay", f"{node} answers and serves as a relay", about=trace.address)
    if not trace.protocols:
        text = f"{node} does not list its protocols"
        return warn("relay", FindingCode.NOT_A_RELAY, text, "check its log", about=trace.address)
    text = f"{node} answers, but doesn't serve as a relay"
    remedy = "start it with `p2pnode relay`, or name another in the `via` setting"
    return fail("relay", FindingCode.NOT_A_RELAY, text, remedy, about=trace.address)


def _explain_failure(check: str, trace: DialTrace, swarm: str) -> Finding:
    fault = trace.fault
    if fault == DialFault.REFUSED and is_own_network_address(trace.address):
        fault = DialFault.OWN_ADDRESS
    code: Code
    if fault in _EXPLANATIONS:
        code = DialFault(fault)
        text, remedy = _EXPLANATIONS[fault]
    else:
        code = FindingCode.DIAL_FAILED
        fallback = ("the connection to {who} fails ({detail})", _LOG)
        text, remedy = _STEP_EXPLANATIONS.get(trace.failed, fallback)
    if fault == DialFault.OTHER_SWARM and trace.failed == DialStep.PROTOCOL:
        text, remedy = _NOT_A_MEMBER

    target = parse_dial_target(trace.address)
    location = _location(trace)
    facts = {
        "address": trace.address,
        "host": target.host if target else "",
        "port": target.port if target else 0,
        "peer": trace.peer,
        "at": location,
        "who": f"{_peer_name(trace)} at {location}",
        "agent": f" ({trace.agent})" if trace.agent else "",
        "swarm": swarm,
        "proxy": trace.proxy,
        "detail": trace.detail or "no answer in time",
    }
    report = warn if fault in _HARMLESS_FAULTS else fail
    return report(check, code, text.format(**facts), remedy.format(**facts), about=trace.address)


def _peer_name(trace: DialTrace) -> str:
    return f"peer …{trace.peer[-SHORT_ID_LENGTH:]}"


def _location(trace: DialTrace) -> str:
    if DialStep.HOLE_PUNCH in trace.passed:
        return "the far end of a punched hole"
    target = parse_dial_target(trace.address)
    if target is None:
        return trace.address
    relay = "the far end of the relay at " if DialStep.RELAY in trace.passed else ""
    return f"{relay}{target.host} port {target.port}"
