"""Settings of a core, fixed for its lifetime."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import sha256

from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.messages import SCHEMA_BYTES, SWARM_BYTES, Contact


def swarm_digest(name: str) -> bytes:
    """Return the digest of a swarm's name that is sent to peers: 16 bytes."""
    return sha256(b"p2pnode/1 swarm\x00" + name.encode()).digest()[:SWARM_BYTES]


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreSettings:
    """Settings of a core.

    `schema`: 16-byte digest of the model's schema. `neighbors`: a fixed topology, or None.

    `outline`: a line for each of the schema's tensors, to tell people where another one differs.
    `classes`: their names, if known. `model_bytes_max`: the largest size of a model of this schema
    in its encoding; no larger one is fetched. `modes`: the settings of each mode that the node
    learns in (`p2pnode.protocols.modes` lists them); without any, the node only helps to hold the
    swarm together.
    """

    swarm: str
    schema: bytes
    samples: int
    model_bytes_max: int
    limits: Limits = LAPTOP
    modes: tuple[object, ...] = ()
    neighbors: tuple[Contact, ...] | None = None
    outline: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if len(self.schema) != SCHEMA_BYTES:
            raise ValueError(f"a schema digest has {SCHEMA_BYTES} bytes")
        if not 0 <= self.samples <= self.limits.age_max:
            raise ValueError(f"samples must be between 0 and {self.limits.age_max}")
        if self.model_bytes_max < 1:
            raise ValueError("model_bytes_max must be at least 1")
