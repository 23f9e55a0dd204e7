"""Feeds a simulation's learners and invariant checks, without a simulation."""

from __future__ import annotations

from p2pnode.protocols.api.effects import Effect, Merge, MergeInput, Send
from p2pnode.protocols.api.events import Frame
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import ForwardedOffer, Offer, SignedOffer
from p2pnode.protocols.wire.signatures import sign_offer
from p2pnode.simulations.environment.signatures import Signatures
from p2pnode.simulations.environment.world import World
from tests.fuzzer.checks import Checks
from tests.fuzzer.violations import ViolationKind


def merge_job(*received: bytes) -> tuple[Merge, dict[Digest, bytes]]:
    """Return the arguments of `GossipModel.merge` for encoded models of equal weight."""
    blobs = {Tree.of(data).digest: data for data in received}
    return Merge(1.0, tuple(MergeInput(digest, 1.0) for digest in blobs)), blobs


class CheckedNode:
    """Plays the driver of node 0. Its methods return the violations that they cause."""

    def __init__(self) -> None:
        self.scope = swarm_digest("test") + bytes(16)
        self.world = World(1)
        self.checks = Checks(self.world, LAPTOP, self.scope, Signatures(), 100, overlay=True)
        self.me = Identity(b"m" * 32)
        self.author = Identity(b"a" * 32)

    def offer(
        self, sequence: int, digest: bytes, *, author: Identity | None = None, size: int = 100
    ) -> SignedOffer:
        who = author or self.author
        return sign_offer(
            who, self.scope, Offer(who.peer, sequence, 1, 1, Digest(digest * 32), size), pull=False
        )

    def receives(self, signed: SignedOffer | ForwardedOffer, now: float = 0.0) -> None:
        self.world.now = now
        self.checks.before(0, Frame(self.author.peer, encode(signed)))

    def merges(self, digest: bytes, now: float = 1.0) -> list[ViolationKind]:
        return self.does(Merge(1.0, (MergeInput(Digest(digest * 32), 1.0),)), now)

    def does(self, effect: Effect, now: float = 1.0) -> list[ViolationKind]:
        before = len(self.checks.violations)
        self.world.now = now
        self.checks.after(0, self.me.peer, [effect])
        return [violation.kind for violation in self.checks.violations[before:]]

    def publishes(self, sequence: int, digest: bytes) -> list[ViolationKind]:
        return self.does(
            Send(self.author.peer, encode(self.offer(sequence, digest, author=self.me)))
        )
