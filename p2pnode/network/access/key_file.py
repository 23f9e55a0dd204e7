"""TODO."""

from __future__ import annotations

import json
import stat
import time
from pathlib import Path
from typing import Any

from p2pnode.config import invitation as invitations
from p2pnode.config.swarm_mode import SwarmMode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.access.keyring import KEYS_MAX, Key, Keyring, create_keyring
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.members import (
    SWARM_ID_BYTES,
)
from p2pnode.storage.checksums import add_checksum, remove_checksum
from p2pnode.storage.directory import load_seed, prepare_directory
from p2pnode.storage.durable import write_atomically

FILE = "swarm.key"
FORMAT = 2


class OldSwarm(ConfigError):
    """Error for a swarm that an older version has created, without records of its members."""


def save(directory: Path, ring: Keyring) -> None:
    """Write `swarm.key`, whole or not at all. Raises OSError."""
    document = {
        "format": FORMAT,
        "swarm": ring.swarm,
        "swarm_id": ring.swarm_id.hex(),
        "keys": [key.encode().hex() for key in ring.keys],
        "invitation": invitations.encode(ring.invitation) if ring.invitation else None,
        "created": ring.created.hex(),
        "exchange": ring.swarm_mode.encode().hex(),
    }
    write_atomically(directory / FILE, add_checksum(FILE, json.dumps(document)))


def load(directory: Path) -> Keyring | None:
    """Return the keyring in `swarm.key`; None without that file.

    Raises ConfigError when others can read it, or it is damaged.
    """
    path = directory / FILE
    try:
        mode = path.stat().st_mode
        text = path.read_bytes()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(
            f"{path} can't be read ({error.strerror}); fix that, or choose another --data-dir"
        ) from None
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigError(
            f"others can read the swarm's keys in {path}; run `chmod 600 {path}`",
            code=ErrorCode.INSECURE_PERMISSIONS,
        )
    try:
        return _parse(json.loads(remove_checksum(FILE, text)))
    except OldSwarm:
        raise OldSwarm(
            f"{path} is of a swarm of an older p2pnode, which kept no record of who invited whom; "
            "join a new swarm with an invitation, or remove the file to found one"
        ) from None
    except (ValueError, KeyError, TypeError, AttributeError, ConfigError):
        raise ConfigError(
            f"{path} is damaged; restore it, or remove it and ask a member for an invitation"
        ) from None


def _parse(document: dict[str, Any]) -> Keyring:
    if document["format"] < FORMAT:
        raise OldSwarm("it has no record of its members")
    if document["format"] > FORMAT:
        raise ValueError("of a newer version")
    keys = sorted(Key.decode(bytes.fromhex(text)) for text in document["keys"])
    invitation = invitations.decode(document["invitation"]) if document["invitation"] else None
    swarm = document["swarm"]
    swarm_id = bytes.fromhex(document["swarm_id"])
    if (
        not isinstance(swarm, str)
        or len(swarm_id) != SWARM_ID_BYTES
        or len(keys) > KEYS_MAX
        or not (keys or invitation)
    ):
        raise ValueError("out of bounds")
    swarm_mode, created = (bytes.fromhex(document[key]) for key in ("exchange", "created"))
    return Keyring(swarm, swarm_id, tuple(keys), invitation, created, SwarmMode.decode(swarm_mode))


def create_swarm_ahead(directory: Path, swarm: str, swarm_mode: SwarmMode) -> str:
    """Found the swarm of a node before it runs, unless it has one, so that other nodes needn't wait
    for it.

    Returns an invitation without addresses. Raises ConfigError when the directory can't be used.
    """
    prepare_directory(directory)
    ring = load(directory)
    identity = Identity(load_seed(directory))
    if ring is None or not ring.keys:
        ring = create_keyring(identity, swarm, swarm_mode)
        save(directory, ring)
    return invitations.encode(ring.invite(identity, (), int(time.time() + invitations.LIFE_S)))
