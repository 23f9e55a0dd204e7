"""The identity and history of a node's local model."""

from __future__ import annotations

from dataclasses import dataclass

from p2pnode.protocols.api.jobs import PrivacySpent
from p2pnode.protocols.wire.merkle import Digest


@dataclass(slots=True)
class ModelState:
    """The local model, as far as the core knows it.

    Attributes:
        digest: Name of the blob that holds the model.
        size: Size of that blob in bytes.
        age: Optimizer steps that the model has seen, on any node.
        steps: Optimizer steps that this node took itself.
        sequence: The newest number under which this node published a model. A new core begins
            with a number derived from its start time, so nothing has to be saved across restarts.
        raises: How often `sequence` was raised in this start because a peer knew a higher one.
        privacy: What the trainer last reported of its privacy budget, or None if it has none.
        final_ledger: The ledger's digest, once this node has published its last update.
    """

    digest: Digest
    size: int
    age: int = 0
    steps: int = 0
    sequence: int = 0
    raises: int = 0
    privacy: PrivacySpent | None = None
    final_ledger: bytes = b""

    @property
    def is_held(self) -> bool:
        """True if the privacy budget forbids local steps and new offers."""
        return self.privacy is not None and self.privacy.is_over
