"""The entry points of the public libp2p network, and what a node reveals by using it."""

import re

from p2pnode.errors import ConfigError, ErrorCode

# The bootstrap peers of the IPFS (Amino) DHT, as built into Kubo 0.40.1.
BOOTSTRAP_PEERS = (
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmNnooDu7bfjPFoTZYxMNLWUQJyrVwtbZg5gBMjTezGAJN",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmQCU2EcMqAqQPR2i9bChDtGNJchTbq5TbXJJ16u19uLTa",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmbLHAnMoJPWSCR5Zhtx6BHJX9KiKNN6tpvbUcqanj75Nb",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmcZf59bWwK5XFi76CZX8cbJ4BhTzzA3gU1ZjYZcYW3dwt",
    "/dnsaddr/va1.bootstrap.libp2p.io/p2p/12D3KooWKnDdG3iXw9eTFijk3EWSunZcFi54Zka4wmtqtt6rPxc8",
    "/ip4/104.131.131.82/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",
)

PUBLIC_NETWORK_REVEALS = (
    "Third-party servers learn this node's IP addresses and peer id, when it is online, and "
    "which other nodes belong to its swarm. They don't learn the swarm's name, its keys, models "
    "or data."
)

HOLE_PUNCH_HINTS = (
    "enable UPnP or forward a TCP port on either router (the inviter's, while joining)",
    "use your own `p2pnode relay`",
)
BLOCKED_HINT = "allow DNS and outgoing TCP connections, mostly to port 4001"
OPT_IN_HINT = (
    "set P2PNODE_PUBLIC_NETWORK=true if third-party servers may learn this node's IP addresses and "
    "peer id, and who is in its swarm"
)

_PEER_ID = "(?:12D3KooW|Qm)[1-9A-HJ-NP-Za-km-z]{44}"  # An Ed25519 key, or the hash of an RSA key.
SERVER_ADDRESS = re.compile(rf"/(?:ip4|dns4?)/[\w.-]+/tcp/\d{{1,5}}/p2p/{_PEER_ID}", re.ASCII)
DNSADDR = re.compile(rf"/dnsaddr/(?P<name>[\w.-]+)(?P<peer>/p2p/{_PEER_ID})?", re.ASCII)


def check_bootstrap_address(address: str) -> None:
    """Raise `ConfigError` unless `address` names a DHT server that p2pnode can dial."""
    if not (SERVER_ADDRESS.fullmatch(address) or DNSADDR.fullmatch(address)):
        raise ConfigError(
            f"public_bootstrap has '{address}', but expected /dnsaddr/NAME, "
            "/dns4/NAME/tcp/PORT/p2p/ID or /ip4/ADDRESS/tcp/PORT/p2p/ID",
            code=ErrorCode.INVALID_ADDRESS,
            subject="public_bootstrap",
        )
