"""Directions and a sum that must never change. Their bytes are in `directions.txt`.

If an existing line changes, the models of nodes with different versions drift apart.
"""

from pathlib import Path

from p2pnode.protocols.spsa.directions import direction_bits, direction_key
from p2pnode.protocols.wire.identity import PeerId

FILE = Path(__file__).with_name("directions.txt")
SWARM = bytes(range(16))
AUTHOR = PeerId(bytes(range(32)))
OTHER = PeerId(bytes(32))
STATE_PARAMETERS = 10_007
STATE_ENTRIES = 1_000


def keys() -> dict[str, bytes]:
    """Return direction keys by name, including those of boundary steps."""
    steps = (0, 1, 255, 256, 1 << 32, (1 << 64) - 1)
    made = {f"key {step}": direction_key(SWARM, AUTHOR, step) for step in steps}
    return made | {
        "key of another": direction_key(SWARM, OTHER, 1),
        "key elsewhere": direction_key(bytes(16), AUTHOR, 1),
    }


def bits() -> dict[str, bytes]:
    """Return pieces of the direction of step 0, named by first parameter and count."""
    pieces = (
        (0, 256),
        (128, 128),
        (0, 13),
        (1 << 20, 64),
        (128 * ((1 << 32) - 1), 256),
        (1 << 40, 64),
    )
    key = direction_key(SWARM, AUTHOR, 0)
    return {
        f"bits {first} {count}": direction_bits(key, first, count).tobytes()
        for first, count in pieces
    }


def entries() -> list[tuple[bytes, int]]:
    """Return 1,000 entries of two authors, with weights that span the int32 range."""
    found = []
    for step in range(STATE_ENTRIES // 2):
        for author in (AUTHOR, OTHER):
            weight = int.from_bytes(
                direction_key(bytes(16), author, step)[:4], "little", signed=True
            )
            found.append((direction_key(SWARM, author, step), weight >> step % 32))
    return found


def state_digest() -> bytes:
    """Return the digest of the sum of `entries()` over 10,007 parameters."""
    from p2pnode.protocols.spsa.sums import Sums

    sums = Sums(STATE_PARAMETERS)
    sums.add(entries())
    return sums.digest()


def write() -> None:
    """Regenerate `directions.txt`."""
    named = keys() | bits() | {"state": state_digest()}
    FILE.write_text("".join(f"{name}\t{value.hex()}\n" for name, value in named.items()), "utf-8")
