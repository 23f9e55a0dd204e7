"""Save and load a node's keyring as `swarm.key`, a file that only its owner may read."""

import time
from pathlib import Path
from typing import Any

from p2pnode.config import invitation as invitations
from p2pnode.config.swarm_mode import decode_mode, encode_mode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import NewerVersionError
from p2pnode.network.access.keyring import KEYS_MAX, Key, Keyring, create_keyring
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.members import SWARM_ID_BYTES
from p2pnode.storage import documents
from p2pnode.storage.directory import SWARM_KEY_FILE, load_seed, prepare_directory

FILE = SWARM_KEY_FILE


def save(directory: Path, ring: Keyring) -> None:
    """Write `swarm.key` atomically. Raises `OSError`."""
    document = {
        "swarm": ring.swarm,
        "swarm_id": ring.swarm_id.hex(),
        "keys": [key.encode().hex() for key in ring.keys],
        "invitation": invitations.encode(ring.invitation) if ring.invitation else None,
        "created": ring.created.hex(),
        "exchange": encode_mode(ring.swarm_mode).hex(),
        "relays": list(ring.relays),
    }
    documents.SWARM_KEYS.write(directory / FILE, document)


def load(directory: Path) -> Keyring | None:
    """Return the keyring in `swarm.key`, or None if the file does not exist.

    Raises:
        ConfigError: The file is unreadable, damaged, or from a newer p2pnode.
    """
    path = directory / FILE
    try:
        return _parse(documents.SWARM_KEYS.read(path))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ConfigError(
            f"{path} can't be read ({error.strerror})",
            "check its permissions",
            "choose another data directory",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None
    except NewerVersionError:
        raise
    except ValueError, KeyError, TypeError, AttributeError, ConfigError:
        raise ConfigError(
            f"{path} is damaged",
            "restore it",
            "remove it and ask a member for an invitation",
            code=ErrorCode.DAMAGED_FILE,
            subject=str(path),
        ) from None


def _parse(document: dict[str, Any]) -> Keyring:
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
    return Keyring(
        swarm=swarm,
        swarm_id=swarm_id,
        keys=tuple(keys),
        invitation=invitation,
        created=bytes.fromhex(document["created"]),
        swarm_mode=decode_mode(bytes.fromhex(document["exchange"])),
        relays=tuple(filter(invitations.is_relay_address, document.get("relays", ()))),
    )


def create_swarm_ahead(directory: Path, swarm: str, swarm_mode: str) -> str:
    """Create a node's swarm before the node starts, so that other nodes can start at once.

    An existing swarm in `directory` is kept.

    Returns:
        An invitation without addresses.

    Raises:
        ConfigError: The directory cannot be used.
    """
    prepare_directory(directory)
    ring = load(directory)
    identity = Identity(load_seed(directory))
    if ring is None or not ring.keys:
        ring = create_keyring(identity, swarm, swarm_mode)
        save(directory, ring)
    expires = int(time.time() + invitations.LIFE_S)
    return invitations.encode(ring.invite(identity, (), expires))
