"""Reasons why a dial fails or a link closes.

`DialFailed` and `PeerDown` carry their reason as text, because it may also come from the operating
system or from a library. Every reason that a program acts on is a member of `LinkFailure`.
"""

from enum import StrEnum


class LinkFailure(StrEnum):
    """A well-known reason in `DialFailed` or `PeerDown`. The value is shown to the user."""

    # The dial did not start.
    ALREADY_CONNECTED = "already connected"
    ALREADY_DIALING = "already dialing"
    TOO_MANY_DIALS = "too many dials at once"
    SELF_DIAL = "that peer is this node itself"
    BANNED = "that peer is banned"
    BACKING_OFF = "its addresses failed a moment ago"

    # The peer was not reached.
    TIMEOUT = "no answer in time"
    UNRESOLVED_NAME = "the name in its address can't be resolved here"
    OWN_ADDRESS = "its address is this node's own address too, as in containers"
    NEEDS_PUBLIC_NETWORK = "this node doesn't use the public network unless `public_network` is set"
    NOT_ANNOUNCED = "the public network has no record of it; it may be offline or still starting"
    HOLE_PUNCH_FAILED = (
        "it answers through a public relay, but the routers block a direct connection"
    )
    OTHER_PEER = "another peer answers there"
    OTHER_PROTOCOL = "the peer doesn't speak p2pnode's protocol, or belongs to another swarm"

    # The peer refused this node.
    LINK_REFUSED = "the peer refused the link"
    NOT_ADMITTED = "the peer did not admit this node"
    IDENTITY_IN_USE = "another running node has this node's identity"

    # This node refused the peer's reply.
    MALFORMED_REPLY = "the peer's reply is malformed"
    UNPROVEN_MEMBERSHIP = "the peer admitted this node, but did not prove its own membership"
    NO_KEYS = "the peer admitted this node, but sent no keys"

    # An open link closed.
    HUNG_UP = "the peer closed the link"
    CONNECTION_LOST = "connection lost"
    FRAME_TIMEOUT = "a frame took too long"
    BULK_CAP_REACHED = "today's data cap is nearly used up: model transfers are suspended"
    DATA_CAP_REACHED = (
        "all traffic is suspended: today's data cap is used up, or the node is paused"
    )

    INTERNAL_ERROR = "internal error"


ADDRESS_HINTS: dict[str, tuple[str, ...]] = {
    LinkFailure.UNRESOLVED_NAME: ("check DNS and /etc/hosts", "have it announce an IP address"),
    LinkFailure.OWN_ADDRESS: ("set `announce` on its machine, and join again",),
}


def describe_refusal(name: str, reason: str) -> str:
    """Return the line of an alert or an error about a peer with which no link is possible."""
    return f"can't connect to {name}: {reason}"
