"""Settings of a core, fixed for its lifetime."""

from dataclasses import dataclass, field
from hashlib import sha256

from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.messages import SCHEMA_BYTES, SWARM_BYTES, Contact, RunNotice, Trait


def swarm_digest(name: str) -> bytes:
    """Return the digest of a swarm's name that is sent to peers: 16 bytes."""
    return sha256(b"p2pnode/1 swarm\x00" + name.encode()).digest()[:SWARM_BYTES]


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreSettings:
    """The settings of a core. Only `Core.enter_run` replaces them.

    Attributes:
        swarm: The swarm's name.
        schema: The 16-byte digest of the model's schema.
        samples: Number of local training samples.
        model_bytes_max: The largest possible encoded model. Nothing larger is fetched.
        limits: Bounds on tables, rates and timeouts.
        modes: The settings of each mode to run. Without any, the node only supports the overlay.
        neighbors: A fixed topology, or None to use HyParView.
        outline: One line per tensor, used to explain how a peer's schema differs.
        classes: The names of the classes, if they are known.
        traits: What the model computes, for comparison with peers.
        run: The run's id. Only peers with the same id become active peers.
        run_notice: What the other members learn about this node's run, until a `RunChanged`.
        is_choosing: True until `Core.enter_run`. Every peer is then a visitor, whatever it claims.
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
    traits: tuple[Trait, ...] = ()
    run: bytes = b""
    run_notice: RunNotice = field(default_factory=RunNotice)
    is_choosing: bool = False

    @property
    def scope(self) -> bytes:
        """What every signature covers, so that it is void in another swarm, model or run."""
        return swarm_digest(self.swarm) + self.schema + self.run

    def __post_init__(self) -> None:
        if len(self.schema) != SCHEMA_BYTES:
            raise ValueError(f"a schema digest has {SCHEMA_BYTES} bytes")
        if not 0 <= self.samples <= self.limits.age_max:
            raise ValueError(f"samples must be between 0 and {self.limits.age_max}")
        if self.model_bytes_max < 1:
            raise ValueError("model_bytes_max must be at least 1")
