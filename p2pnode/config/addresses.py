"""Parts of multiaddrs that can be recognized without loading the `multiaddr` package."""

import re

from p2pnode.protocols.wire.messages import CIRCUIT

ADDRESS_KEYS = ("listen", "announce", "join", "via")  # The settings that take multiaddrs.
# A relayed address that names no relay. The peer's current relays are in the public DHT.
PUBLIC_NETWORK = CIRCUIT

_PEER = "/p2p/12D3KooW[1-9A-HJ-NP-Za-km-z]{44}"
_WITH_PEER = re.compile(rf"/(?:ip[46]|dns[46]?)/[^/]+/tcp/\d+{_PEER}(?:{CIRCUIT}{_PEER})?")


def is_on_public_network(address: str) -> bool:
    """Return True if `address`, with or without /p2p/, must be looked up in the public DHT."""
    return address.startswith(PUBLIC_NETWORK)


def names_peer(address: str) -> bool:
    """Return True if `address` is a complete multiaddr with a peer id."""
    return _WITH_PEER.fullmatch(address) is not None


def split_addresses(text: str) -> tuple[str, ...]:
    """Return the unvalidated items of a list that begins with a multiaddr, or else nothing."""
    is_list = text.lstrip().startswith(("/ip", "/dns", CIRCUIT))
    return split_list(text) if is_list else ()


def split_list(text: str) -> tuple[str, ...]:
    """Split `text` at commas, semicolons and whitespace."""
    return tuple(re.findall(r"[^,;\s]+", text))
